package lostkeys

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// A lostWrite is a write of the replaced member that is not in the reference.
type lostWrite struct {
	kind report.LostWriteType
	// isLossConfirmed is false if the kept members may have applied the write and
	// then compacted it.
	isLossConfirmed bool
	// firstIndistinguishableRevision is the revision of the earliest write that the
	// alignment cannot tell from this one. The reference may lack that write
	// instead.
	firstIndistinguishableRevision int64
}

// A comparison is the result of compare.
type comparison struct {
	// lostWrites holds the lost writes of the replaced member.
	lostWrites map[writeFingerprint]lostWrite

	// keysOnlyOnKeptMembers holds the reference's latest write to each key of which
	// the replaced member has no record. It is filled only if the replaced member
	// has compacted its history. That member may have deleted such a key and then
	// compacted the tombstone, but only if the key's create revision in the
	// reference is at most maxDeletedCreateRevision.
	keysOnlyOnKeptMembers    map[writeFingerprint]bool
	maxDeletedCreateRevision int64
}

// A keptMembersHistory is the known history of the kept members.
type keptMembersHistory struct {
	current *history
	// fromEarlierSnapshot is an earlier state of current, or nil. It supplies
	// writes that current has compacted.
	fromEarlierSnapshot *history
}

// writesTo returns the known writes to a key, oldest first.
func (r keptMembersHistory) writesTo(key uint64) []writeFingerprint {
	current := r.current.writesTo(key)
	if r.fromEarlierSnapshot == nil {
		return current
	}
	return slices.Concat(r.fromEarlierSnapshot.writesTo(key),
		current[countWritesUpTo(current, r.fromEarlierSnapshot.revision):])
}

// compactedRanges returns the revision ranges in which the reference lacks the
// writes that were superseded.
func (r keptMembersHistory) compactedRanges() []*compactedRange {
	var gaps []*compactedRange
	add := func(after, upTo int64) {
		if after < upTo {
			gaps = append(gaps, &compactedRange{
				afterRevision: after, upToRevision: upTo, firstCommonRevisionAfter: math.MaxInt64,
			})
		}
	}
	if r.fromEarlierSnapshot == nil {
		add(0, r.current.compactRevision)
	} else {
		add(0, r.fromEarlierSnapshot.compactRevision)
		add(r.fromEarlierSnapshot.revision, r.current.compactRevision)
	}
	return gaps
}

// A commonWrite, also called an anchor, is a write that both the replaced
// member and the reference applied, with its revision on each. Both apply the
// same raft log, so a write that precedes an anchor on one member also precedes
// it on the other, whatever the offset between their revisions.
type commonWrite struct{ replacedRevision, keptRevision int64 }

// A compactedRange is a range of the reference's revisions that it has
// compacted.
type compactedRange struct {
	afterRevision, upToRevision int64
	// These are the replaced member's revisions of the nearest anchors on either
	// side of the range (see commonWrite).
	lastCommonRevisionBefore, firstCommonRevisionAfter int64
}

func (g *compactedRange) addCommonWrite(a commonWrite) {
	if a.keptRevision <= g.afterRevision {
		g.lastCommonRevisionBefore = max(g.lastCommonRevisionBefore, a.replacedRevision)
	}
	if a.keptRevision >= g.upToRevision {
		g.firstCommonRevisionAfter = min(g.firstCommonRevisionAfter, a.replacedRevision)
	}
}

// mayOverlap reports whether a write that the replaced member applied between
// its revisions first and last could lie in the compacted range g, if the kept
// members applied it too. An anchor (see commonWrite) can be false if a client
// wrote the same value to each side at different times. The write is therefore
// ruled out only if both the anchors and the revision numbers place it outside
// g.
func (g *compactedRange) mayOverlap(first, last int64) bool {
	return last > min(g.lastCommonRevisionBefore, g.afterRevision) &&
		first <= max(g.firstCommonRevisionAfter, g.upToRevision)
}

// A historyComparer holds the temporary state of compare.
type historyComparer struct {
	comparison
	replacedHistory *history
	keptHistory     keptMembersHistory
	compactedRanges []*compactedRange
	// lastCommonWrite is the common write that the replaced member applied last.
	lastCommonWrite commonWrite
}

