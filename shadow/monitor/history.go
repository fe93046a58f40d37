package monitor

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// revisionHistory derives from Status responses the exact revision that each
// member had after a given log index. It is keyed by member ID. Grouping
// members by their revision after one index identifies the majority, and equal
// revisions after one index resolve a revision divergence.
//
// Let revAt(i) be a member's revision after log index i, and let S1 and S2 be
// consecutive Status responses on one connection from a member whose commit
// index is trusted (see [RevisionChecker]). Then:
//
//	revAt(S1.AppliedIndex) ≤ S2.Revision ≤ revAt(S2.RaftIndex)
//	revAt(i) ≤ revAt(j) ≤ revAt(i) + (j - i)    for all i ≤ j
//
// The first inequality holds because etcd updates the store before the applied
// index, and S2.Revision was read after S1.AppliedIndex. The second holds
// because S2.Revision reflects only committed entries, and the commit index was
// read after it. The last line holds because an entry increments the revision
// at most once.
//
// Every response therefore gives a lower and an upper bound on revAt(i) for
// every i, and revAt(i) is known wherever the tightest bounds meet. In an idle
// cluster they meet at the last entry. Under load, members are rarely sampled
// at the same index, but the bounds also meet throughout any run of entries of
// which all, or none, incremented the revision.
type revisionHistory map[quorum.MemberID]*memberHistory

// A memberHistory holds a member's latest Status response, and the bounds on
// its revision that were derived from recent responses.
type memberHistory struct {
	latest      StatusSample
	receivedAt  time.Time    // when the latest response arrived
	alarms      []alarm      // the alarms in the latest response
	retryReadAt time.Time    // when a failed linearizable read may be retried
	bounds      []indexBound // from the member's current connection, oldest first
}

// An indexBound records that a member had the given revision at some log index
// between appliedIndex and commitIndex, inclusive.
type indexBound struct {
	appliedIndex, commitIndex uint64
	revision                  int64
	observedAt                time.Time // when the bound was last observed
}

// maxIndexBounds limits the number of bounds that are kept per member.
const maxIndexBounds = 128

// record adds a Status response to the member's history. It derives a bound
// from the response only if the member's commit index is trusted.
func (h revisionHistory) record(s StatusSample, commitIndexTrusted bool, now time.Time) {
	if h[s.MemberID] == nil {
		h[s.MemberID] = &memberHistory{}
	}
	member := h[s.MemberID]
	previous := member.latest
	member.latest = s
	member.receivedAt = now

	if !s.canFollow(previous) {
		// The response may come from a different process, even if an
		// intermediate proxy kept the connection open.
		member.bounds = nil
		return
	}
	if !commitIndexTrusted || s.RaftIndex == 0 {
		return
	}

	bound := indexBound{previous.AppliedIndex, s.RaftIndex, s.Revision, now}
	if slices.ContainsFunc(member.bounds, bound.impliesSnapshotSince) {
		member.bounds = nil
	}
	if n := len(member.bounds); n > 0 {
		last := &member.bounds[n-1]
		if *last == (indexBound{bound.appliedIndex, bound.commitIndex, bound.revision, last.observedAt}) {
			last.observedAt = now
			return
		}
		member.bounds = member.bounds[max(0, n+1-maxIndexBounds):]
	}
	member.bounds = append(member.bounds, bound)
}

// impliesSnapshotSince reports whether the revision has grown by more than the
// number of log entries since the earlier bound. Applying entries cannot cause
// that, so the member must have received a snapshot.
func (b indexBound) impliesSnapshotSince(earlier indexBound) bool {
	return b.revision-earlier.revision > int64(b.commitIndex)-int64(earlier.appliedIndex)
}

// revisionAt returns the member's revision after the given log index. exact
// reports whether the recorded bounds determine it. observedAt is the time of
// the newest bound whose applied index is not beyond index.
func (h *memberHistory) revisionAt(index uint64) (revision int64, observedAt time.Time, exact bool) {
	low, high := int64(0), int64(math.MaxInt64)
	for _, b := range h.bounds {
		low = max(low, b.revision-max(0, int64(b.commitIndex)-int64(index)))
		high = min(high, b.revision+max(0, int64(index)-int64(b.appliedIndex)))
		if b.appliedIndex <= index {
			observedAt = b.observedAt
		}
	}
	return low, observedAt, low == high
}

// candidateIndexes returns, in descending order, the log indexes that appear in
// the bounds that the members have shown since the given time. Every range of
// indexes in which a member's revision is known starts and ends at such an
// index, so no others need to be examined.
func (h revisionHistory) candidateIndexes(memberIDs []quorum.MemberID, since time.Time) []uint64 {
	var indexes []uint64
	for _, id := range memberIDs {
		if h[id] == nil {
			continue
		}
		for _, b := range h[id].bounds {
			if !b.observedAt.Before(since) {
				indexes = append(indexes, b.appliedIndex, b.commitIndex)
			}
		}
	}
	slices.SortFunc(indexes, func(a, b uint64) int { return cmp.Compare(b, a) })
	return slices.Compact(indexes)
}

// equalAtCommonIndex finds the highest log index at which the revisions of both
// members have been observed since the given time, and reports whether they
// were equal there. observedAt is the older of the two observations. If there
// is no such index, equal is false.
func (h revisionHistory) equalAtCommonIndex(a, b quorum.MemberID, since time.Time) (observedAt time.Time, equal bool) {
	if h[a] == nil || h[b] == nil {
		return time.Time{}, false
	}

	for _, index := range h.candidateIndexes([]quorum.MemberID{a, b}, since) {
		revisionA, observedAtA, exactA := h[a].revisionAt(index)
		revisionB, observedAtB, exactB := h[b].revisionAt(index)
		oldest := observedAtA
		if observedAtB.Before(oldest) {
			oldest = observedAtB
		}
		if exactA && exactB && !oldest.Before(since) {
			return oldest, revisionA == revisionB
		}
	}
	return time.Time{}, false
}

// groupByRevision groups members by their revision after a single log index,
// highest revision first. It uses the index at which the most members have been
// observed since the given time, and the highest such index if there are
// several. numMembers is the total size of the groups.
func (h revisionHistory) groupByRevision(
	memberIDs []quorum.MemberID, since time.Time,
) (groups []verify.Group, numMembers int) {
	memberIDs = slices.Sorted(slices.Values(memberIDs))
	for _, index := range h.candidateIndexes(memberIDs, since) {
		var groupsAtIndex []verify.Group
		numObserved := 0
		for _, id := range memberIDs {
			revision, observedAt, exact := h[id].revisionAt(index)
			if !exact || observedAt.Before(since) {
				continue
			}
			numObserved++

			i := slices.IndexFunc(groupsAtIndex, func(g verify.Group) bool { return g.Revision == revision })
			if i < 0 {
				i = len(groupsAtIndex)
				state := verify.State{Revision: revision, Index: index, IndexKind: verify.ExactIndex}
				groupsAtIndex = append(groupsAtIndex, verify.Group{State: state})
			}
			groupsAtIndex[i].Members = append(groupsAtIndex[i].Members, id)
		}

		if numObserved > numMembers {
			groups, numMembers = groupsAtIndex, numObserved
		}
		if numObserved == len(memberIDs) {
			break
		}
	}

	slices.SortFunc(groups, func(a, b verify.Group) int { return cmp.Compare(b.Revision, a.Revision) })
	return groups, numMembers
}
