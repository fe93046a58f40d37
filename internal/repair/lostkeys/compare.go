package lostkeys

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// A lostWrite describes a write that is in the replaced member's database, but
// not in the known history of the members whose data is kept.
type lostWrite struct {
	kind report.LostWriteType
	// isLossConfirmed is false if the kept members may have applied the write and
	// then compacted it.
	isLossConfirmed bool
	// earliestPossibleLossRevision is the replaced member's revision of the
	// earliest write that [alignWrites] cannot tell from this one, because it has
	// the same content and no [commonWrite] to the key lies between them. The
	// kept members may lack that write instead.
	earliestPossibleLossRevision int64
}

// A comparison is the result of [compare]: the writes that are, or may be, lost
// when the replaced member's data is discarded.
type comparison struct {
	// lostWrites holds the lost writes of the replaced member.
	lostWrites map[writeFingerprint]lostWrite

	// lostDeletionCandidates holds the candidates for lost deletions: the kept
	// members' latest write to each existing key of which the replaced member has
	// no record. It is filled only if the replaced member has compacted its
	// history. That member may have deleted such a key and then compacted the
	// tombstone, but only if the key's create revision on the kept members is at
	// most lostDeletionCreateRevisionCutoff.
	lostDeletionCandidates           map[writeFingerprint]bool
	lostDeletionCreateRevisionCutoff int64
}

// A keptMembersHistory holds the writes that the members whose data the repair
// keeps are known to have applied.
type keptMembersHistory struct {
	// fromDownloadedSnapshot is the history read from a snapshot that this run has
	// downloaded from one of the kept members.
	fromDownloadedSnapshot *history
	// fromPreCompactionSnapshot is an earlier state of the same history, or nil. It
	// supplies writes that have since been compacted.
	fromPreCompactionSnapshot *history
}

// writesTo returns the known writes to a key, oldest first.
func (r keptMembersHistory) writesTo(key uint64) []writeFingerprint {
	current := r.fromDownloadedSnapshot.writesTo(key)
	if r.fromPreCompactionSnapshot == nil {
		return current
	}
	return slices.Concat(r.fromPreCompactionSnapshot.writesTo(key),
		current[countWritesUpTo(current, r.fromPreCompactionSnapshot.revision):])
}

// compactedRanges returns the ranges of the kept members' revisions for which r
// is incomplete, because a compaction has removed the superseded writes and no
// earlier snapshot supplies them.
func (r keptMembersHistory) compactedRanges() []*compactedRevisionRange {
	var gaps []*compactedRevisionRange
	add := func(after, upTo int64) {
		if after < upTo {
			gaps = append(gaps, &compactedRevisionRange{
				afterRevision: after, upToRevision: upTo, firstCommonRevisionAfter: math.MaxInt64,
			})
		}
	}
	if r.fromPreCompactionSnapshot == nil {
		add(0, r.fromDownloadedSnapshot.compactRevision)
	} else {
		add(0, r.fromPreCompactionSnapshot.compactRevision)
		add(r.fromPreCompactionSnapshot.revision, r.fromDownloadedSnapshot.compactRevision)
	}
	return gaps
}

// A commonWrite is a write that both the replaced member and the kept members
// applied, with its revision on each side. It serves to relate their revisions:
// both sides apply the same raft log, so a write that precedes a common write
// on one side also precedes it on the other, whatever the offset between their
// revisions.
type commonWrite struct{ replacedMemberRevision, keptMemberRevision int64 }

// A compactedRevisionRange is a range of revisions that the kept members have
// compacted. If a write of the replaced member may fall in such a range, its
// absence from the kept members does not prove that it is lost.
type compactedRevisionRange struct {
	// The range is (afterRevision, upToRevision], in the kept members' revisions.
	afterRevision, upToRevision int64
	// These fields locate the compacted range in the replaced member's history,
	// using writes that both it and the kept members applied. They are the
	// replaced member's revisions of the nearest such write before and after the
	// compacted range, or 0 and math.MaxInt64 respectively if there is none.
	lastCommonRevisionBefore, firstCommonRevisionAfter int64
}