// compare finds the writes of the replaced member that are not in ref. ref must
// have applied every raft log entry that the replaced member has.
func compare(replaced *history, ref keptMembersHistory) comparison {
	c := historyComparer{replacedHistory: replaced, keptHistory: ref, compactedRanges: ref.compactedRanges()}
	c.lostWrites, c.keysOnlyOnKeptMembers = map[writeFingerprint]lostWrite{}, map[writeFingerprint]bool{}
	c.maxDeletedCreateRevision = math.MaxInt64
	for key, writes := range replaced.keys() {
		c.compareKey(key, writes)
	}

	// Confirm each loss that cannot lie in a range that the reference has
	// compacted. This needs a second pass, because the ranges are located by the
	// common writes of all keys.
	for w, l := range c.lostWrites {
		if !slices.ContainsFunc(c.compactedRanges, func(g *compactedRange) bool {
			return g.mayOverlap(l.firstIndistinguishableRevision, w.revision)
		}) {
			l.isLossConfirmed = true
			c.lostWrites[w] = l
		}
	}
	if replaced.compactRevision > 0 {
		c.findKeysOnlyOnKeptMembers()
	}
	return c.comparison
}

// compareKey records the losses and the common writes among the replaced
// member's writes to one key.
func (c *historyComparer) compareKey(key uint64, ours []writeFingerprint) {
	theirs, retained := c.keptHistory.writesTo(key), c.keptHistory.current.writesTo(key)
	var currentContent uint64 = tombstone
	if len(retained) > 0 {
		currentContent = retained[len(retained)-1].contentHash
	}
	ourCounts, theirCounts := countByContentHash(ours), countByContentHash(theirs)

	// completeAfter is the reference's revision of the earliest common write to
	// this key that the reference still retains. Compaction removes older writes
	// first, so the reference has every write to the key that it applied later.
	var completeAfter int64 = math.MaxInt64
	// firstRevisions holds the first revision of each content since the last
	// common write.
	firstRevisions := map[uint64]int64{}
	for i, match := range alignWrites(ours, theirs) {
		w := ours[i]
		firstRevisions[w.contentHash] = cmp.Or(firstRevisions[w.contentHash], w.revision)
		switch {
		case match != unmatched:
			if w.contentHash == tombstone || ourCounts[w.contentHash] > 1 || theirCounts[w.contentHash] > 1 {
				// Do not use the pair as an anchor. Deletions and repeated values are
				// not unique, so the pair may consist of two different writes.
				continue
			}
			clear(firstRevisions)
			revision := theirs[match].revision
			c.addCommonWrite(commonWrite{replacedRevision: w.revision, keptRevision: revision})
			if len(retained) > 0 && revision >= retained[0].revision {
				completeAfter = min(completeAfter, revision)
			}
		case w.contentHash == currentContent:
			// The write does not count as lost, because the key's current state on
			// the kept members is the one that the write would have produced.
		case i > 0 && w.contentHash == ours[i-1].contentHash:
			// The write does not count as lost, because it only repeats the replaced
			// member's previous write to the key.
		default:
			c.lostWrites[w] = lostWrite{
				kind:                           classifyLoss(w, ours[len(ours)-1], currentContent),
				isLossConfirmed:                completeAfter < w.revision,
				firstIndistinguishableRevision: firstRevisions[w.contentHash],
			}
		}
	}
}

// classifyLoss returns the type of the lost write w. last is the replaced
// member's last write to the key, and currentContent is what the kept members
// have now.
func classifyLoss(w, last writeFingerprint, currentContent uint64) report.LostWriteType {
	switch {
	case w.contentHash == tombstone:
		return report.LossDeletion
	case w.contentHash != last.contentHash:
		return report.LossOverwrittenValue
	case currentContent == tombstone:
		return report.LossExtraKey
	}
	return report.LossDifferentValue
}

func (c *historyComparer) addCommonWrite(a commonWrite) {
	for _, g := range c.compactedRanges {
		g.addCommonWrite(a)
	}
	if a.replacedRevision > c.lastCommonWrite.replacedRevision {
		c.lastCommonWrite = a
	}
	if a.replacedRevision >= c.replacedHistory.compactRevision {
		// This common write is not older than the replaced member's compaction, so
		// any key whose tombstone that member has compacted was created before it.
		c.maxDeletedCreateRevision = min(c.maxDeletedCreateRevision, a.keptRevision-1)
	}
}

// findKeysOnlyOnKeptMembers sets c.keysOnlyOnKeptMembers, and estimates
// c.maxDeletedCreateRevision if no common write has determined it.
func (c *historyComparer) findKeysOnlyOnKeptMembers() {
	if c.maxDeletedCreateRevision == math.MaxInt64 {
		offset := c.lastCommonWrite.keptRevision - c.lastCommonWrite.replacedRevision
		c.maxDeletedCreateRevision = c.replacedHistory.compactRevision + max(offset, 0) - 1
	}
	for key, writes := range c.keptHistory.current.keys() {
		if last := writes[len(writes)-1]; last.contentHash != tombstone && len(c.replacedHistory.writesTo(key)) == 0 {
			c.keysOnlyOnKeptMembers[last] = true
		}
	}
}
