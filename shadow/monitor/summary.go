package monitor

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Summary describes what a [Monitor] has observed apart from confirmed
// divergences. One-time checks use it to decide whether the members are
// consistent or the result is inconclusive.
type Summary struct {
	// LatestStatus holds the latest Status response that each member returned
	// on its current connection, by member ID.
	LatestStatus map[quorum.MemberID]StatusSample

	// UntrustedMembers lists the members for which it is unknown which log
	// entries their state reflects, because they have neither been seen to
	// apply a write nor served a linearizable read.
	UntrustedMembers []quorum.MemberID

	// UnverifiedPairs lists the pairs of members that could not be shown to
	// have the same revision after the same log entry. That does not prove that
	// they differ.
	UnverifiedPairs []MemberPair

	// LeaseCounts holds the number of leases on each member, by member ID.
	LeaseCounts map[quorum.MemberID]int

	// LeasesEqual reports whether every lease from the first round has at some
	// point been found on either all members or none.
	LeasesEqual bool

	// MemberLists holds the member list that each member returned, by member ID.
	MemberLists map[quorum.MemberID][]MemberInfo
}

// A MemberPair identifies two members.
type MemberPair struct {
	A, B quorum.MemberID
}

// RevisionsDiffer reports whether the members' latest Status responses have
// different revisions. That does not prove a divergence, because a member may
// be lagging.
func (s Summary) RevisionsDiffer() bool {
	revisions := map[int64]bool{}
	for _, status := range s.LatestStatus {
		revisions[status.Revision] = true
	}
	return len(revisions) > 1
}

// RunUntil polls the members until done returns true or ctx is canceled. It
// calls done after each poll. RunUntil may be called repeatedly.
func (m *Monitor) RunUntil(ctx context.Context, done func(Summary) bool) {
	for ctx.Err() == nil {
		m.poll(ctx)
		if done(m.Summary()) {
			return
		}
		sleep(ctx, m.cfg.PollInterval)
	}
}

// Summary returns what the monitor has observed on the current connections.
func (m *Monitor) Summary() Summary {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.prune(m.cfg.Members.View())
	leases := m.evidence.lists[verify.RuleLease]
	s := Summary{
		LatestStatus: map[quorum.MemberID]StatusSample{},
		LeaseCounts:  map[quorum.MemberID]int{},
		LeasesEqual:  len(leases.latest) > 1 && !leases.isInDoubt(),
		MemberLists:  map[quorum.MemberID][]MemberInfo{},
	}
	var trusted []*ledger
	for _, id := range slices.Sorted(maps.Keys(m.evidence.ledgers)) {
		l := m.evidence.ledgers[id]
		s.LatestStatus[id] = l.latest
		if l.isTrusted {
			trusted = append(trusted, l)
		} else {
			s.UntrustedMembers = append(s.UntrustedMembers, id)
		}
		if listing := leases.latest[l]; listing != nil {
			s.LeaseCounts[id] = len(listing.ids)
		}
		if listing := m.evidence.lists[verify.RuleMembership].latest[l]; listing != nil {
			s.MemberLists[id] = listing.members
		}
	}
	// Without writes, trusted members have served a linearizable read, so equal
	// revisions are enough. An idle member that has received a snapshot does not
	// report its applied index, and could not be matched otherwise.
	if !m.lastWriteAt.IsZero() || s.RevisionsDiffer() {
		s.UnverifiedPairs = unmatchedPairs(trusted, time.Time{})
	}
	return s
}