// updateNearestCommonRevisions uses w, which both the replaced member and the
// kept members applied, to narrow down where g lies in the replaced member's
// history.
func (g *compactedRevisionRange) updateNearestCommonRevisions(w commonWrite) {
	if w.keptMemberRevision <= g.afterRevision {
		g.lastCommonRevisionBefore = max(g.lastCommonRevisionBefore, w.replacedMemberRevision)
	}
	if w.keptMemberRevision >= g.upToRevision {
		g.firstCommonRevisionAfter = min(g.firstCommonRevisionAfter, w.replacedMemberRevision)
	}
}

// mayOverlap reports whether a write that the replaced member applied between
// its revisions first and last could lie in the compacted range g, if the kept
// members applied it too. Writes that both sides applied (see [commonWrite])
// have the same order on each side, so the nearest ones before and after g show
// where g lies in the replaced member's history. However, such a write can be a
// false match if a client wrote the same value to each side at different times.
// The write in question is therefore ruled out only if it lies both outside
// these two neighbors and outside g's own revision numbers.
func (g *compactedRevisionRange) mayOverlap(first, last int64) bool {
	return last > min(g.lastCommonRevisionBefore, g.afterRevision) &&
		first <= max(g.firstCommonRevisionAfter, g.upToRevision)
}

// A historyComparer holds the temporary state of compare.
type historyComparer struct {
	comparison
	replacedHistory *history
	keptHistory     keptMembersHistory
	compactedRanges []*compactedRevisionRange
	// lastCommonWrite is the latest write, by the replaced member's revision, that
	// both the replaced member and the kept members are known to have applied.
	lastCommonWrite commonWrite
}

// compareHistories finds the writes of the replaced member that are not in ref, the
// history of the members whose data is kept. ref must reflect every raft log
// entry that the replaced member has applied.
func compareHistories(replaced *history, ref keptMembersHistory) comparison {
	c := historyComparer{replacedHistory: replaced, keptHistory: ref, compactedRanges: ref.compactedRanges()}
	c.lostWrites, c.lostDeletionCandidates = map[writeFingerprint]lostWrite{}, map[writeFingerprint]bool{}
	c.lostDeletionCreateRevisionCutoff = math.MaxInt64
	for key, writes := range replaced.allWritesByKeyHash() {
		c.compareKey(key, writes)
	}

	// Confirm each loss that cannot lie in a range that the kept members have
	// compacted. This needs a second pass, because the ranges are located in the
	// replaced member's history by the common writes of all keys.
	for w, l := range c.lostWrites {
		if !slices.ContainsFunc(c.compactedRanges, func(g *compactedRevisionRange) bool {
			return g.mayOverlap(l.earliestPossibleLossRevision, w.revision)
		}) {
			l.isLossConfirmed = true
			c.lostWrites[w] = l
		}
	}
	if replaced.compactRevision > 0 {
		c.findLostDeletionCandidates()
	}
	return c.comparison
}

