package monitor

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A StatusSample holds the fields of one Status response that the rules use.
type StatusSample struct {
	MemberID     quorum.MemberID
	Conn         *cluster.Conn // the connection on which the response arrived
	Revision     int64
	RaftIndex    uint64 // the member's commit index
	AppliedIndex uint64
	LeaderID     quorum.MemberID
	IsLearner    bool
}

// isValid reports whether s could have come from etcd. The upper limit keeps sums of revisions and
// indexes from overflowing.
func (s StatusSample) isValid() bool {
	return s.Conn != nil && s.Revision > 0 && max(uint64(s.Revision), s.RaftIndex, s.AppliedIndex) < 1<<62
}

// A ledger holds what one etcd process has revealed about its revision after each log entry. A new
// ledger starts with a new connection, or with a response that applying log entries cannot explain,
// as can happen after a raft snapshot. All evidence that refers to the old ledger then expires. A
// snapshot that leaves the numbers plausible goes unnoticed.
type ledger struct {
	latest StatusSample
	// updatedAt is when the latest Status response or linearizable read was recorded. A Status
	// request that was sent before then yields no bound; see [evidence.addStatus].
	updatedAt time.Time
	trust     trustState
	bounds    []bound // oldest first
}

// A bound is what two consecutive Status responses reveal. applied comes from the first response,
// and commit and revision come from the second. On a healthy member, revAt(applied) ≤ revision and,
// if isTrusted is set, revision ≤ revAt(commit).
type bound struct {
	applied, commit, revision int64
	isTrusted                 bool
	observedAt                time.Time
}

// maxBounds limits a ledger to a few minutes of responses. A member that lags by more than that can
// no longer be checked against the ledger.
const maxBounds = 512

// add records the response that follows l.latest. It returns false, and leaves l unchanged, if
// applying log entries cannot have led to s.
func (l *ledger) add(s StatusSample, now time.Time) bool {
	// A new connection may lead to a new process, and a counter that decreases indicates a restart
	// or a restore.
	previous := l.latest
	if s.Conn != previous.Conn || s.Revision < previous.Revision ||
		s.RaftIndex < previous.RaftIndex || s.AppliedIndex < previous.AppliedIndex {
		return false
	}

	b := bound{
		// etcd reads the applied index after the revision, so a revision is only known to reflect
		// the applied index of the previous response.
		applied:    int64(previous.AppliedIndex),
		commit:     int64(s.RaftIndex),
		revision:   s.Revision,
		isTrusted:  l.trust.isEstablished || s.Revision > previous.Revision,
		observedAt: now,
	}
	if _, high := l.revisionAt(b.commit); b.revision > high {
		// The revision has grown by more than the number of entries. The member may have installed
		// a raft snapshot, and then the old bounds no longer describe its data.
		return false
	}

	l.latest = s
	l.updatedAt = now
	if b.isTrusted {
		l.trust.establish()
	}
	if len(l.bounds) == maxBounds {
		l.bounds = l.bounds[1:]
	}
	l.bounds = append(l.bounds, b)
	return true
}

// recordLinearizableRead records that the member has just served a linearizable read, which makes
// it trusted.
func (l *ledger) recordLinearizableRead(now time.Time) {
	l.trust.establish()
	// A Status request that is still in flight may have been served before the read, so it must not
	// yield a trusted bound.
	l.updatedAt = now
}

// awaitsTrustedBound reports whether l lacks a trusted bound, but can be expected to get one. Until
// it does, a revision that is too high would go unnoticed.
func (l *ledger) awaitsTrustedBound() bool {
	if n := len(l.bounds); n > 0 && l.bounds[n-1].isTrusted {
		return false
	}

	// Don't wait for a member that cannot serve the linearizable read. In an idle cluster, it would
	// never become trusted. Do wait for a stalled voter that has a leader. It may recover, and
	// could be ahead unnoticed until then.
	return l.trust.isEstablished || (!l.latest.IsLearner && l.latest.LeaderID != 0 && !l.trust.isReadRejected)
}

