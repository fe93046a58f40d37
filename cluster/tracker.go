package cluster

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"maps"
	"net"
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

// defaultDialTimeout is used if Tracker.DialTimeout is zero.
const defaultDialTimeout = 2 * time.Second

// A Tracker follows the membership and health of one etcd cluster, starting
// from a list of configured endpoints.
//
// Exported fields must be set before [Tracker.Run] is called and must not be
// modified afterwards. Methods are safe for concurrent use.
type Tracker struct {
	// Endpoints lists the client URLs that the operator configured.
	Endpoints []endpoint.Endpoint

	// DiscoverMembers makes the Tracker also connect to the client URLs in the
	// cluster's member list. If false, it connects only to Endpoints.
	DiscoverMembers bool

	// DialTimeout limits each connection attempt. Zero means two seconds.
	DialTimeout time.Duration

	// TLSConfigFor returns the TLS configuration for a connection to host that
	// offers the given ALPN protocols. It is called for every handshake, so that
	// reloaded certificates take effect. If nil, https endpoints cannot be used.
	TLSConfigFor func(host string, protos ...string) *tls.Config

	// Credentials are used if the cluster has authentication enabled.
	// If nil, the Tracker never logs in.
	Credentials *Credentials

	// ProbeInterval is the time between two probes of an endpoint.
	// Zero means one second.
	ProbeInterval time.Duration

	// Logger receives changes in the state of the endpoints.
	// If nil, nothing is logged.
	Logger *slog.Logger

	// Metrics holds the Prometheus collectors to update. It may be nil.
	Metrics *Metrics

	// OnRoutes is called with the endpoints that should receive client
	// connections, after each probe and whenever a connection ends or the
	// divergent members change. It is nil if Parallax does not serve clients.
	OnRoutes func(endpoint.Routes)

	// SavePin, if non-nil, is called after each probe with the identity of the
	// pinned cluster, once there is one. It must not block.
	SavePin func(routing.ClusterPin)

	// RunWithRecover calls its argument and recovers from a panic in it, so that
	// a bug in the Tracker cannot stop client traffic (the fault isolation
	// guarantee in docs/design/guarantees.md). If nil, panics are not recovered.
	RunWithRecover func(func())

	// DialContext opens the network connections to the members.
	// If nil, a zero [net.Dialer] is used.
	DialContext func(ctx context.Context, network, address string) (net.Conn, error)

	// NewConn replaces the gRPC client connection to url, for simulations that
	// have no network. The returned Conn must call opened before it sends the
	// first byte on a new transport, and lost when a transport breaks.
	// If nil, real gRPC connections are used.
	NewConn func(url string, opened, lost func()) Conn

	// HTTPGet returns the body that the member at url serves at path, for
	// simulations that have no network. If nil, a real HTTP request is sent.
	HTTPGet func(ctx context.Context, url, path string) ([]byte, error)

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
	timeUnitOverride  time.Duration // replaces one second in tests; see timeUnit

	statusHandler atomic.Pointer[statusHandler] // set by OnStatus
	view          atomic.Pointer[View]
	readyInit     sync.Once
	ready         chan struct{} // closed when the first View is published
}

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
func (t *Tracker) Ready() <-chan struct{} {
	t.readyInit.Do(func() { t.ready = make(chan struct{}) })
	return t.ready
}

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
	interval := cmp.Or(t.ProbeInterval, time.Second)
	defer t.closeAllConns()

	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		t.runWithRecover(func() { t.runProbeRound(ctx, interval) })
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// runWithRecover calls fn, through t.RunWithRecover if that is set.
func (t *Tracker) runWithRecover(fn func()) {
	if t.RunWithRecover == nil {
		fn()
		return
	}
	t.RunWithRecover(fn)
}

// runProbeRound probes all endpoints and then refreshes the membership. The
// probes run concurrently, so hung members delay the round by only one probe
// timeout.
func (t *Tracker) runProbeRound(ctx context.Context, interval time.Duration) {
	for _, ep := range slices.Concat(t.Endpoints, t.knownVoterEndpoints()) {
		t.ensureConn(ep)
	}

	conns := t.allConns()
	var group errgroup.Group
	for _, c := range conns {
		group.Go(func() error {
			t.runWithRecover(func() { t.probe(ctx, c, max(interval, t.timeUnit())) })
			t.runWithRecover(t.updateRoutes)
			return nil
		})
	}
	_ = group.Wait()

	if ctx.Err() == nil {
		t.refreshMembership(ctx, conns)
		t.Metrics.observeExclusions(t)
	}
}

// timeUnit returns one second, or a shorter duration in tests. Most timeouts
// in this package are multiples of it.
func (t *Tracker) timeUnit() time.Duration { return cmp.Or(t.timeUnitOverride, time.Second) }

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
	auth.wouldDowngradeTLS = ep.Scheme == "http" && t.hasTLSEndpoint()
	c, err := t.newEndpointConn(ep, cmp.Or(t.DialTimeout, defaultDialTimeout), auth)
	if err != nil {
		t.recordProblem(ep.String(), Problem{Kind: ProblemCertificate, URL: ep.String(), Message: err.Error()})
		return nil
	}
	c.onStateChange = func() { t.runWithRecover(t.updateRoutes) }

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
	for _, ep := range slices.Concat(t.Endpoints, t.knownVoterEndpoints()) {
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