// compareKey compares the replaced member's writes to the key with the given
// hash with the kept members' writes to it. It records the writes that are
// lost, and those that both sides applied (see [commonWrite]).
func (c *historyComparer) compareKey(keyHash uint64, replacedMemberWrites []writeFingerprint) {
	keptMemberWrites := c.keptHistory.writesTo(keyHash)
	retained := c.keptHistory.fromDownloadedSnapshot.writesTo(keyHash)
	var currentContent uint64 = tombstone
	if len(retained) > 0 {
		currentContent = retained[len(retained)-1].contentHash
	}
	replacedCounts, keptCounts := countByContentHash(replacedMemberWrites), countByContentHash(keptMemberWrites)

	// completeAfter is the kept members' revision of the earliest write to this
	// key that both sides applied and that the kept members still retain.
	// Compaction removes older writes first, so the kept members have every write
	// to the key that they applied later.
	var completeAfter int64 = math.MaxInt64
	// firstRevisions maps each content hash to the replaced member's first
	// revision with that content since the last [commonWrite] to the key.
	firstRevisions := map[uint64]int64{}
	for i, match := range alignWrites(replacedMemberWrites, keptMemberWrites) {
		w := replacedMemberWrites[i]
		firstRevisions[w.contentHash] = cmp.Or(firstRevisions[w.contentHash], w.revision)
		switch {
		case match != unmatched:
			if w.contentHash == tombstone || replacedCounts[w.contentHash] > 1 || keptCounts[w.contentHash] > 1 {
				// The replaced member's write w has a counterpart on the kept members, so
				// it is not lost. However, deletions and repeated values are not unique, so
				// the two may be different writes with equal content. Do not use them to
				// relate the revisions of the two sides.
				continue
			}
			clear(firstRevisions)
			revision := keptMemberWrites[match].revision
			c.addCommonWrite(commonWrite{replacedMemberRevision: w.revision, keptMemberRevision: revision})
			if len(retained) > 0 && revision >= retained[0].revision {
				completeAfter = min(completeAfter, revision)
			}

		case w.contentHash == currentContent:
			// The write does not count as lost, because the key's current state on the
			// kept members is the one that the write would have produced.

		case i > 0 && w.contentHash == replacedMemberWrites[i-1].contentHash:
			// The write does not count as lost, because it only repeats the replaced
			// member's previous write to the key.

		default:
			lastOnReplaced := replacedMemberWrites[len(replacedMemberWrites)-1]
			c.lostWrites[w] = lostWrite{
				kind:                         classifyLoss(w, lastOnReplaced, currentContent),
				isLossConfirmed:              completeAfter < w.revision,
				earliestPossibleLossRevision: firstRevisions[w.contentHash],
			}
		}
	}
}

// classifyLoss returns the type of a lost write. lastOnReplaced is the replaced
// member's last write to the key. keptContentHash is the content hash of the
// key's current value on the kept members, or [tombstone] if they do not have
// the key.
func classifyLoss(lost, lastOnReplaced writeFingerprint, keptContentHash uint64) report.LostWriteType {
	switch {
	case lost.contentHash == tombstone:
		return report.LossDeletion
	case lost.contentHash != lastOnReplaced.contentHash:
		return report.LossOverwrittenValue
	case keptContentHash == tombstone:
		return report.LossExtraKey
	}
	return report.LossDifferentValue
}

func (c *historyComparer) addCommonWrite(a commonWrite) {
	for _, g := range c.compactedRanges {
		g.updateNearestCommonRevisions(a)
	}
	if a.replacedMemberRevision > c.lastCommonWrite.replacedMemberRevision {
		c.lastCommonWrite = a
	}
	if a.replacedMemberRevision >= c.replacedHistory.compactRevision {
		// Both sides applied write a, and the replaced member did so at or after its
		// compaction revision. Any key whose tombstone that member has compacted was
		// therefore created before write a, on the kept members too.
		c.lostDeletionCreateRevisionCutoff = min(c.lostDeletionCreateRevisionCutoff, a.keptMemberRevision-1)
	}
}

// findLostDeletionCandidates sets c.lostDeletionCandidates to the keys that
// exist on the kept members, but of which the replaced member has no record.
// That member may have deleted such a key and compacted the tombstone, provided
// that the key's create revision is at most c.lostDeletionCreateRevisionCutoff.
// If no write that both sides applied has established that limit, it is
// estimated here from the replaced member's compaction revision.
func (c *historyComparer) findLostDeletionCandidates() {
	if c.lostDeletionCreateRevisionCutoff == math.MaxInt64 {
		offset := c.lastCommonWrite.keptMemberRevision - c.lastCommonWrite.replacedMemberRevision
		c.lostDeletionCreateRevisionCutoff = c.replacedHistory.compactRevision + max(offset, 0) - 1
	}
	for key, writes := range c.keptHistory.fromDownloadedSnapshot.allWritesByKeyHash() {
		if last := writes[len(writes)-1]; last.contentHash != tombstone && len(c.replacedHistory.writesTo(key)) == 0 {
			c.lostDeletionCandidates[last] = true
		}
	}
}
