package lostkeys

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// A loss is a write of the replaced member that is not in the reference.
type loss struct {
	kind report.LossType
	// isConfirmed is false if the kept members may have applied the write and then
	// compacted it.
	isConfirmed bool
	// firstAlikeRevision is the revision of the earliest write that the alignment
	// cannot tell from this one. The reference may lack that write instead.
	firstAlikeRevision int64
}

// A comparison is the result of compare.
type comparison struct {
	// losses holds the lost writes of the replaced member.
	losses map[write]loss

	// absentKeys holds the reference's latest write to each key of which the
	// replaced member has no record, provided that this member has compacted its
	// history. It may have deleted such a key and compacted the tombstone, if the
	// key's create revision in the reference is at most deletionHorizon.
	absentKeys      map[write]bool
	deletionHorizon int64
}

// A reference is the known history of the kept members.
type reference struct {
	current *history
	// earlier is an earlier state of current, or nil. It supplies writes that
	// current has compacted.
	earlier *history
}

// writesTo returns the known writes to a key, oldest first.
func (r reference) writesTo(key uint64) []write {
	current := r.current.writesTo(key)
	if r.earlier == nil {
		return current
	}
	return slices.Concat(r.earlier.writesTo(key), current[countUpTo(current, r.earlier.revision):])
}

// gaps returns the revision ranges in which the reference lacks the writes that
// were superseded.
func (r reference) gaps() []*gap {
	var gaps []*gap
	add := func(after, upTo int64) {
		if after < upTo {
			gaps = append(gaps, &gap{after: after, upTo: upTo, firstAnchorAfter: math.MaxInt64})
		}
	}
	if r.earlier == nil {
		add(0, r.current.compactRevision)
	} else {
		add(0, r.earlier.compactRevision)
		add(r.earlier.revision, r.current.compactRevision)
	}
	return gaps
}

// An anchor is a write that both sides applied, with its revision on each. Both
// apply the same raft log, so what precedes an anchor on one side also precedes
// it on the other, whatever the offset between their revisions.
type anchor struct{ replacedRevision, referenceRevision int64 }

// A gap is a range of the reference's revisions that it has compacted.
type gap struct {
	after, upTo int64
	// These are the replaced member's revisions of the nearest anchors on either
	// side of the gap.
	lastAnchorBefore, firstAnchorAfter int64
}

func (g *gap) addAnchor(a anchor) {
	if a.referenceRevision <= g.after {
		g.lastAnchorBefore = max(g.lastAnchorBefore, a.replacedRevision)
	}
	if a.referenceRevision >= g.upTo {
		g.firstAnchorAfter = min(g.firstAnchorAfter, a.replacedRevision)
	}
}

// mayOverlap reports whether a write that the replaced member applied between
// two of its revisions could be in the gap if the kept members applied it too.
// An anchor can be false, if a client wrote the same value to each side at
// different times, so the revision numbers have to agree with the anchors.
func (g *gap) mayOverlap(first, last int64) bool {
	return last > min(g.lastAnchorBefore, g.after) && first <= max(g.firstAnchorAfter, g.upTo)
}

// A comparer holds the temporary state of compare.
type comparer struct {
	comparison
	replaced *history
	ref      reference
	gaps     []*gap
	// lastAnchor is the anchor that the replaced member applied last.
	lastAnchor anchor
}

// compare finds the writes of the replaced member that are not in ref. ref must
// have applied every raft log entry that the replaced member has.
func compare(replaced *history, ref reference) comparison {
	c := comparer{replaced: replaced, ref: ref, gaps: ref.gaps()}
	c.losses, c.absentKeys, c.deletionHorizon = map[write]loss{}, map[write]bool{}, math.MaxInt64
	for key, writes := range replaced.keys() {
		c.compareKey(key, writes)
	}

	// The gaps can be located only now that all anchors are known.
	for w, l := range c.losses {
		if !slices.ContainsFunc(c.gaps, func(g *gap) bool { return g.mayOverlap(l.firstAlikeRevision, w.revision) }) {
			l.isConfirmed = true
			c.losses[w] = l
		}
	}
	if replaced.compactRevision > 0 {
		c.findAbsentKeys()
	}
	return c.comparison
}

// compareKey records the losses and the anchors among the replaced member's
// writes to one key.
func (c *comparer) compareKey(key uint64, ours []write) {
	theirs, retained := c.ref.writesTo(key), c.ref.current.writesTo(key)
	var currentContent uint64 = tombstone
	if len(retained) > 0 {
		currentContent = retained[len(retained)-1].content
	}
	ourCounts, theirCounts := countContents(ours), countContents(theirs)

	// The reference has compacted none of the writes that follow one that it
	// retains. completeAfter is its revision of such a common write.
	var completeAfter int64 = math.MaxInt64
	// firstRevisions holds the first revision of each content since the last
	// anchor.
	firstRevisions := map[uint64]int64{}
	for i, match := range align(ours, theirs) {
		w := ours[i]
		firstRevisions[w.content] = cmp.Or(firstRevisions[w.content], w.revision)
		switch {
		case match != unmatched:
			if w.content == tombstone || ourCounts[w.content] > 1 || theirCounts[w.content] > 1 {
				continue // The pair may consist of two different writes.
			}
			clear(firstRevisions)
			revision := theirs[match].revision
			c.addAnchor(anchor{replacedRevision: w.revision, referenceRevision: revision})
			if len(retained) > 0 && revision >= retained[0].revision {
				completeAfter = min(completeAfter, revision)
			}
		case w.content == currentContent:
			// The key is now in the state that this write asked for.
		case i > 0 && w.content == ours[i-1].content:
			// The write changed nothing.
		default:
			c.losses[w] = loss{
				kind:               classify(w, ours[len(ours)-1], currentContent),
				isConfirmed:        completeAfter < w.revision,
				firstAlikeRevision: firstRevisions[w.content],
			}
		}
	}
}

// classify returns the type of the lost write w. last is the replaced member's
// last write to the key, and currentContent is what the kept members have now.
func classify(w, last write, currentContent uint64) report.LossType {
	switch {
	case w.content == tombstone:
		return report.LossDeletion
	case w.content != last.content:
		return report.LossOverwrittenValue
	case currentContent == tombstone:
		return report.LossExtraKey
	}
	return report.LossDifferentValue
}

func (c *comparer) addAnchor(a anchor) {
	for _, g := range c.gaps {
		g.addAnchor(a)
	}
	if a.replacedRevision > c.lastAnchor.replacedRevision {
		c.lastAnchor = a
	}
	if a.replacedRevision >= c.replaced.compactRevision {
		// A key whose tombstone was compacted had been created before this anchor.
		c.deletionHorizon = min(c.deletionHorizon, a.referenceRevision-1)
	}
}

// findAbsentKeys sets c.absentKeys, and estimates c.deletionHorizon if no
// anchor has determined it.
func (c *comparer) findAbsentKeys() {
	if c.deletionHorizon == math.MaxInt64 {
		offset := c.lastAnchor.referenceRevision - c.lastAnchor.replacedRevision
		c.deletionHorizon = c.replaced.compactRevision + max(offset, 0) - 1
	}
	for key, writes := range c.ref.current.keys() {
		if last := writes[len(writes)-1]; last.content != tombstone && len(c.replaced.writesTo(key)) == 0 {
			c.absentKeys[last] = true
		}
	}
}
