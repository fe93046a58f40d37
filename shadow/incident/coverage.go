package incident

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// This file handles the three decisions that require a full scan: resolving
// untracked keys, ending the drain of a member, and closing the incident.
//
// The scanner reports the time since which all keys have been compared, not
// whether they were equal. Any divergence that it found has already been
// recorded with a later time. The keys were therefore equal if the last
// relevant divergence is older than the start of the scan.

// A scanCoverage holds the times since which all keys have been compared. A
// zero time means that some keys have not been compared.
type scanCoverage struct {
	byMember   map[quorum.MemberID]time.Time
	onMajority time.Time
}

// RecordCoverage records, for each member, the time since which all of its keys
// have been compared. A member for which there is no such time is not in the
// map.
func (t *Tracker) RecordCoverage(since map[quorum.MemberID]time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	coverage := scanCoverage{byMember: since, onMajority: t.majorityScannedSince(since)}
	if len(t.members) < 2 {
		return
	}

	t.resolveUntrackedKeys(coverage)
	maps.DeleteFunc(t.drainCandidates, func(id quorum.MemberID, lastDivergentAt time.Time) bool {
		return lastDivergentAt.Before(t.scannedWithoutDisputeSince(coverage, id))
	})
	t.verifyRepair(coverage)
	t.notify()
}

// majorityScannedSince returns the latest time since which all keys have been
// compared on a majority, or zero if there is none. It requires
// all members instead if no incident is open, or if it is unknown which members
// diverged.
func (t *Tracker) majorityScannedSince(since map[quorum.MemberID]time.Time) time.Time {
	ids := memberIDs(t.members)
	majoritySuffices := t.isOpen && !t.mustScanAll

	// Add members, most recently scanned first, until there are enough.
	slices.SortFunc(ids, func(a, b quorum.MemberID) int { return since[b].Compare(since[a]) })
	for i, id := range ids {
		if i == len(ids)-1 || majoritySuffices && quorum.HasMajority(ids[:i+1], t.voterIDs) {
			return since[id]
		}
	}
	return time.Time{}
}

// scannedSince returns the time since which all keys have been compared on a
// majority and on the given members. It returns zero if there is no such time,
// or if the scan began on a previous cluster.
func (t *Tracker) scannedSince(coverage scanCoverage, members ...quorum.MemberID) time.Time {
	since := coverage.onMajority
	for _, id := range members {
		since = earlier(since, coverage.byMember[id])
	}
	if since.Before(t.ignoreBefore) {
		return time.Time{}
	}
	return since
}

// scannedWithoutDisputeSince is like scannedSince for one member, but returns
// zero if the member was part of an unattributed key divergence during the
// scan. If only two members respond, the scan still compares them, but their
// differences do not appear in either member's counts.
func (t *Tracker) scannedWithoutDisputeSince(coverage scanCoverage, memberID quorum.MemberID) time.Time {
	if since := t.scannedSince(coverage, memberID); t.lastDisputedAt[memberID].Before(since) {
		return since
	}
	return time.Time{}
}

// resolveUntrackedKeys updates the counts of untracked keys after a full scan,
// and removes those for which the scan found no divergence.
func (t *Tracker) resolveUntrackedKeys(coverage scanCoverage) {
	for key, count := range t.untracked {
		if !key.category.countsKeys() {
			continue
		}
		since := t.scannedWithoutDisputeSince(coverage, key.memberID)
		if key.memberID == unattributed {
			// The scan must cover every member that was part of an
			// unattributed key divergence.
			neverDisputed := func(id quorum.MemberID) bool { return t.lastDisputedAt[id].IsZero() }
			since = t.scannedSince(coverage, slices.DeleteFunc(t.membersToScan(), neverDisputed)...)
		}
		if since.IsZero() {
			continue
		}

		switch {
		case !count.confirmedAt.Before(since):
			// At least one such key was found again during the scan.
			count.amount = min(count.amount, 1)
		case t.propagationEndedBefore(since):
			delete(t.untracked, key)
		default:
			// The scan found none, but a revision gap or lease divergence may
			// have caused more since. Keep the entry to require another scan.
			count.amount = 0
			count.isLowerBound = false
		}
	}
}

// verifyRepair updates t.repairVerifiedAt if the scan found all keys equal on a
// majority and on every member that had diverged. If the scan covered all
// members, it also updates t.lastConsistentAt.
func (t *Tracker) verifyRepair(coverage scanCoverage) {
	since := t.scannedSince(coverage, t.membersToScan()...)
	if t.hasDivergences() || !t.lastDivergenceAt.Before(since) || !t.propagationEndedBefore(since) {
		return
	}
	t.repairVerifiedAt = since

	t.unscannedMembers = nil
	for _, m := range t.members {
		since = earlier(since, coverage.byMember[m.ID])
		if !coverage.byMember[m.ID].After(later(t.lastDivergenceAt, t.propagationEndedAt)) {
			t.unscannedMembers = append(t.unscannedMembers, m.ID)
		}
	}
	if t.unscannedMembers == nil {
		t.lastConsistentAt = later(t.lastConsistentAt, since)
	}
}

// NeedsScrub reports whether a full scan is needed to make progress: to resolve
// untracked keys, to end the drain of a member that may have recovered, to refute
// mismatches that could not be stored, or to close the incident.
func (t *Tracker) NeedsScrub() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.needsScanForDroppedMismatch() {
		return true
	}
	for key := range t.untracked {
		if key.category.countsKeys() {
			return true
		}
	}
	countsByMember := t.countsByMember()
	for id := range t.drainCandidates {
		if counts := countsByMember[id]; !counts.affectsReads() {
			return true
		}
	}
	return t.isOpen && !t.hasDivergences() && !t.repairVerifiedAt.After(t.lastDivergenceAt)
}

// requireScanIfUnattributed adds all members of d to t.mustScan if d has no
// majority, because any of them may be the damaged one.
func (t *Tracker) requireScanIfUnattributed(d *divergence) {
	if len(d.groups) > 1 && d.majority(t.voterIDs) == nil {
		for _, id := range d.members() {
			t.mustScan[id] = true
		}
	}
}

// requireScanOfMinority adds the minority of d to t.mustScan. It must be called
// whenever the attribution of d may have changed.
func (t *Tracker) requireScanOfMinority(d *divergence) {
	d.forEachMinority(t.voterIDs, func(memberID quorum.MemberID, _ Category, _ int64) {
		if memberID != unattributed {
			t.mustScan[memberID] = true
		}
	})
}

// membersToScan returns the members in t.mustScan that are still part of the
// cluster.
func (t *Tracker) membersToScan() []quorum.MemberID {
	return slices.DeleteFunc(memberIDs(t.members), func(id quorum.MemberID) bool { return !t.mustScan[id] })
}

// propagationEndedBefore reports whether every revision gap and lease
// divergence was resolved before the given time. While such a divergence lasts,
// it can cause keys to diverge that a scan has already passed.
func (t *Tracker) propagationEndedBefore(at time.Time) bool {
	for _, info := range monitor.PeriodicRules {
		if info.Propagates && t.trackedPerBucket[string(info.Rule)] > 0 {
			return false
		}
	}
	for key := range t.untracked {
		if key.category.ruleInfo().Propagates {
			return false
		}
	}
	return t.propagationEndedAt.Before(at)
}
