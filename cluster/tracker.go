package cluster

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A Tracker follows the membership and health of one etcd cluster, starting
// from a list of configured endpoints.
//
// Its methods are safe for concurrent use.
type Tracker struct {
	cfg *Config

	mu    sync.Mutex // guards conns and problems
	conns map[endpoint.Endpoint]*endpointConn
	// problems is keyed by URL, or by member ID for a member that has no usable
	// endpoint.
	problems map[string]problemRecord

	routerMu        sync.Mutex // guards router and divergentIDs
	router          routing.Router
	divergentIDs    []quorum.MemberID // set by SetDivergentMembers
	lastDecision    atomic.Pointer[routing.Decision]
	servedClusterID atomic.Uint64 // zero until a cluster is pinned

	transfers transferCache
	// prevMaxApplied is the highest applied index of any member in the previous
	// probe round. Only the Run goroutine uses it.
	prevMaxApplied uint64

	epochCounter      atomic.Uint64 // the last epoch assigned to any connection
	permissionWarning sync.Once     // logs only the first denied shadow read

	statusHandler atomic.Pointer[statusHandler] // set by OnStatus
	view          atomic.Pointer[View]
	ready         chan struct{} // closed when the first View is published
}

// NewTracker returns a Tracker for the cluster that cfg describes. It does not
// connect to any endpoint until [Tracker.Run] is called.
func NewTracker(cfg Config) *Tracker {
	cfg.setDefaults()
	return &Tracker{cfg: &cfg, ready: make(chan struct{})}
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
	t.statusHandler.Store(&handler)
}

// Ready returns a channel that is closed when the first [View] is published.
func (t *Tracker) Ready() <-chan struct{} { return t.ready }

// View returns the latest view of the cluster. It never returns nil; the view
// has no members until a member list has been read.
func (t *Tracker) View() *View {
	if view := t.view.Load(); view != nil {
		return view
	}
	return &View{}
}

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
	for _, ep := range slices.Concat(t.cfg.Endpoints, t.knownVoterEndpoints()) {
		t.ensureConn(ep)
	}

	conns := t.allConns()
	var group errgroup.Group
	for _, c := range conns {
		group.Go(func() error {
			t.cfg.runWithRecover(func() { t.probe(ctx, c, max(t.cfg.ProbeInterval, t.cfg.timeUnit)) })
			t.cfg.runWithRecover(t.updateRoutes)
			return nil
		})
	}
	_ = group.Wait()

	if ctx.Err() == nil {
		t.refreshMembership(ctx, conns)
		t.cfg.Metrics.observeExclusions(t.cfg.Endpoints, t.RoutingDecision().Exclusions)
	}
}

// connTo returns the connection to ep, or nil if there is none.
func (t *Tracker) connTo(ep endpoint.Endpoint) *endpointConn {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.conns[ep]
}

// allConns returns the connections to all endpoints, in no particular order.
func (t *Tracker) allConns() []*endpointConn {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.conns))
}

// ensureConn returns the connection to ep and creates it if necessary. If that
// fails, it records the problem and returns nil. Only the Run goroutine adds
// and removes connections.
func (t *Tracker) ensureConn(ep endpoint.Endpoint) *endpointConn {
	if c := t.connTo(ep); c != nil {
		return c
	}

	auth := t.newAuthSession()
	auth.wouldDowngradeTLS = ep.Scheme == "http" && t.cfg.hasTLSEndpoint()
	c, err := t.newEndpointConn(ep, t.cfg.DialTimeout, auth)
	if err != nil {
		t.recordProblem(ep.String(), Problem{Kind: ProblemCertificate, URL: ep.String(), Message: err.Error()})
		return nil
	}
	c.onStateChange = func() { t.cfg.runWithRecover(t.updateRoutes) }

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.conns == nil {
		t.conns = map[endpoint.Endpoint]*endpointConn{}
	}
	t.conns[ep] = c
	return c
}

// closeUnusedConns closes all connections except those to the configured
// endpoints, to known voters and to the URLs in inUse. inUse also holds the
// keys of the recorded problems that still apply. It is modified.
func (t *Tracker) closeUnusedConns(inUse map[string]bool) {
	for _, ep := range slices.Concat(t.cfg.Endpoints, t.knownVoterEndpoints()) {
		inUse[ep.String()] = true
	}
	t.closeConnsExcept(func(url string) bool { return inUse[url] })
}

func (t *Tracker) closeAllConns() { t.closeConnsExcept(func(string) bool { return false }) }

// closeConnsExcept closes the connections and drops the recorded problems of
// all URLs for which keep returns false.
func (t *Tracker) closeConnsExcept(keep func(url string) bool) {
	var unused []*endpointConn
	t.mu.Lock()
	for ep, c := range t.conns {
		if !keep(c.url) {
			unused = append(unused, c)
			delete(t.conns, ep)
		}
	}
	// A URL can have a problem even if no connection to it could be created.
	maps.DeleteFunc(t.problems, func(url string, _ problemRecord) bool { return !keep(url) })
	t.mu.Unlock()

	// Closing a gRPC connection can be slow, so do it without holding the lock.
	for _, c := range unused {
		c.close()
		c.auth.close()
	}
}
