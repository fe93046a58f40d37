package incident

import (
	"bytes"
	"crypto/sha256"
	"iter"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// MaxKeys is the number of keys that an incident names. One finding of kind
	// [verify.MoreKeys] stands for all others.
	MaxKeys = 10_000

	// maxListItems limits the leases, and separately the member list entries, that
	// an incident names. The monitor stays unsettled while others differ.
	maxListItems = 2000

	// MaxKeyBytes is the length to which the key of a finding is cut.
	MaxKeyBytes = 1 << 10

	gapRescanInterval = time.Minute
)

// A subject identifies what a finding is about.
type subject struct {
	rule verify.Rule
	name [sha256.Size]byte // the hash of the key, lease ID or member ID
	// kind is set instead of name if the finding stands for many keys.
	kind verify.Kind
}

// An entry holds the latest finding on one subject. It outlives the finding, so
// that nothing is reported twice in one incident.
type entry struct {
	finding     *verify.Finding // replaced, but never modified
	confirmedAt time.Time
	hasEnded    bool
	reported    []judgment
	// scannedGap is the revision gap for which a scan was last requested.
	scannedGap int64
}

// A judgment is the part of a finding whose change causes another event.
type judgment struct {
	kind      verify.Kind
	divergent []quorum.MemberID
}

