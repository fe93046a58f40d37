package cluster

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A Tracker follows the membership and health of one etcd cluster, starting
// from a list of configured endpoints.
//
// The Tracker itself runs the probes and reads the member list. All mutable
// state belongs to its components. Its methods are safe for concurrent use.
type Tracker struct {
	cfg       *Config
	conns     *connPool
	problems  *problemLog
	routes    *routeUpdater
	views     *viewPublisher
	transfers *transferWatcher

	probed            chan struct{} // closed after the first round of probes
	initialProbesOnce sync.Once
}

// NewTracker returns a Tracker for the cluster that cfg describes. It does not
// connect to any endpoint until [Tracker.Run] is called.
func NewTracker(cfg Config) *Tracker {
	cfg.setDefaults()
	t := &Tracker{cfg: &cfg, problems: newProblemLog(cfg.Logger), views: newViewPublisher()}
	t.probed = make(chan struct{})
	t.conns = newConnPool(t.cfg, func() { t.cfg.runWithRecover(t.routes.update) })
	t.routes = newRouteUpdater(t.cfg, t.conns)
	t.transfers = newTransferWatcher(t.cfg)
	return t
}

// A Recoverer keeps a panic from terminating the process.
type Recoverer interface {
	// RunWithRecover calls fn, and returns normally even if fn panics.
	RunWithRecover(fn func())
}

// SetRecoverer makes the Tracker do its work through r, so that a bug in the
// Tracker cannot stop client traffic (the fault isolation guarantee in
// docs/design/guarantees.md). By default, panics are not recovered. It must be
// called before [Tracker.Run].
func (t *Tracker) SetRecoverer(r Recoverer) { t.cfg.recoverer = r }

// Endpoints returns the configured endpoints. The caller must not modify them.
func (t *Tracker) Endpoints() []endpoint.Endpoint { return t.cfg.Endpoints }

// Metrics returns the collectors that the Tracker updates, which may be nil.
func (t *Tracker) Metrics() *Metrics { return t.cfg.Metrics }

// A statusHandler receives a successful Status response and the time at which
// the request was sent.
type statusHandler func(resp Response[*pb.StatusResponse], requestedAt time.Time)

// OnStatus registers fn to be called with every successful Status response,
// whether it comes from a probe or from [Member.Status], unless the latter
// reached the wrong member. It replaces any function registered earlier. fn
// must not block.
func (t *Tracker) OnStatus(fn func(resp Response[*pb.StatusResponse], requestedAt time.Time)) {
	handler := statusHandler(fn)
	t.conns.statusHandler.Store(&handler)
}

// Ready returns a channel that is closed when the first [View] is published.
func (t *Tracker) Ready() <-chan struct{} { return t.views.ready }

// InitialProbesDone returns a channel that is closed once every endpoint has
// been probed, and the resulting routes have been passed to [Config.OnRoutes].
func (t *Tracker) InitialProbesDone() <-chan struct{} { return t.probed }

// View returns the latest view of the cluster. It never returns nil; the view
// has no members until a member list has been read.
func (t *Tracker) View() *View { return t.views.latest() }

// Run probes the endpoints and discovers members until ctx is canceled. It then
// closes all connections and returns nil.
//
// The proxy's routing depends on the probes, so they are not subject to the
// shadow's queues and rate limits (the fault isolation guarantee in
// docs/design/guarantees.md).
func (t *Tracker) Run(ctx context.Context) error {
	defer t.closeAllConns()

	ticker := time.NewTicker(t.cfg.ProbeInterval)
	defer ticker.Stop()
	for {
		t.cfg.runWithRecover(func() { t.runProbeRound(ctx) })
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// runProbeRound probes all endpoints and then refreshes the membership. The
// probes run concurrently, so hung members delay the round by only one probe
// timeout.
func (t *Tracker) runProbeRound(ctx context.Context) {
	for _, ep := range slices.Concat(t.cfg.Endpoints, t.routes.knownVoterEndpoints()) {
		t.ensureConn(ep)
	}

	conns := t.conns.all()
	var group errgroup.Group
	for _, c := range conns {
		group.Go(func() error {
			t.cfg.runWithRecover(func() { t.probe(ctx, c, max(t.cfg.ProbeInterval, t.cfg.timeUnit)) })
			t.cfg.runWithRecover(t.routes.update)
			return nil
		})
	}
	_ = group.Wait()
	t.initialProbesOnce.Do(func() { close(t.probed) })

	if ctx.Err() == nil {
		t.refreshMembership(ctx, conns)
		t.cfg.Metrics.observeExclusions(t.cfg.Endpoints, t.RoutingDecision().Exclusions)
	}
}

// ensureConn returns the connection to ep and creates it if necessary. If that
// fails, it records the problem and returns nil.
func (t *Tracker) ensureConn(ep endpoint.Endpoint) *endpointConn {
	c, err := t.conns.getOrCreate(ep)
	if err != nil {
		problem := Problem{Kind: ProblemCertificate, URL: ep.String(), Message: err.Error()}
		t.problems.record(ep.String(), nil, problem)
	}
	return c
}

// closeUnusedConns closes all connections except those to the configured
// endpoints, to known voters and to the URLs in inUse. inUse also holds the
// keys of the recorded problems that still apply. It is modified.
func (t *Tracker) closeUnusedConns(inUse map[string]bool) {
	for _, ep := range slices.Concat(t.cfg.Endpoints, t.routes.knownVoterEndpoints()) {
		inUse[ep.String()] = true
	}
	t.closeConnsExcept(func(url string) bool { return inUse[url] })
}

func (t *Tracker) closeAllConns() { t.closeConnsExcept(func(string) bool { return false }) }

// closeConnsExcept closes the connections and drops the recorded problems of
// all URLs for which keep returns false.
func (t *Tracker) closeConnsExcept(keep func(url string) bool) {
	t.problems.retain(keep)
	t.conns.closeExcept(keep)
}
