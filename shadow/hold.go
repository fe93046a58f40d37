package shadow

// This file holds the scan after a read may have crashed a member. See "Reads that crash etcd" in
// docs/design/detection.md.
//
// A member that has crashed on a missing record comes back without that key. If the scan then resumed, it
// would crash the other members in turn, and each restart would remove the key from another index. Those
// indexes are the only record of the key's name.

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// maxUnsuspectedHold limits the hold for a running member that has not been found to differ. Such a member
// may be too busy and too distant ever to pass its restart check.
const maxUnsuspectedHold = 10 * time.Minute

// A ScanHold is the part of the hold that must survive a restart of Parallax.
type ScanHold struct {
	// MemberIDs lists the members whose crash during a read is unexplained, in ascending order.
	MemberIDs []quorum.MemberID `json:"members"`
}

// ScanHold returns the current hold. Its MemberIDs are empty if the scan is not held.
func (d *Detector) ScanHold() ScanHold {
	d.hold.mu.Lock()
	defer d.hold.mu.Unlock()
	return ScanHold{slices.Sorted(maps.Keys(d.hold.since))}
}

// RestoreScanHold resumes the hold that an earlier process has saved. It must be called before
// [Detector.Run].
func (d *Detector) RestoreScanHold(saved ScanHold) {
	for _, id := range saved.MemberIDs {
		d.hold.begin(id, time.Now())
	}
}

// A scanHold keeps the breaker held while any member's crash is unexplained. It is safe for concurrent use.
type scanHold struct {
	breaker *compare.Breaker

	mu    sync.Mutex
	since map[quorum.MemberID]time.Time // when each member was last seen down
}

func newScanHold(breaker *compare.Breaker) *scanHold {
	return &scanHold{breaker: breaker, since: map[quorum.MemberID]time.Time{}}
}

// begin notes that the member has disconnected during a read.
func (h *scanHold) begin(id quorum.MemberID, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.since[id] = now
	h.breaker.SetHeld(true)
}

// release ends the hold for each member for which mayResume returns true.
func (h *scanHold) release(mayResume func(id quorum.MemberID, since time.Time) bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.since, mayResume)
	h.breaker.SetHeld(len(h.since) > 0)
}

// noteDown restarts the clock of each member that is down, because only a running member can show that
// it lacks a key.
func (h *scanHold) noteDown(view *cluster.View, now time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for id := range h.since {
		if m := view.Member(id); m == nil || !m.Conn().Alive() {
			h.since[id] = now
		}
	}
}

// reviewHold releases the members whose crash no longer suggests a missing record.
func (d *Detector) reviewHold(now time.Time) {
	d.hold.noteDown(d.members.View(), now)
	d.hold.release(func(id quorum.MemberID, since time.Time) bool {
		return d.isCrashExplained(id, now.Sub(since))
	})
}

func (d *Detector) isCrashExplained(id quorum.MemberID, age time.Duration) bool {
	view, open := d.members.View(), d.incident.Snapshot()
	m := view.Member(id)

	// A missing record costs the member a key, but leaves its revision alone. A member with another
	// revision has lost or repeated writes in its crash, and only the scan can name their keys.
	hasOtherRevision := slices.ContainsFunc(open.Findings, func(f *divergence.Finding) bool {
		return f.Rule == divergence.RuleRevision && slices.Contains(f.Divergent, id)
	})
	isRemoved := len(view.VoterIDs) > 0 && !slices.Contains(view.MemberIDs, id)
	isChecked := m != nil && !m.AwaitsRestartCheck()
	isUnsuspected := age >= maxUnsuspectedHold && !slices.Contains(open.Suspects, id)

	// Once a second member has restarted and lost the key, the two are a majority, and pass their checks.
	lacksKeys := d.monitor.HasFewerKeys(id)
	return hasOtherRevision || isRemoved || (!lacksKeys && (isChecked || isUnsuspected))
}
