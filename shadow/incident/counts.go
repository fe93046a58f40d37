package incident

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Category is a kind of divergence that is counted for each member.
type Category uint8

// The categories are ordered from most to least severe. Those for keys are
// followed by one for each element of [monitor.PeriodicRules], of which only
// the first has a constant.
const (
	MissingKeys      Category = iota // keys that the majority has and the member does not
	DifferentKeys                    // keys with a different value, version or lease
	ExtraKeys                        // keys that the member has and the majority does not
	RevisionOnlyKeys                 // keys that differ only in their revision numbers
	RevisionGap                      // the member's revision minus the majority's, at the same log index
)

// NumCategories is the number of categories.
var NumCategories = RevisionGap + Category(len(monitor.PeriodicRules))

// String returns the category's name, which is also its field in a saved [State].
func (c Category) String() string {
	if c.countsKeys() {
		return [...]string{"missing", "different", "extra", "revisions"}[c]
	}
	return c.ruleInfo().CounterName
}

// inferCategory is passed to countUntracked in place of a category, to derive
// the category from the divergence.
var inferCategory = NumCategories

// Counts holds a member's divergence count for each [Category].
type Counts struct {
	MissingKeys       int64 `json:"missing"`
	ExtraKeys         int64 `json:"extra"`
	DifferentKeys     int64 `json:"different"`
	RevisionOnlyKeys  int64 `json:"revisions"`
	RevisionGap       int64 `json:"revision_gap"`
	Leases            int64 `json:"leases"`
	MemberListEntries int64 `json:"member_list"`
}

// Field returns a pointer to the count for the given category.
func (c *Counts) Field(category Category) *int64 {
	return [...]*int64{
		&c.MissingKeys, &c.DifferentKeys, &c.ExtraKeys, &c.RevisionOnlyKeys,
		&c.RevisionGap, &c.Leases, &c.MemberListEntries,
	}[category]
}

// affectsReads reports whether a member with these counts returns different
// keys or revisions to clients. Leases and member lists are excluded: a stale
// entry can persist for months, and once it has an effect, keys or revisions
// diverge as well.
func (c *Counts) affectsReads() bool {
	for category := range NumCategories {
		if *c.Field(category) != 0 && category.ruleInfo().AffectsReads {
			return true
		}
	}
	return false
}

// CategoryFor returns the category under which the divergences of a rule are
// counted. It returns false unless the rule is one of [monitor.PeriodicRules].
// In particular, the category of a divergent key depends on how it differs.
func CategoryFor(rule verify.Rule) (_ Category, ok bool) {
	i := slices.IndexFunc(monitor.PeriodicRules, func(info monitor.RuleInfo) bool { return info.Rule == rule })
	if i < 0 {
		return 0, false
	}
	return RevisionGap + Category(i), true
}

func (c Category) countsKeys() bool {
	return c <= RevisionOnlyKeys
}

// ruleInfo describes the check that finds divergences of this category.
func (c Category) ruleInfo() monitor.RuleInfo {
	if c.countsKeys() {
		return monitor.InfoFor(verify.RuleKey)
	}
	return monitor.PeriodicRules[c-RevisionGap]
}

// unattributed is the pseudo member ID under which divergences without a
// majority are counted.
const unattributed = 0

// A countKey identifies one category of divergence on one member.
type countKey struct {
	memberID quorum.MemberID
	category Category
}

// An untrackedCount counts divergences that are not stored individually: keys
// that differ only in their revisions, divergences beyond the tracking limits,
// and those restored from the last event of a previous process.
type untrackedCount struct {
	amount int64

	// isLowerBound is set if a comparison found a divergence that is not
	// tracked. Such divergences cannot be distinguished from each other, so
	// amount does not grow when more are found.
	isLowerBound bool

	confirmedAt time.Time // when such a divergence was last confirmed
	lastMatchAt time.Time // when the members last agreed; unused for keys
}

// countUntracked records a divergence that is not tracked individually, under
// the given category or inferCategory.
func (t *Tracker) countUntracked(d *divergence, category Category) {
	t.requireScanIfUnattributed(d)
	t.requireScanOfMinority(d)
	d.forEachMinority(t.voterIDs, func(memberID quorum.MemberID, inferred Category, _ int64) {
		key := countKey{memberID, category}
		if category == inferCategory {
			key.category = inferred
		}

		count := t.untracked[key]
		if count == nil {
			count = new(untrackedCount)
			t.untracked[key] = count
			t.rescanAfter = later(t.rescanAfter, d.confirmedAt)
		}
		count.amount = cmp.Or(count.amount, 1)
		count.isLowerBound = true
		count.confirmedAt = later(count.confirmedAt, d.confirmedAt)
	})
	t.notify()
}

// isLowerBound reports whether a member's count for the category omits
// divergences that were found but are not tracked individually.
func (t *Tracker) isLowerBound(memberID quorum.MemberID, category Category) bool {
	count := t.untracked[countKey{memberID, category}]
	return count != nil && count.isLowerBound
}

// deductFromUntracked removes a newly tracked divergence from the untracked
// counts, which most likely included it. It reports whether every member in its
// minority had such a count.
func (t *Tracker) deductFromUntracked(d *divergence) (alreadyCounted bool) {
	alreadyCounted = true
	d.forEachMinority(t.voterIDs, func(memberID quorum.MemberID, category Category, _ int64) {
		key := countKey{memberID, category}
		switch count := t.untracked[key]; {
		case count == nil || count.amount == 0:
			alreadyCounted = false
		case category == RevisionGap || !category.countsKeys() && count.amount == 1:
			// Everything in this category is now tracked. For keys, only a full
			// scan could establish that, so their entry stays even at zero.
			delete(t.untracked, key)
		default:
			count.amount--
		}
	})
	return alreadyCounted
}

