package monitor

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// evidence holds what is known from the responses of the members' current processes. It does no I/O
// and reads no clock, so that tests can drive it with a model of etcd. Monitor.mu guards it.
type evidence struct {
	ledgers map[quorum.MemberID]*ledger
	// gaps holds the revision gaps that await confirmation.
	gaps  map[pair]divergence.Finding
	lists map[divergence.Rule]*listEvidence
}

// A pair is an ordered pair of processes that differ. Process a has the higher revision, or has the
// list item in question.
type pair struct{ a, b *ledger }

func (p pair) includes(l *ledger) bool { return p.a == l || p.b == l }

func newEvidence() *evidence {
	e := &evidence{
		ledgers: map[quorum.MemberID]*ledger{},
		gaps:    map[pair]divergence.Finding{},
		lists:   map[divergence.Rule]*listEvidence{},
	}
	for _, rule := range listRules() {
		e.lists[rule] = &listEvidence{
			rule:       rule,
			latest:     map[*ledger]*listing{},
			mismatches: map[pair]map[uint64]*mismatch{},
		}
	}
	return e
}

// addStatus records a Status response and any gaps that it reveals. It returns the ledger of the
// process that responded, or nil if the response is invalid or cannot be assigned to a ledger.
func (e *evidence) addStatus(s StatusSample, requestedAt, now time.Time) *ledger {
	if !s.isValid() {
		return nil
	}

	l := e.ledgers[s.MemberID]
	if l != nil && requestedAt.Before(l.updatedAt) {
		// This request overlapped the previous request, so the member may have served them in
		// either order. It yields no bound, and if the connections differ, it does not show which
		// is newer.
		if s.Conn != l.latest.Conn {
			return nil
		}
		return l
	}
	if l == nil || !l.add(s, now) {
		// The response does not continue a known history, so start a new ledger.
		e.forget(s.MemberID)
		l = &ledger{latest: s, updatedAt: now}
		e.ledgers[s.MemberID] = l
	}

	for _, other := range e.ledgers {
		for _, p := range []pair{{l, other}, {other, l}} {
			if gap, found := findGap(p.a, p.b); found {
				e.gaps[p] = gap
			}
		}
	}
	return l
}

// forget discards a member's ledger and everything that refers to it.
func (e *evidence) forget(id quorum.MemberID) {
	l := e.ledgers[id]
	delete(e.ledgers, id)
	maps.DeleteFunc(e.gaps, func(p pair, _ divergence.Finding) bool { return p.includes(l) })
	for _, lists := range e.lists {
		lists.forget(l)
	}
}

// confirmGaps deletes a gap from gaps unless both of its processes are in responded. responded must
// hold the processes that answered a request sent after the gaps were found. Without this step,
// restoring the cluster between two members' responses would look like a gap.
func confirmGaps(gaps map[pair]divergence.Finding, responded []*ledger) {
	maps.DeleteFunc(gaps, func(p pair, _ divergence.Finding) bool {
		return !slices.Contains(responded, p.a) || !slices.Contains(responded, p.b)
	})
}
