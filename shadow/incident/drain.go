package incident

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A pendingDrain records that a member was found to differ from a majority.
type pendingDrain struct {
	majority    []quorum.MemberID
	confirmedAt time.Time
}

// proposeDrain adds the minority of d to t.pendingDrains. A drain that was
// withheld stays so until the incident closes, because etcd's counters do not
// survive a restart.
func (t *Tracker) proposeDrain(d *divergence) {
	attribution := d.attribute(t.voterIDs)
	for _, id := range attribution.Minority() {
		if _, isPending := t.pendingDrains[id]; !isPending && !t.drainable[id] && !t.drainWithheld[id] {
			t.pendingDrains[id] = pendingDrain{slices.Clone(attribution.Majority()), d.confirmedAt}
		}
	}
}

// NeedsTransfers reports whether [Tracker.RecordTransfers] should be called,
// because a drain depends on it, or because a whole scan has passed since the
// last call.
func (t *Tracker) NeedsTransfers() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.pendingDrains) > 0 || t.lastConsistentAt.After(t.transfersReadAt)
}

// RecordTransfers decides whether to drain the members that were found to
// differ by requestedAt, the time at which the snapshot counters were
// requested. It ignores transfers after which all members were found equal.
func (t *Tracker) RecordTransfers(transfers []quorum.SnapshotTransfer, requestedAt time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.transfersReadAt = requestedAt
	recent := slices.DeleteFunc(slices.Clone(transfers), func(transfer quorum.SnapshotTransfer) bool {
		return transfer.ObservedAt.Before(t.verifiedAt)
	})

	for id, pending := range t.pendingDrains {
		if pending.confirmedAt.After(requestedAt) {
			continue
		}
		_, hasTransfer := quorum.TransferWithin(pending.majority, recent)
		if hasTransfer || t.drainWithheld[id] {
			t.drainWithheld[id] = true
		} else {
			t.drainable[id] = true
		}
		delete(t.pendingDrains, id)
		t.notify()
	}
}

// RestoreDrained continues to drain the members that a previous process was
// draining, until a full scan finds them consistent. It must be called after
// [Tracker.SetMembers], and ignores members that are no longer listed.
func (t *Tracker) RestoreDrained(ids []quorum.MemberID, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.members {
		if slices.Contains(ids, m.ID) {
			t.drainable[m.ID] = true
			t.drainCandidates[m.ID] = now
			t.lastDrained = append(t.lastDrained, m.ID)
		}
	}
}