// countsByMember sums the tracked and untracked divergences of each member.
// Members whose counts are all zero are omitted.
func (t *Tracker) countsByMember() map[quorum.MemberID]Counts {
	totals := map[quorum.MemberID]*Counts{}
	add := func(memberID quorum.MemberID, category Category, amount int64) {
		if totals[memberID] == nil {
			totals[memberID] = new(Counts)
		}
		*totals[memberID].Field(category) += amount
	}
	for _, d := range t.tracked {
		d.forEachMinority(t.voterIDs, add)
	}
	for key, count := range t.untracked {
		add(key.memberID, key.category, count.amount)
	}

	nonzero := map[quorum.MemberID]Counts{}
	for memberID, counts := range totals {
		if *counts != (Counts{}) {
			nonzero[memberID] = *counts
		}
	}
	return nonzero
}

// countDistinctDivergences counts each divergence once, under its most severe
// category.
func (t *Tracker) countDistinctDivergences() (totals Counts, isLowerBound bool) {
	// For each category, take the highest count of any member instead of the sum.
	// The subjects of untracked divergences are not stored, so the counts of two
	// members may refer to the same divergences.
	for key, count := range t.untracked {
		if key.category == RevisionGap {
			continue
		}
		total := totals.Field(key.category)
		isLowerBound = isLowerBound || count.isLowerBound || *total > 0 && count.amount > 0
		*total = max(*total, count.amount)
	}

	for _, d := range t.tracked {
		mostSevere := NumCategories
		d.forEachMinority(t.voterIDs, func(_ quorum.MemberID, c Category, _ int64) { mostSevere = min(mostSevere, c) })
		if mostSevere != NumCategories && mostSevere != RevisionGap {
			*totals.Field(mostSevere)++
		}
	}
	return totals, isLowerBound
}

// membersInNoMajorityDiffs returns the sorted IDs of the members that are part
// of a divergence without a majority.
func (t *Tracker) membersInNoMajorityDiffs() []quorum.MemberID {
	conflicting := map[quorum.MemberID]bool{}
	add := func(ids []quorum.MemberID) {
		for _, id := range ids {
			conflicting[id] = true
		}
	}
	for _, d := range t.tracked {
		if len(d.groups) > 1 && d.majority(t.voterIDs) == nil {
			add(d.members())
		}
	}
	for key, count := range t.untracked {
		// A divergence that is only counted, rather than tracked individually, does
		// not record which members it involves. They are among the members that a
		// full scan must cover before the incident can close, so include all of those
		// in the result if such a divergence has no majority.
		if key.memberID == unattributed && count.amount != 0 {
			add(t.membersToScan())
			if t.mustScanAll {
				add(memberIDs(t.members))
			}
		}
	}
	return slices.Sorted(maps.Keys(conflicting))
}

// summarizeMembers returns the summaries of up to MaxMembersPerEvent members
// with nonzero counts, most severe first.
func (t *Tracker) summarizeMembers() []MemberSummary {
	var summaries []MemberSummary
	for id, counts := range t.countsByMember() {
		summary := MemberSummary{Counts: counts}
		if id != unattributed {
			summary.MemberRef = t.lookupMember(id)
			summary.DrainWithheld = t.drainWithheld[id]
		}
		for c := range NumCategories {
			summary.IsLowerBound = summary.IsLowerBound || t.isLowerBound(id, c)
		}
		summaries = append(summaries, summary)
	}

	slices.SortFunc(summaries, func(a, b MemberSummary) int {
		for c := range NumCategories {
			if order := cmp.Compare(abs(*b.Field(c)), abs(*a.Field(c))); order != 0 {
				return order
			}
		}
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	return summaries[:min(len(summaries), MaxMembersPerEvent)]
}

func abs(n int64) int64 {
	return max(n, -n)
}

// DivergentMembers returns the sorted IDs of the members that should be
// drained, because they return different keys or revisions than a majority
// within which there was no snapshot transfer.
//
// A member may have more divergent keys than have been found, so it stays in
// the result until the incident closes or a full scan finds it consistent.
//
// If the remaining voters are not a majority, no majority is known to agree on
// everything, and the result is nil. The exception is when all of the members
// were already being drained. Otherwise their clients would briefly return
// whenever another voter is being replaced.
func (t *Tracker) DivergentMembers(now time.Time) []quorum.MemberID {
	t.mu.Lock()
	defer t.mu.Unlock()

	countsByMember := t.countsByMember()
	maps.DeleteFunc(t.drainable, func(id quorum.MemberID, _ bool) bool {
		isRepaired := countsByMember[id] == Counts{} && t.drainCandidates[id].IsZero()
		return isRepaired
	})
	for id, counts := range countsByMember {
		if t.isOpen && t.drainable[id] && counts.affectsReads() {
			t.drainCandidates[id] = now
		}
	}
	for _, lastDivergentAt := range t.drainCandidates {
		if lastDivergentAt.Before(now) {
			// The member may have recovered, which only a full scan can show.
			t.rescanAfter = later(t.rescanAfter, lastDivergentAt)
		}
	}

	drained := slices.Sorted(maps.Keys(t.drainCandidates))
	if !quorum.HasMajority(without(t.voterIDs, drained), t.voterIDs) && !containsAll(t.lastDrained, drained) {
		drained = nil
	}
	t.lastDrained = drained
	return drained
}

// HasMismatchIn reports whether the range contains a tracked divergent key or a
// key with an unconfirmed mismatch.
func (t *Tracker) HasMismatchIn(r kvcheck.Range) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.trackedKeysIn(r)) > 0 ||
		slices.ContainsFunc(t.keyMismatches, func(m keyMismatch) bool { return r.ContainsKey([]byte(m.key)) })
}
