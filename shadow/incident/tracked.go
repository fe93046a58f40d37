package incident

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// trackingLimits bounds the memory that is used for individually tracked
// divergences (the bounded resources guarantee in docs/design/guarantees.md).
type trackingLimits struct {
	maxKeys          int // also limits, separately, the number of all other subjects
	maxKeysPerPrefix int
	maxNameBytes     int // total length of the names of all tracked subjects
}

var defaultTrackingLimits = trackingLimits{maxKeys: 10_000, maxKeysPerPrefix: 1_000, maxNameBytes: 1 << 20}

// searchSubject performs a binary search for s in divergences, which must be
// sorted by rule and then by name.
func searchSubject(divergences []*divergence, s subject) (index int, found bool) {
	return slices.BinarySearchFunc(divergences, s, func(d *divergence, s subject) int {
		return cmp.Or(cmp.Compare(d.rule, s.rule), cmp.Compare(d.name, s.name))
	})
}

// findTracked returns the tracked divergence with the given subject, or nil.
func (t *Tracker) findTracked(s subject) *divergence {
	if i, found := searchSubject(t.tracked, s); found {
		return t.tracked[i]
	}
	return nil
}

// trackedKeys returns the tracked divergences whose subject is a key. They are
// a prefix of t.tracked, because their empty rule sorts first.
func (t *Tracker) trackedKeys() []*divergence {
	end, _ := searchSubject(t.tracked, subject{rule: "\x00"})
	return t.tracked[:end]
}

// trackedKeysIn returns a new slice of the tracked key divergences in a range.
func (t *Tracker) trackedKeysIn(r kvcheck.Range) []*divergence {
	keys := t.trackedKeys()
	start, _ := searchSubject(keys, subject{name: string(r.Key)})
	end := start
	for end < len(keys) && r.ContainsKey([]byte(keys[end].name)) {
		end++
	}
	return slices.Clone(keys[start:end])
}

// trackedByRule returns a new slice that holds the rule's tracked divergence
// with the given name, or all of its divergences if name is empty.
func (t *Tracker) trackedByRule(rule verify.Rule, name string) []*divergence {
	if name == "" {
		return slices.DeleteFunc(slices.Clone(t.tracked), func(d *divergence) bool { return d.rule != rule })
	}
	if d := t.findTracked(subject{rule, name}); d != nil {
		return []*divergence{d}
	}
	return nil
}

// bucket returns the name under which the subject is counted in
// Tracker.trackedPerBucket. For a key it is a prefix of up to two path
// segments, such as "/registry/leases/" or "app/config/". For any other subject
// it is the name of the rule.
func (s subject) bucket() string {
	if !s.isKey() {
		return string(s.rule)
	}

	const maxSegments = 2
	lastSlash := 0
	for range maxSegments {
		// The first search starts at index 1, so that a leading slash does not
		// end a segment.
		offset := strings.IndexByte(s.name[min(lastSlash+1, len(s.name)):], '/')
		if offset < 0 {
			break
		}
		lastSlash += 1 + offset
	}
	if lastSlash == 0 {
		return ""
	}
	return s.name[:lastSlash+1]
}

// hasRoomFor reports whether d can be tracked without exceeding the limits.
func (t *Tracker) hasRoomFor(d *divergence) bool {
	numKeys := len(t.trackedKeys())
	if !d.isKey() {
		return len(t.tracked)-numKeys < t.limits.maxKeys
	}
	return numKeys < t.limits.maxKeys &&
		t.trackedPerBucket[d.bucket()] < t.limits.maxKeysPerPrefix &&
		t.trackedNameBytes+len(d.name) <= t.limits.maxNameBytes
}

// addTracked starts to track a divergence with a new subject.
func (t *Tracker) addTracked(d *divergence) {
	d.firstFoundAt = d.confirmedAt
	d.updateDisputedPairs(d, t.voterIDs)
	t.requireScanOfMinority(d)

	i, _ := searchSubject(t.tracked, d.subject)
	t.tracked = slices.Insert(t.tracked, i, d)
	t.trackedPerBucket[d.bucket()]++
	t.trackedNameBytes += len(d.name)
	t.rescanAfter = later(t.rescanAfter, d.confirmedAt)

	// Finding a divergence that was already counted, for example after a
	// restart, does not warrant an event.
	if alreadyCounted := t.deductFromUntracked(d); !alreadyCounted {
		t.trackedChanged = true
	}
	t.notify()
}

// removeTracked removes a resolved divergence. cause is how it was resolved,
// if that is known.
func (t *Tracker) removeTracked(d *divergence, at time.Time, cause CauseKind) {
	// This is not done when the divergence is added, because a later result
	// could still have attributed it.
	t.requireScanIfUnattributed(d)
	for _, pair := range d.disputedPairs {
		t.mustScan[pair[0]] = true
		t.mustScan[pair[1]] = true
	}

	// If only one group is left, the divergent members have left the cluster,
	// and pruneRemovedMembers has already recorded that as the cause.
	if len(d.groups) > 1 {
		t.closeCause = CloseCause{Kind: cause}
	}

	i, _ := searchSubject(t.tracked, d.subject)
	t.tracked = slices.Delete(t.tracked, i, i+1)
	bucket := d.bucket()
	t.trackedPerBucket[bucket]--
	if t.trackedPerBucket[bucket] == 0 {
		delete(t.trackedPerBucket, bucket)
	}
	t.trackedNameBytes -= len(d.name)

	if len(t.tracked) == 0 {
		t.rescanAfter = later(t.rescanAfter, at)
	}
	t.trackedChanged = true
	t.notify()
}

// updateTracked updates a tracked divergence from a new result for the same
// subject. A result that is older than the tracked one is ignored.
func (t *Tracker) updateTracked(existing, result *divergence) {
	if result.confirmedAt.Before(existing.confirmedAt) {
		return
	}
	if result.isLessInformativeThan(existing, t.voterIDs) {
		existing.confirmedAt = result.confirmedAt
		existing.lastMatchAt = time.Time{}
		return
	}

	// A result without a majority does not put an attributed divergence back
	// into dispute.
	if existing.majority(t.voterIDs) == nil || result.majority(t.voterIDs) != nil {
		existing.updateDisputedPairs(result, t.voterIDs)
	}
	result.mergePrevious(existing, t.voterIDs)

	existing.groups = result.groups
	existing.createRevision = result.createRevision
	existing.confirmedRevision = max(existing.confirmedRevision, result.confirmedRevision)
	existing.confirmedAt = result.confirmedAt
	existing.lastMatchAt = time.Time{}
	existing.votersUnknown = result.votersUnknown
	t.requireScanOfMinority(existing)
	t.notify() // the counts may have changed
}
