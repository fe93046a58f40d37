package cluster

import (
	"cmp"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A routeUpdater runs the routing policy of package routing on the state of the
// connections, and publishes its decisions. It is safe for concurrent use.
type routeUpdater struct {
	cfg   *Config
	conns *connPool

	// mu guards router and divergentIDs. It is held while the callbacks in cfg
	// run, so that they receive the decisions in order.
	mu           sync.Mutex
	router       routing.Router
	divergentIDs []quorum.MemberID

	// These fields are written with mu held, and can be read without it.
	lastDecision    atomic.Pointer[routing.Decision]
	servedClusterID atomic.Uint64 // zero until a cluster is pinned
	// membersRejectStatusRPC is true while the members are alive but reject Status,
	// for example because credentials are missing. See
	// [Tracker.ReachableMembersRejectStatusRPC].
	membersRejectStatusRPC atomic.Bool
}

func newRouteUpdater(cfg *Config, conns *connPool) *routeUpdater {
	return &routeUpdater{cfg: cfg, conns: conns, router: routing.Router{TimeUnit: cfg.timeUnit}}
}

// update passes the state of all endpoints to the router and publishes its
// decision. It is called after each probe, when a connection ends, and when the
// set of divergent members changes.
func (r *routeUpdater) update() {
	r.mu.Lock()
	defer r.mu.Unlock()

	conns := r.conns.all()
	slices.SortFunc(conns, func(a, b *endpointConn) int { return strings.Compare(a.url, b.url) })

	// Configured endpoints come first, even if they have no connection.
	var statuses []routing.EndpointStatus
	for _, ep := range r.cfg.Endpoints {
		status := routing.EndpointStatus{Endpoint: ep}
		if c := r.conns.get(ep); c != nil {
			status = c.routingStatus(r.cfg.timeUnit, conns)
		}
		status.Configured = true
		statuses = append(statuses, status)
	}
	for _, c := range conns {
		if !slices.Contains(r.cfg.Endpoints, c.endpoint) {
			statuses = append(statuses, c.routingStatus(r.cfg.timeUnit, conns))
		}
	}

	decision := r.router.Update(time.Now(), statuses, r.divergentIDs)
	for _, c := range conns {
		c.isForeign.Store(r.router.Pin.IsForeign(c.routingStatus(r.cfg.timeUnit, conns)))
	}
	decision.DrainAtOnce = stalledOrNotServingEndpoints(statuses)
	r.lastDecision.Store(&decision)
	r.servedClusterID.Store(r.router.Pin.ClusterID)
	if r.cfg.SavePin != nil && r.router.Pin.ClusterID != 0 {
		r.cfg.SavePin(r.router.Pin)
	}

	if r.cfg.OnRoutes != nil {
		r.cfg.OnRoutes(decision.Routes)
		r.updateMembersRejectStatusRPC(conns)
	}
	if r.cfg.OnRoutingDecision != nil {
		r.cfg.OnRoutingDecision(decision)
	}
}

// stalledOrNotServingEndpoints returns the endpoints that are alive but serve
// no requests. Their clients gain nothing from being drained gradually.
func stalledOrNotServingEndpoints(statuses []routing.EndpointStatus) []endpoint.Endpoint {
	var blocked []endpoint.Endpoint
	for _, status := range statuses {
		if status.IsStalled || status.IsNotServing {
			blocked = append(blocked, status.Endpoint)
		}
	}
	return blocked
}

// updateMembersRejectStatusRPC updates r.membersRejectStatusRPC and logs when
// it changes. The flag is set when a configured endpoint rejects Status, for
// example for lack of credentials, and none accepts it. It is cleared when one
// accepts it, not counting those of a foreign cluster, and stays the same while
// no endpoint responds. r.mu must be held.
func (r *routeUpdater) updateMembersRejectStatusRPC(conns []*endpointConn) {
	var anyRefused, anyAccepted bool
	for _, c := range conns {
		state := c.state.Load()
		if !slices.Contains(r.cfg.Endpoints, c.endpoint) {
			continue
		}
		if state.probedAt.IsZero() {
			return
		}
		anyRefused = anyRefused || state.rejectsStatusRPC
		anyAccepted = anyAccepted || state.err == nil && !c.isForeign.Load()
	}

	switch {
	case anyAccepted && r.membersRejectStatusRPC.Swap(false):
		r.cfg.Logger.Info("members accept Status probes again")
	case !anyAccepted && anyRefused && !r.membersRejectStatusRPC.Swap(true):
		r.cfg.Logger.Warn("members refuse Status probes; balancing clients over the endpoints that are alive",
			"hint", "Parallax cannot recognize a wiped, restored or divergent member until the members "+
				"accept its credentials; 'parallax status' shows the error for each endpoint")
	}
}

// clusterID returns the ID of the cluster that the router follows, or zero if
// no endpoint has identified one.
func (r *routeUpdater) clusterID() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.router.ClusterID()
}