// revisionAt returns the inclusive range of the member's possible revisions after the entry at
// index. low is zero if there is no trusted bound.
//
// It extrapolates from each bound, using the fact that an entry creates at most one revision. For
// example, revision 20 after entry 30 implies 15 to 20 after entry 25, and 20 to 22 after entry 32.
func (l *ledger) revisionAt(index int64) (low, high int64) {
	high = math.MaxInt64
	for _, b := range l.bounds {
		high = min(high, b.revision+max(0, index-b.applied))
		if b.isTrusted {
			low = max(low, b.revision-max(0, b.commit-index))
		}
	}
	return low, high
}

// boundsSince returns the bounds that were recorded at or after t.
func (l *ledger) boundsSince(t time.Time) []bound {
	first := sort.Search(len(l.bounds), func(i int) bool { return !l.bounds[i].observedAt.Before(t) })
	return l.bounds[first:]
}

// findGap reports whether the revision of behind is too low to be explained by lag. It takes the
// latest entry that behind is known to have applied, and looks up the lowest revision that ahead
// can have had after that entry. If behind has not reached that revision, there is a gap. The
// caller still has to confirm it.
func findGap(ahead, behind *ledger) (divergence.Finding, bool) {
	if ahead == behind || len(behind.bounds) == 0 {
		return divergence.Finding{}, false
	}

	b := behind.bounds[len(behind.bounds)-1]
	if b.applied == 0 {
		// The member's position in the log is unknown. etcd reports zero until the process has
		// applied an entry, and versions before 3.4 do not report an applied index at all.
		return divergence.Finding{}, false
	}
	low, _ := ahead.revisionAt(b.applied)
	if low <= b.revision {
		return divergence.Finding{}, false
	}

	aheadID := ahead.latest.MemberID
	behindID := behind.latest.MemberID
	return newGap([]quorum.MemberID{aheadID}, []quorum.MemberID{behindID}, low-b.revision), true
}

// groupByRevision groups members by their exact revision after one log entry, highest revision
// first. It chooses the newest entry at which the most members were observed since the given time,
// and also returns the number of those members.
//
// It never combines observations of different entries. Revisions that differ can become equal
// again, so combining entries could produce a majority that never existed.
func groupByRevision(ledgers []*ledger, since time.Time) (best []divergence.Group, numGrouped int) {
	// Only the indexes in the bounds need to be tried, because every run of entries with an exactly
	// known revision starts and ends at such an index.
	var indexes []int64
	for _, l := range ledgers {
		for _, b := range l.boundsSince(since) {
			indexes = append(indexes, b.applied, b.commit)
		}
	}
	slices.Sort(indexes)

	for _, index := range slices.Backward(slices.Compact(indexes)) {
		var groups []divergence.Group
		n := 0
		for _, l := range ledgers {
			// revisionAt also uses older bounds, so skip a member that was already past this entry
			// when the period began.
			if recent := l.boundsSince(since); len(recent) == 0 || index < recent[0].applied {
				continue
			}
			if low, high := l.revisionAt(index); low == high {
				groups = addToGroup(groups, l, divergence.State{Revision: low, Index: uint64(index)})
				n++
			}
		}

		if n > numGrouped {
			best = groups
			numGrouped = n
		}
		if n == len(ledgers) {
			break
		}
	}

	slices.SortFunc(best, func(a, b divergence.Group) int { return cmp.Compare(b.Revision, a.Revision) })
	return best, numGrouped
}

// allPairsMatch reports whether each pair of members has been observed with the same revision after
// the same entry since the given time. Different pairs may match at different entries.
func allPairsMatch(ledgers []*ledger, since time.Time) bool {
	for i, b := range ledgers {
		for _, a := range ledgers[:i] {
			if groups, n := groupByRevision([]*ledger{a, b}, since); n < 2 || len(groups) > 1 {
				return false
			}
		}
	}
	return true
}

func addToGroup(groups []divergence.Group, l *ledger, state divergence.State) []divergence.Group {
	return divergence.AddToGroup(groups, l.latest.MemberID, state)
}
