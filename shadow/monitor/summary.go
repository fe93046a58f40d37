package monitor

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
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

// RunFor polls the members for duration d, or until ctx is canceled. It may be
// called repeatedly; each call continues with the state of the previous one.
func (m *Monitor) RunFor(ctx context.Context, d time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	_ = m.pollLoop(ctx) // always returns nil
}

// RunUntil polls the members until done returns true or ctx is canceled. It
// calls done after each poll. RunUntil may be called repeatedly.
func (m *Monitor) RunUntil(ctx context.Context, done func(Summary) bool) {
	for ctx.Err() == nil {
		m.cfg.Guard.RunWithRecover(func() { m.poll(ctx) })
		if done(m.Summary()) || !sleep(ctx, m.cfg.PollInterval) {
			return
		}
	}
}

// Summary returns what the monitor has observed so far. It must not be called
// concurrently with Run.
func (m *Monitor) Summary() Summary {
	statuses := m.latestStatuses(m.cfg.Members.View(), time.Time{})
	summary := Summary{
		LatestStatus: map[quorum.MemberID]StatusSample{},
		LeaseCounts:  map[quorum.MemberID]int{},
		MemberLists:  map[quorum.MemberID][]MemberInfo{},
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	for i, a := range statuses {
		summary.LatestStatus[a.MemberID] = a
		if !m.revisionChecker.CommitIndexTrusted(a.MemberID, a.Epoch) {
			summary.UntrustedMembers = append(summary.UntrustedMembers, a.MemberID)
			continue
		}
		for _, b := range statuses[:i] {
			if m.revisionChecker.CommitIndexTrusted(b.MemberID, b.Epoch) && !m.revisionsMatched(a, b) {
				summary.UnverifiedPairs = append(summary.UnverifiedPairs, newMemberPair(b.MemberID, a.MemberID))
			}
		}
	}

	for id, sample := range m.leaseSamples {
		summary.LeaseCounts[id] = len(sample.LeaseIDs)
	}
	summary.LeasesEqual = m.leaseBaselineSize > 1 && len(m.mismatchedLeases) == 0

	for id, list := range m.memberLists {
		summary.MemberLists[id] = list.members
	}
	return summary
}

// revisionsMatched reports whether two members with trusted commit indexes were
// observed at the same revision after the same log entry. The caller must hold
// m.mu.
//
// If no write has been observed, equal revisions are enough: both members have
// served a linearizable read since the last write, so they have applied every
// write. This case is needed because, in an idle cluster, a member that
// received a snapshot does not report its applied index.
func (m *Monitor) revisionsMatched(a, b StatusSample) bool {
	_, equal := m.statusHistory.equalAtCommonIndex(a.MemberID, b.MemberID, time.Time{})
	return equal || m.anyRevisionChangedAt.IsZero() && a.Revision == b.Revision
}
