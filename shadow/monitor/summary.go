package monitor

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/internal/backoff"
)

// A Summary describes what a [Monitor] has observed apart from confirmed divergences. One-shot
// commands use it to decide whether the members are consistent or the result is inconclusive.
type Summary struct {
	// LatestStatus holds the latest Status response that each member returned on its current
	// connection, by member ID.
	LatestStatus map[quorum.MemberID]StatusSample

	// ReadFrom lists, for each rule, the members whose data the monitor has read. A member's
	// revision counts only once the member is trusted, that is, once it has applied a write or
	// served a linearizable read.
	ReadFrom map[divergence.Rule][]quorum.MemberID

	// InDoubt is true for each rule that could not show that the members in ReadFrom agree. It does
	// not prove that they differ. For revisions, one match per pair at any time in the ledgers is
	// enough. Unlike [Monitor.IsSettled], InDoubt ignores gaps that await confirmation.
	InDoubt map[divergence.Rule]bool
}

// RevisionsDiffer reports whether the members' latest Status responses have different revisions.
// That does not prove a divergence, because a member may be lagging.
func (s Summary) RevisionsDiffer() bool {
	revisions := map[int64]bool{}
	for _, status := range s.LatestStatus {
		revisions[status.Revision] = true
	}
	return len(revisions) > 1
}

// RunUntil polls the members until done returns true or ctx is canceled. It calls done after each
// poll. RunUntil may be called repeatedly.
func (m *Monitor) RunUntil(ctx context.Context, done func(Summary) bool) {
	for ctx.Err() == nil {
		m.poll(ctx)
		if done(m.Summary()) {
			return
		}
		backoff.Sleep(ctx, m.cfg.PollInterval)
	}
}

// Summary returns what the monitor has observed on the current connections. It sends no requests,
// and the caller owns the result.
func (m *Monitor) Summary() Summary {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.prune(m.cfg.Members.View())

	s := Summary{
		LatestStatus: map[quorum.MemberID]StatusSample{},
		ReadFrom:     map[divergence.Rule][]quorum.MemberID{},
		InDoubt:      map[divergence.Rule]bool{},
	}
	for rule, lists := range m.evidence.lists {
		s.InDoubt[rule] = lists.isInDoubt()
		for source := range lists.latest {
			s.ReadFrom[rule] = append(s.ReadFrom[rule], source.latest.MemberID)
		}
	}

	var trusted []*ledger
	for _, id := range slices.Sorted(maps.Keys(m.evidence.ledgers)) {
		l := m.evidence.ledgers[id]
		s.LatestStatus[id] = l.latest
		if l.trust.isEstablished {
			trusted = append(trusted, l)
			s.ReadFrom[divergence.RuleRevision] = append(s.ReadFrom[divergence.RuleRevision], id)
		}
	}

	// Members normally have to match at the same log entry. But if no write has been seen, every
	// trusted member has served a linearizable read, so equal revisions are enough. This matters
	// after a raft snapshot: etcd reports a stale applied index until the next entry, so in an idle
	// cluster, the member could never be matched.
	if !m.lastWriteAt.IsZero() || s.RevisionsDiffer() {
		s.InDoubt[divergence.RuleRevision] = !allPairsMatch(trusted, time.Time{})
	}
	return s
}
