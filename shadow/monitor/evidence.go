package monitor

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// evidence holds what the members' current processes have responded. It does no
// I/O and reads no clock, so that a model of etcd can drive it.
type evidence struct {
	ledgers map[quorum.MemberID]*ledger
	// gaps holds the revision gaps that await confirmation.
	gaps  map[pair]verify.Finding
	lists map[verify.Rule]*listEvidence
}

// A pair holds two members that differ. Member a has the higher revision, or
// has the list item in question.
type pair struct{ a, b *ledger }

func (p pair) includes(l *ledger) bool { return p.a == l || p.b == l }

func newEvidence() *evidence {
	e := &evidence{
		ledgers: map[quorum.MemberID]*ledger{},
		gaps:    map[pair]verify.Finding{},
		lists:   map[verify.Rule]*listEvidence{},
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

// addStatus records a Status response and the gaps that it reveals. It returns
// the ledger of the process that responded, or nil if that is unknown.
func (e *evidence) addStatus(s StatusSample, requestedAt, now time.Time) *ledger {
	if !s.isValid() {
		return nil
	}
	l := e.ledgers[s.MemberID]
	if l != nil && requestedAt.Before(l.updatedAt) {
		// Overlapping requests may be served in either order, and give no bound.
		if s.Conn != l.latest.Conn {
			return nil
		}
		return l
	}
	if l == nil || !l.add(s, now) {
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
	maps.DeleteFunc(e.gaps, func(p pair, _ verify.Finding) bool { return p.includes(l) })
	for _, lists := range e.lists {
		lists.forget(l)
	}
}

// confirmGaps removes from gaps those that are not confirmed. responded holds
// the processes that served a request that was sent after the gaps were found.
// Without that, a restore between two responses would look like a gap.
func confirmGaps(gaps map[pair]verify.Finding, responded []*ledger) {
	maps.DeleteFunc(gaps, func(p pair, _ verify.Finding) bool {
		return !slices.Contains(responded, p.a) || !slices.Contains(responded, p.b)
	})
}
