package cluster

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// maxUncheckedProbes is the number of probes that a voter passes on a new connection
// before it ranks normally without a check.
const maxUncheckedProbes = 10

// SetChecksEnabled says whether something checks the data of each member that has a
// new [Conn], and then calls [Tracker.MarkChecked]. If so, new clients prefer the other
// members until then, for up to ten probes or while an incident is open, and the routes
// call the check pending. Checks are disabled by default.
func (t *Tracker) SetChecksEnabled(enabled bool) {
	if t.checksEnabled.Swap(enabled) && !enabled {
		t.updateRoutes()
	}
}

// CheckRequests returns a channel that receives a value when a voter passes a probe
// while it awaits a check. It is meant for one receiver.
func (t *Tracker) CheckRequests() <-chan struct{} { return t.checkRequests }

// IsCheckUrgent reports whether clients may be waiting for the check of a responding voter.
func (t *Tracker) IsCheckUrgent() bool {
	return t.cfg.OnRoutes != nil && slices.ContainsFunc(t.probers(), func(p *prober) bool {
		s := p.state.Load()
		return s.hasPassedAsVoter() && t.awaitsCheck(s)
	})
}

// ProbeSoon starts the next round of probes at once if there is no connection to ep, whose
// member has been seen to serve. It never blocks.
func (t *Tracker) ProbeSoon(ep endpoint.Endpoint) {
	if p := t.proberAt(ep); p != nil && p.state.Load().conn != nil && !p.state.Load().statusConn.Alive() {
		signal(t.probeRequests)
	}
}

// MarkChecked lets the members at the other ends of conns serve clients, and rank
// normally, at all of their addresses.
func (t *Tracker) MarkChecked(conns ...*Conn) {
	t.markMembers(conns, func(c *Conn) { c.isChecked.Store(true) })
}

// MarkUncheckable is like [Tracker.MarkChecked], for members that deny the check.
func (t *Tracker) MarkUncheckable(conns ...*Conn) {
	t.markMembers(conns, func(c *Conn) { c.isUncheckable.Store(true) })
}

func (t *Tracker) markMembers(conns []*Conn, mark func(*Conn)) {
	if len(conns) == 0 {
		return
	}
	for _, p := range t.probers() {
		state := p.state.Load()
		if m := t.View().Member(state.memberID); m != nil && slices.Contains(conns, m.Conn()) {
			mark(state.statusConn)
		}
	}
	t.updateRoutes()
}

func (c *Conn) lacksCheck() bool { return !c.isChecked.Load() && !c.isUncheckable.Load() }

// checkState says whether clients should wait for the endpoint's check. A member without a
// leader stays pending, because elections are common just after a reboot.
func (t *Tracker) checkState(p *prober, pin routing.ClusterPin) endpoint.CheckState {
	s := p.state.Load()
	login := p.auth.loginProblem.Load()
	isRefused := s.isRefused || (login != nil && login.IsPermanent()) // Status may need no login
	// The pin also has one voter if only one member has responded, and not with its list.
	isAlone := (len(pin.Voters) == 1 && len(t.cfg.votersWithAddresses(s.memberList)) == 1) ||
		(len(t.cfg.Endpoints) == 1 && !t.cfg.DiscoverMembers)
	switch {
	case s.statusConn.Alive() && s.statusConn.isChecked.Load():
		return endpoint.CheckPassed
	case !t.checksEnabled.Load() || t.cfg.RouteToDivergentMembers || isAlone,
		isRefused || s.isLearner || s.kind != kindMember:
		return endpoint.CheckImpossible
	case !s.statusConn.Alive() || t.awaitsCheck(s):
		return endpoint.CheckPending
	}
	return endpoint.CheckImpossible
}

// isUnchecked reports whether the endpoint ranks below the checked ones. During an
// incident, that has no time limit: if two members are tied, the one that has restarted
// is the likelier one to be wrong. t.routerMu must be held.
func (t *Tracker) isUnchecked(s *probeState) bool {
	if t.router.IsIncidentOpen && s.statusConn != nil {
		return s.statusConn.lacksCheck()
	}
	return t.awaitsCheck(s)
}

// awaitsCheck reports whether the endpoint's check can still be expected.
func (t *Tracker) awaitsCheck(s *probeState) bool {
	conn := s.statusConn
	return t.checksEnabled.Load() && conn != nil && s.kind != kindLoadBalancer &&
		conn.lacksCheck() && conn.passedProbes.Load() <= maxUncheckedProbes && t.versionsAllowCheck(s)
}

// versionsAllowCheck reports whether the member and a majority of its voters may report
// their applied index, without which revisions cannot be compared.
func (t *Tracker) versionsAllowCheck(s *probeState) bool {
	tooOld := map[quorum.MemberID]bool{}
	for _, p := range t.probers() {
		if other := p.state.Load(); other.clusterID == s.clusterID && other.lacksAppliedIndex() {
			tooOld[other.memberID] = true
		}
	}
	if len(tooOld) == 0 {
		return true
	}
	numVoters := len(t.cfg.votersWithAddresses(s.memberList))
	return !tooOld[s.memberID] && quorum.IsMajority(numVoters-len(tooOld), numVoters)
}

func (s *probeState) hasPassedAsVoter() bool { return s.err == nil && s.passed > 0 && !s.isLearner }

// requestCheck asks for the check of a voter that has passed its probe, and awaits one.
func (t *Tracker) requestCheck(s *probeState) {
	if s.hasPassedAsVoter() && t.awaitsCheck(s) {
		signal(t.checkRequests)
	}
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