func (r *routeUpdater) restorePin(pin routing.ClusterPin) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.router.Pin = pin.ResetIfEndpointsReplaced(r.cfg.Endpoints)
	if !r.cfg.RouteToDivergentMembers {
		r.divergentIDs = r.router.Pin.DivergentIDs
	}
	r.servedClusterID.Store(r.router.Pin.ClusterID)
}

func (r *routeUpdater) setDivergentMembers(ids []quorum.MemberID) {
	r.mu.Lock()
	changed := !slices.Equal(r.divergentIDs, ids)
	r.divergentIDs = ids
	r.mu.Unlock()
	if changed {
		r.update()
	}
}

// knownVoterEndpoints returns the known addresses of the pinned cluster's
// voters. Until a cluster is pinned, it returns the addresses of the voters
// that any endpoint has listed. It returns nil if discovery is disabled.
func (r *routeUpdater) knownVoterEndpoints() []endpoint.Endpoint {
	if !r.cfg.DiscoverMembers {
		return nil
	}

	r.mu.Lock()
	voters := slices.Clone(r.router.Pin.Voters)
	r.mu.Unlock()
	if r.servedClusterID.Load() == 0 {
		for _, c := range r.conns.all() {
			voters = append(voters, c.state.Load().voters...)
		}
	}

	var endpoints []endpoint.Endpoint
	for _, voter := range voters {
		for _, ep := range voter.Addresses {
			if !r.cfg.wouldDowngradeTLS(ep) && !slices.Contains(endpoints, ep) && len(endpoints) < maxClientURLs {
				endpoints = append(endpoints, ep)
			}
		}
	}
	return endpoints
}

// routingStatus converts the endpoint's probe state to the router's input.
// connsToCompare holds the connections to all endpoints, which are needed to
// distinguish a stalled member from a slow cluster.
func (c *endpointConn) routingStatus(timeUnit time.Duration, connsToCompare []*endpointConn) routing.EndpointStatus {
	state := c.state.Load()

	// A duration is capped by the number of probes that observed it. Otherwise,
	// if this process were suspended for a minute, every member would appear to
	// have been unreachable for that long. The result is always positive.
	observedDuration := func(since time.Time, numProbes int) time.Duration {
		return max(min(state.probedAt.Sub(since), time.Duration(2*numProbes)*timeUnit), 1)
	}

	status := routing.EndpointStatus{
		Endpoint:          c.endpoint,
		ProbeConnEpoch:    c.epoch.Load(),
		IsLocal:           c.isLocal(),
		IsLoop:            c.isLoop.Load(),
		IsLoadBalancer:    state.isLoadBalancer,
		Probed:            !state.probedAt.IsZero(),
		MayHaveRestarted:  c.mayHaveRestarted(state),
		ClusterID:         state.clusterID,
		MemberID:          state.memberID,
		Voters:            state.voters,
		IsInClonedCluster: state.isClone,
		IsLearner:         state.isLearner,
		IsNotServing:      state.healthReportsNotServing,
		CommitIndex:       state.status.GetRaftIndex(),
		AppliedIndex:      cmp.Or(state.status.GetRaftAppliedIndex(), state.status.GetRaftIndex()),
		Revision:          state.status.GetHeader().GetRevision(),
	}
	if state.leaderlessProbes > 0 {
		status.LeaderlessFor = observedDuration(state.leaderlessSince, state.leaderlessProbes)
	}
	if state.rejectsStatusRPC && state.statusConnEpoch != c.epoch.Load() {
		// Clear the member's identity and progress. It has not identified itself on
		// this connection, so it may have been restored or replaced. It refuses
		// probes, so an outdated identity could otherwise keep it out of rotation
		// indefinitely.
		status.ClusterID, status.MemberID, status.Voters, status.IsInClonedCluster = 0, 0, nil, false
		status.CommitIndex, status.AppliedIndex, status.Revision = 0, 0, 0
	}

	// The endpoint counts as unreachable or slow only after two consecutive failed
	// probes, so that one missed probe does not affect routing.
	switch {
	case state.probesSinceContact >= 2:
		status.UnreachableFor = observedDuration(state.lastContactAt, state.probesSinceContact)
	case state.rejectsStatusRPC:
		status.StatusRejected = true
		status.IsStalled = c.hasStalledReads(state, connsToCompare)
		status.IsSlow = status.IsStalled
	case state.consecutiveMisses >= 2 || state.consecutiveStatusTimeouts >= 2:
		status.IsSlow = true
		status.IsStalled = state.isStalledOnStatusRPC(connsToCompare)
	case state.err != nil && !isNoResponse(state.err):
		// Status failed because Parallax's login has not completed yet.
		status.StatusRejected = true
	}
	return status
}

// isLocal reports whether the endpoint is on this host.
func (c *endpointConn) isLocal() bool {
	netConn := c.netConn.Load()
	if netConn == nil {
		return c.endpoint.Scheme == "unix"
	}
	local, isTCP := (*netConn).LocalAddr().(*net.TCPAddr)
	remote, _ := (*netConn).RemoteAddr().(*net.TCPAddr)
	return !isTCP || remote != nil && (remote.IP.IsLoopback() || remote.IP.Equal(local.IP))
}

