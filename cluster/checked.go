package cluster

import "slices"

// maxUncheckedProbes is the number of probes that a voter passes on a new connection
// before it ranks normally without a check.
const maxUncheckedProbes = 10

// SetChecksEnabled says whether something checks the data of each member that has a
// new [Conn], and then calls [Tracker.MarkChecked]. If so, new clients prefer the other
// members until then, for up to ten probes or while an incident is open. Checks are
// disabled by default.
func (t *Tracker) SetChecksEnabled(enabled bool) {
	if t.checksEnabled.Swap(enabled) && !enabled {
		t.updateRoutes()
	}
}

// CheckRequests returns a channel that receives a value when a voter passes a probe
// while it awaits a check. It is meant for one receiver.
func (t *Tracker) CheckRequests() <-chan struct{} { return t.checkRequests }

// MarkChecked lets the members at the other ends of conns rank normally, at all of
// their addresses.
func (t *Tracker) MarkChecked(conns ...*Conn) {
	if len(conns) == 0 {
		return
	}
	for _, p := range t.probers() {
		state := p.state.Load()
		if m := t.View().Member(state.memberID); m != nil && slices.Contains(conns, m.Conn()) {
			state.statusConn.isChecked.Store(true)
		}
	}
	t.updateRoutes()
}

// isUnchecked reports whether the endpoint ranks below the checked ones. During an
// incident, that has no time limit: if two members are tied, the one that has restarted
// is the likelier one to be wrong. t.routerMu must be held.
func (t *Tracker) isUnchecked(s *probeState) bool {
	if t.router.IsIncidentOpen && s.statusConn != nil {
		return !s.statusConn.isChecked.Load()
	}
	return t.awaitsCheck(s)
}

// awaitsCheck reports whether the endpoint's check can still be expected.
func (t *Tracker) awaitsCheck(s *probeState) bool {
	conn := s.statusConn
	return t.checksEnabled.Load() && conn != nil && !s.isLoadBalancer &&
		!conn.isChecked.Load() && conn.passedProbes.Load() <= maxUncheckedProbes
}

// requestCheck counts a probe that a voter has passed, and asks for its check if it
// still awaits one.
func (t *Tracker) requestCheck(s *probeState) {
	if s.err != nil || s.passed == 0 || s.isLearner {
		return
	}
	s.statusConn.passedProbes.Add(1)
	if t.awaitsCheck(s) {
		select {
		case t.checkRequests <- struct{}{}:
		default:
		}
	}
}