// Record adds a confirmed finding, and opens an incident if none is open. It
// keeps only a keyed hash of each value.
func (t *Tracker) Record(f verify.Finding) {
	s := subject{rule: f.Rule, name: sha256.Sum256(append([]byte(f.Subject), f.Key...))}
	f.Key = bytes.Clone(f.Key[:min(len(f.Key), MaxKeyBytes)])
	f.Groups = slices.Clone(f.Groups)
	for i, g := range f.Groups {
		f.Groups[i] = g.WithoutValue(t.hashKey)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.mismatchAt = time.Now()
	c := t.refreshCluster()
	if c.ID != t.cluster.ID || !containsAll(c.Members, f.Members()) {
		return // it concerns another cluster, or a member that has just been removed
	}
	if t.open == nil {
		t.start(State{ID: newID(), OpenedAt: time.Now()})
		t.emit(Event{Type: Opened})
	}

	f = f.Judge(c.Voters)
	t.open.markDivergent(f, c.Voters)
	switch {
	case f.Kind == verify.KeyRevisionMismatch || f.Kind == verify.KeyCountMismatch:
		s = subject{kind: f.Kind}
	case t.open.bySubject[s] != nil:
	case f.Rule == verify.RuleKey && t.open.numNamed[f.Rule] == MaxKeys:
		f.Kind = verify.MoreKeys
		s = subject{kind: f.Kind}
	case f.Rule != verify.RuleKey && t.open.numNamed[f.Rule] == maxListItems:
		return
	default:
		t.open.numNamed[f.Rule]++
	}
	t.store(s, &f)
}

// store makes f the finding on s, and reports it unless it has been reported.
func (t *Tracker) store(s subject, f *verify.Finding) {
	e := t.open.bySubject[s]
	if e == nil {
		e = &entry{hasEnded: true}
		t.open.bySubject[s] = e
		t.open.entries = append(t.open.entries, e)
	}
	e.confirmedAt = time.Now()
	if !e.hasEnded && len(f.Divergent) == 0 && len(e.finding.Divergent) > 0 &&
		!splits(f, e.finding.Majority().Members) {
		return // a tie replaces a majority only if it refutes it
	}
	if f.Kind.IsSingleKey() {
		f.WriteRevision = t.writeRevision(f, e.finding)
	}
	// A gap that changes means that another write was applied differently. It can
	// change with every write, and the scan must still come to rest.
	if e.hasEnded || (f.RevisionGap != e.scannedGap && time.Since(t.changedAt) >= gapRescanInterval) {
		t.changedAt = e.confirmedAt
		e.scannedGap = f.RevisionGap
	}
	e.finding = f
	e.hasEnded = false

	isSame := func(j judgment) bool { return j.kind == f.Kind && slices.Equal(j.divergent, f.Divergent) }
	if !slices.ContainsFunc(e.reported, isSame) {
		e.reported = append(e.reported, judgment{f.Kind, f.Divergent})
		t.emit(Event{Type: Found, Finding: f})
	}
}

// splits reports whether f shows a difference among the given members.
func splits(f *verify.Finding, members []quorum.MemberID) bool {
	numGroups := 0
	for _, g := range f.Groups {
		if slices.ContainsFunc(g.Members, func(id quorum.MemberID) bool { return slices.Contains(members, id) }) {
			numGroups++
		}
	}
	return numGroups > 1
}

// writeRevision dates the difference on a key, given the previous finding on it, if any.
// A deletion leaves no record, so the records alone would date it by the old one on the
// other members, and make a consequence of the divergence look like its start.
func (t *Tracker) writeRevision(f, previous *verify.Finding) int64 {
	isPartlyAbsent := slices.ContainsFunc(f.Groups, func(g verify.Group) bool { return g.KV == nil })
	switch {
	case previous != nil && isPartlyAbsent:
		// A recheck at the revision of a member that is behind finds an even older record.
		return previous.WriteRevision
	case previous != nil:
		return min(f.WriteRevision, previous.WriteRevision)
	case isPartlyAbsent && containsAll(t.scannedAfter(t.open.startedAt), f.Members()):
		return max(f.WriteRevision, f.Revision) // the key was still equal during this incident
	}
	return f.WriteRevision
}

// RecordResult records the findings of a comparison of keys that began at
// requestedAt. A comparison of a single key can also end that key's finding.
func (t *Tracker) RecordResult(res compare.Result, requestedAt time.Time) {
	for _, f := range res.Differences {
		t.Record(f)
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	// With skew, records can be equal at one revision and differ after the same entry.
	if t.open == nil || len(res.Range.End) > 0 || t.hasRevisionSkew() {
		return
	}
	e := t.open.bySubject[subject{rule: verify.RuleKey, name: sha256.Sum256(res.Range.Key)}]
	if e == nil || e.hasEnded || requestedAt.Before(e.confirmedAt) || res.Range.Revision < e.finding.Revision {
		return
	}
	if t.clears(res.AgreeingMembers(), e.finding.Suspects()) {
		t.end(e)
	}
}

// end ends a finding. Others may have ended with it, which a scan will show.
func (t *Tracker) end(e *entry) {
	e.hasEnded = true
	t.changedAt = time.Now()
}

// activeEntries yields the entries whose findings have not ended.
func (t *Tracker) activeEntries() iter.Seq[*entry] {
	return func(yield func(*entry) bool) {
		if t.open == nil {
			return
		}
		for _, e := range t.open.entries {
			if !e.hasEnded && !yield(e) {
				return
			}
		}
	}
}

func (t *Tracker) hasFindings() bool {
	for range t.activeEntries() {
		return true
	}
	return false
}

// HasRevisionSkew reports whether members are known to reach different
// revisions by applying the same log entries.
func (t *Tracker) HasRevisionSkew() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.hasRevisionSkew()
}

func (t *Tracker) hasRevisionSkew() bool {
	if t.open == nil {
		return false
	}
	e := t.open.bySubject[subject{rule: verify.RuleRevision, name: sha256.Sum256(nil)}]
	return e != nil && !e.hasEnded
}

// KeysToRecheck returns up to limit divergent keys, starting at a random one.
func (t *Tracker) KeysToRecheck(limit int) [][]byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open == nil {
		return nil
	}
	var keys [][]byte
	for _, e := range t.open.bySubject {
		if len(keys) == limit {
			break
		}
		if f := e.finding; !e.hasEnded && f.Kind.IsSingleKey() && len(f.Key) < MaxKeyBytes {
			keys = append(keys, f.Key)
		}
	}
	return keys
}
