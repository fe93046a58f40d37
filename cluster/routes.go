package cluster

import (
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// updateRoutes passes the state of all endpoints to the router, and publishes its
// decision. It is called after each probe, when a connection is lost, and when the
// checked or divergent members change.
func (t *Tracker) updateRoutes() {
	t.cfg.runWithRecover(func() {
		t.routerMu.Lock()
		defer t.routerMu.Unlock()
		probers := t.probers()
		if len(probers) == 0 {
			return // Run has ended
		}
		// The router expects the configured endpoints in their order.
		slices.SortStableFunc(probers, func(a, b *prober) int {
			return slices.Index(t.cfg.Endpoints, a.endpoint) - slices.Index(t.cfg.Endpoints, b.endpoint)
		})
		statuses := make([]routing.EndpointStatus, len(probers))
		for i, p := range probers {
			statuses[i] = t.routingStatus(p)
		}

		decision := t.router.Update(time.Now(), statuses)
		decision.Checks = map[endpoint.Endpoint]endpoint.CheckState{}
		var pinned []*probeState
		for i, p := range probers {
			decision.Checks[p.endpoint] = t.checkState(p, decision.Pin)
			if decision.Checks[p.endpoint] == endpoint.CheckPending && p.state.Load().statusConn.Alive() {
				decision.BeingChecked = append(decision.BeingChecked, p.endpoint)
			}
			if !decision.Pin.IsForeign(statuses[i]) {
				pinned = append(pinned, p.state.Load())
			}
		}
		for i, p := range probers {
			isTolerated := t.cfg.TolerateWrongLists && slices.ContainsFunc(pinned, p.state.Load().sharesRaftGroup)
			p.isForeign.Store(decision.Pin.IsForeign(statuses[i]) && !isTolerated)
		}
		t.decision.Store(&decision)
		if t.cfg.OnRoutes != nil {
			t.cfg.OnRoutes(decision.Routes)
		}
		if t.cfg.OnRoutingDecision != nil {
			t.cfg.OnRoutingDecision(decision)
		}
	})
}

// sharesRaftGroup reports whether two members list each other, and follow the same leader
// in the same term. A member that was wiped or restored alone lists only itself.
func (s *probeState) sharesRaftGroup(other *probeState) bool {
	return s.clusterID == other.clusterID && s.memberID != other.memberID && s.kind != kindClone &&
		findMember(s.memberList, other.memberID) != nil && findMember(other.memberList, s.memberID) != nil &&
		s.status.GetLeader() != 0 && s.status.GetLeader() == other.status.GetLeader() &&
		s.status.GetRaftTerm() == other.status.GetRaftTerm()
}

// routedClusterID returns the result of [routing.Router.ClusterID].
func (t *Tracker) routedClusterID() uint64 {
	t.routerMu.Lock()
	defer t.routerMu.Unlock()
	return t.router.ClusterID()
}

// knownVoterEndpoints returns the known addresses of the pinned cluster's
// voters. Until a cluster is pinned, it returns the addresses of the voters
// that any endpoint has listed. It returns nil if discovery is disabled.
func (t *Tracker) knownVoterEndpoints() []endpoint.Endpoint {
	if !t.cfg.DiscoverMembers {
		return nil
	}

	voters := slices.Clone(t.RoutingDecision().Pin.Voters)
	if voters == nil {
		for _, p := range t.probers() {
			voters = append(voters, t.cfg.votersWithAddresses(p.state.Load().memberList)...)
		}
	}

	var endpoints []endpoint.Endpoint
	for _, voter := range voters {
		for _, ep := range voter.Addresses {
			isUsable := t.cfg.checkAdvertised(nil, ep) == nil // a saved pin may be from other settings
			if isUsable && !slices.Contains(endpoints, ep) && len(endpoints) < maxClientURLs {
				endpoints = append(endpoints, ep)
			}
		}
	}
	return endpoints
}

// routingStatus converts the state of the endpoint to the router's input.
func (t *Tracker) routingStatus(p *prober) routing.EndpointStatus {
	state := p.state.Load()
	s := routing.EndpointStatus{
		Endpoint:       p.endpoint,
		Configured:     slices.Contains(p.cfg.Endpoints, p.endpoint),
		IsLoop:         p.isLoop.Load(),
		IsLoadBalancer: state.kind == kindLoadBalancer,
		IsUnchecked:    t.isUnchecked(state) && !t.cfg.RouteToDivergentMembers,
		FailedProbes:   state.failed,
		PassedProbes:   state.passed,
		SilentProbes:   state.silent,
		SilentFor:      state.silentFor,
		// That includes a login that has not completed yet.
		StatusRejected: state.isRefused || (state.err != nil && state.misses == 0),
		IsLearner:      state.isLearner,
		IsLeaderless:   state.isLeaderless,
	}
	// A member that refuses the probes of a new connection may have been restored or
	// replaced. Its old identity could keep it out of rotation for good.
	if state.status == nil || (state.isRefused && state.statusConn != state.conn) {
		return s
	}
	s.IsLocal = state.statusConn.isLocal.Load()
	s.ConnectedAt = state.statusConn.openedAt
	s.IsDisconnected = state.statusConn.isLost.Load() || (!state.statusConn.Alive() && state.kind != kindLoadBalancer)
	// One missed probe does not outdate the response.
	s.IsCurrent = !s.IsDisconnected && !s.StatusRejected && state.misses < 2
	s.ClusterID = state.clusterID
	s.MemberID = state.memberID
	s.Voters = t.cfg.votersWithAddresses(state.memberList)
	s.IsInClonedCluster = state.kind == kindClone
	s.WasRestored = state.wasRestored
	s.Revision = state.status.GetHeader().GetRevision()
	s.CommitIndex = state.status.GetRaftIndex()
	return s
}

// belongsTo reports whether the endpoint last responded with the given cluster
// ID and is not known to be a clone or otherwise foreign.
func (p *prober) belongsTo(clusterID uint64) bool {
	state := p.state.Load()
	return state.clusterID == clusterID && state.kind != kindClone && !p.isForeign.Load()
}

// RoutingDecision returns the latest decision on which endpoints receive
// clients, including the reasons for excluding the others. It never blocks.
func (t *Tracker) RoutingDecision() routing.Decision { return *t.decision.Load() }

// ServedClusterID returns the ID of the pinned cluster, to which clients are
// routed. It returns zero if no cluster has been pinned yet.
func (t *Tracker) ServedClusterID() uint64 { return t.decision.Load().Pin.ClusterID }

// AvoidedMembers returns the members that clients avoid, as set by
// [Tracker.SetAvoidedMembers] or [Tracker.RestorePin].
func (t *Tracker) AvoidedMembers() []quorum.MemberID {
	t.routerMu.Lock()
	defer t.routerMu.Unlock()
	return slices.Clone(t.router.Pin.AvoidedIDs)
}

// RestorePin sets the pinned cluster from the state that an earlier run has
// saved. It must be called before [Tracker.Run].
func (t *Tracker) RestorePin(pin routing.ClusterPin) {
	pin = pin.ResetIfEndpointsReplaced(t.cfg.Endpoints)
	avoidedIDs := pin.AvoidedIDs
	pin.AvoidedIDs = nil
	t.routerMu.Lock()
	t.router.Pin = pin
	t.decision.Store(&routing.Decision{Pin: pin})
	t.routerMu.Unlock()
	t.SetAvoidedMembers(avoidedIDs) // clients do not wait for a slow first probe
}

// SetAcceptClusterFlagValue sets the value of --accept-cluster, which takes
// effect after the next probe. See [routing.Router.AcceptClusterFlagValue].
func (t *Tracker) SetAcceptClusterFlagValue(configuredValue string) {
	t.routerMu.Lock()
	defer t.routerMu.Unlock()
	t.router.AcceptClusterFlagValue = configuredValue
}

// SetIncidentOpen sets [routing.Router.IsIncidentOpen], starting with the next probe.
func (t *Tracker) SetIncidentOpen(isOpen bool) {
	t.routerMu.Lock()
	defer t.routerMu.Unlock()
	t.router.IsIncidentOpen = isOpen
}

// SetAvoidedMembers replaces the list of members that have diverged from the
// majority, so that clients are drained from them. If the list has changed, the
// routes are updated immediately.
//
// The call has no effect if [Config.RouteToDivergentMembers] is set.
func (t *Tracker) SetAvoidedMembers(ids []quorum.MemberID) {
	if t.cfg.RouteToDivergentMembers || slices.Equal(ids, t.AvoidedMembers()) {
		return
	}
	t.routerMu.Lock()
	t.router.Pin.AvoidedIDs = ids
	t.routerMu.Unlock()
	t.updateRoutes()
}

// IsReachable reports whether ep responded to its last probe, even if only with
// an error.
func (t *Tracker) IsReachable(ep endpoint.Endpoint) bool {
	p := t.proberAt(ep)
	return p != nil && p.state.Load().isReachable()
}

// AcceptingEndpoints returns the configured and discovered endpoints that responded to
// their last health check. That requires the TLS settings of relayed connections to be
// right, but none of Parallax's own credentials.
func (t *Tracker) AcceptingEndpoints() (endpoints []endpoint.Endpoint) {
	for _, p := range t.probers() {
		if p.state.Load().acceptsClients() {
			endpoints = append(endpoints, p.endpoint)
		}
	}
	return endpoints
}

// votersWithAddresses returns the voters in list with their valid client URLs.
// The result is nil only if list is, because nil means that the voters are unknown.
func (c *Config) votersWithAddresses(list []*pb.Member) []routing.Voter {
	if list == nil {
		return nil
	}
	voters := []routing.Voter{}
	for _, m := range list {
		if m.GetIsLearner() {
			continue
		}
		voter := routing.Voter{ID: m.GetID()}
		for _, url := range m.GetClientURLs() {
			ep, err := parseAdvertisedURL(url)
			if err == nil && !errors.Is(c.checkAdvertised(m, ep), errUnlistedLoopback) {
				voter.Addresses = append(voter.Addresses, ep)
			}
		}
		voters = append(voters, voter)
	}
	return voters
}