// mayHaveRestarted reports whether the connection on which the member
// identified its cluster has ended, with no response since. The member may have
// lost its data and may belong to another cluster when it next responds.
//
// An endpoint that rejects the TLS handshake closes every connection, so that
// is not taken as a sign of a restart.
func (c *endpointConn) mayHaveRestarted(state *probeState) bool {
	return state.clusterID != 0 &&
		!state.isBlockedByCertError &&
		state.endedEpochAtResponse != c.endedEpoch.Load()
}

// belongsTo reports whether the endpoint last responded with the given cluster
// ID and is not known to be a clone or otherwise foreign.
func (c *endpointConn) belongsTo(clusterID uint64) bool {
	state := c.state.Load()
	return state.clusterID == clusterID && !state.isClone && !c.isForeign.Load()
}

// RoutingDecision returns the latest decision on which endpoints receive
// clients, including the reasons for excluding the others. It never blocks.
func (t *Tracker) RoutingDecision() routing.Decision {
	if decision := t.routes.lastDecision.Load(); decision != nil {
		return *decision
	}
	return routing.Decision{}
}

// ServedClusterID returns the ID of the pinned cluster, to which clients are
// routed. It returns zero if no cluster has been pinned yet.
func (t *Tracker) ServedClusterID() uint64 { return t.routes.servedClusterID.Load() }

// DivergentMembers returns the members that clients avoid, as set by
// [Tracker.SetDivergentMembers] or [Tracker.RestorePin].
func (t *Tracker) DivergentMembers() []quorum.MemberID {
	t.routes.mu.Lock()
	defer t.routes.mu.Unlock()
	return slices.Clone(t.routes.divergentIDs)
}

// RestorePin sets the pinned cluster from the state that an earlier run has
// saved. It must be called before [Tracker.Run].
func (t *Tracker) RestorePin(pin routing.ClusterPin) {
	t.routes.restorePin(pin)
	if len(t.DivergentMembers()) > 0 {
		t.routes.update() // clients do not wait for a slow first probe
	}
}

// SetAcceptClusterFlagValue sets the value of --accept-cluster, which takes
// effect after the next probe. See [routing.Router.AcceptClusterFlagValue].
func (t *Tracker) SetAcceptClusterFlagValue(configuredValue string) {
	t.routes.mu.Lock()
	defer t.routes.mu.Unlock()
	t.routes.router.AcceptClusterFlagValue = configuredValue
}

// SetDivergentMembers replaces the list of members that have diverged from the
// majority, so that clients are drained from them. If the list has changed, the
// routes are updated immediately.
//
// The call has no effect if [Config.RouteToDivergentMembers] is set.
func (t *Tracker) SetDivergentMembers(ids []quorum.MemberID) {
	if !t.cfg.RouteToDivergentMembers {
		t.routes.setDivergentMembers(ids)
	}
}

// ReachableMembersRejectStatusRPC reports whether the members refuse the Status
// probes, so that clients are routed by the health checks alone. It is always
// false if [Config.OnRoutes] is nil.
func (t *Tracker) ReachableMembersRejectStatusRPC() bool {
	return t.routes.membersRejectStatusRPC.Load()
}

// IsReachable reports whether ep responded to its last probe, even if only with
// an error.
func (t *Tracker) IsReachable(ep endpoint.Endpoint) bool {
	c := t.conns.get(ep)
	return c != nil && c.state.Load().isReachable()
}

// NumReachable returns the number of configured and discovered endpoints that
// responded to their last probe, even if only with an error. If routableOnly is
// true, it counts only the endpoints that clients can be relayed to, which are
// configured and not foreign.
func (t *Tracker) NumReachable(routableOnly bool) int {
	n := 0
	for _, c := range t.conns.all() {
		if routableOnly && (!slices.Contains(t.cfg.Endpoints, c.endpoint) || c.isForeign.Load()) {
			continue
		}
		if c.state.Load().isReachable() {
			n++
		}
	}
	return n
}

// isReachable reports whether the last probe received any kind of response.
func (s *probeState) isReachable() bool { return !s.probedAt.IsZero() && s.probesSinceContact == 0 }

// votersWithAddresses returns the voters in list with their valid client URLs.
// The result is never nil, because nil means that the voters are unknown.
func votersWithAddresses(list []*pb.Member) []routing.Voter {
	voters := []routing.Voter{}
	for _, m := range list {
		if m.GetIsLearner() {
			continue
		}
		voter := routing.Voter{ID: m.GetID()}
		for _, url := range m.GetClientURLs() {
			if ep, err := parseAdvertisedURL(url); err == nil {
				voter.Addresses = append(voter.Addresses, ep)
			}
		}
		voters = append(voters, voter)
	}
	return voters
}
