package lostkeys

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A lostWrite describes a write that is in the replaced member's database, but
// not in the known history of the members whose data is kept.
type lostWrite struct {
	// record is a tombstone without a revision if the replaced member has compacted it.
	record *database.Record
	// kept is nil if the kept member does not have the key.
	kept *database.Record
	kind report.LostWriteKind
	// isLossConfirmed is false if the kept members may have applied the write and
	// then compacted it.
	isLossConfirmed bool
	// earliestPossibleLossRevision is the replaced member's revision of the
	// earliest write that [alignWrites] cannot tell from this one, because it has
	// the same content and no [commonWrite] to the key lies between them. The
	// kept members may lack that write instead.
	earliestPossibleLossRevision int64
}

// A keptMembersHistory holds the writes that the members whose data the repair
// keeps are known to have applied.
type keptMembersHistory struct {
	// fromDownloadedSnapshot is the history read from a snapshot that this run has
	// downloaded from one of the kept members.
	fromDownloadedSnapshot *database.DB
	// fromPreCompactionSnapshot is an earlier state of the same history, or nil. It
	// supplies writes that have since been compacted.
	fromPreCompactionSnapshot *database.DB
}

// writesTo returns the known writes to a key, oldest first.
func (r keptMembersHistory) writesTo(key string) database.History {
	current := r.fromDownloadedSnapshot.Records.History(key)
	if r.fromPreCompactionSnapshot == nil {
		return current
	}
	return slices.Concat(r.fromPreCompactionSnapshot.Records.History(key),
		current[current.CountUpTo(r.fromPreCompactionSnapshot.Revision):])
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
		add(0, r.fromDownloadedSnapshot.CompactRevision)
	} else {
		add(0, r.fromPreCompactionSnapshot.CompactRevision)
		add(r.fromPreCompactionSnapshot.Revision, r.fromDownloadedSnapshot.CompactRevision)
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
	lostWrites      []lostWrite
	replacedHistory *database.DB
	keptHistory     keptMembersHistory
	compactedRanges []*compactedRevisionRange
	// possibleRepeats holds the losses that mayRepeatOldValue has found. They are
	// never confirmed.
	possibleRepeats []lostWrite
	// lastCommonWrite is the latest write, by the replaced member's revision, that
	// both the replaced member and the kept members are known to have applied.
	lastCommonWrite commonWrite
	// lostDeletionCreateRevisionCutoff is the highest create revision, on the kept
	// members, of a key whose tombstone the replaced member may have compacted.
	lostDeletionCreateRevisionCutoff int64
}

// compareHistories finds the writes of the replaced member that are not in ref, the
// history of the members whose data is kept. ref must reflect every raft log
// entry that the replaced member has applied. The result is in the order of writing.
func compareHistories(replaced *database.DB, ref keptMembersHistory) []lostWrite {
	c := historyComparer{replacedHistory: replaced, keptHistory: ref, compactedRanges: ref.compactedRanges()}
	c.lostDeletionCreateRevisionCutoff = math.MaxInt64
	for key, writes := range replaced.Records.ByKey {
		c.compareKey(key, writes)
	}

	// Confirm each loss that cannot lie in a range that the kept members have
	// compacted. This needs a second pass, because the ranges are located in the
	// replaced member's history by the common writes of all keys.
	for i, l := range c.lostWrites {
		if !slices.ContainsFunc(c.compactedRanges, func(g *compactedRevisionRange) bool {
			return g.mayOverlap(l.earliestPossibleLossRevision, l.record.Revision)
		}) {
			c.lostWrites[i].isLossConfirmed = true
		}
	}
	c.lostWrites = append(c.lostWrites, c.possibleRepeats...)
	if replaced.CompactRevision > 0 {
		c.findLostDeletionCandidates()
	}
	slices.SortStableFunc(c.lostWrites, func(a, b lostWrite) int { return a.record.Compare(b.record.Position) })
	return c.lostWrites
}

// compareKey compares the replaced member's writes to a key with the kept
// members' writes to it. It records the writes that are lost, and those
// that both sides applied (see [commonWrite]).
func (c *historyComparer) compareKey(key string, replacedMemberWrites database.History) {
	keptMemberWrites := c.keptHistory.writesTo(key)
	retained := c.keptHistory.fromDownloadedSnapshot.Records.History(key)
	current := database.Records(retained).Latest(key)
	var currentContent uint64 = tombstone
	if current != nil {
		currentContent = contentHash(current)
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
		content := contentHash(w)
		firstRevisions[content] = cmp.Or(firstRevisions[content], w.Revision)
		switch {
		case match != unmatched && content != currentContent && len(replacedMemberWrites) == 1 &&
			c.mayRepeatOldValue(w, keptMemberWrites[match:]):
			kind := classifyLoss(w, w, currentContent)
			c.possibleRepeats = append(c.possibleRepeats, lostWrite{record: w, kept: current, kind: kind})

		case match != unmatched:
			if w.IsTombstone || replacedCounts[content] > 1 || keptCounts[content] > 1 {
				// The replaced member's write w has a counterpart on the kept members, so
				// it is not lost. However, deletions and repeated values are not unique, so
				// the two may be different writes with equal content. Do not use them to
				// relate the revisions of the two sides.
				continue
			}
			clear(firstRevisions)
			revision := keptMemberWrites[match].Revision
			c.addCommonWrite(commonWrite{replacedMemberRevision: w.Revision, keptMemberRevision: revision})
			if len(retained) > 0 && revision >= retained[0].Revision {
				completeAfter = min(completeAfter, revision)
			}

		case content == currentContent:
			// The write does not count as lost, because the key's current state on the
			// kept members is the one that the write would have produced.

		case i > 0 && content == contentHash(replacedMemberWrites[i-1]):
			// The write does not count as lost, because it only repeats the replaced
			// member's previous write to the key.

		default:
			lastOnReplaced := replacedMemberWrites[len(replacedMemberWrites)-1]
			c.lostWrites = append(c.lostWrites, lostWrite{
				record:                       w,
				kept:                         current,
				kind:                         classifyLoss(w, lastOnReplaced, currentContent),
				isLossConfirmed:              completeAfter < w.Revision,
				earliestPossibleLossRevision: firstRevisions[content],
			})
		}
	}
}

// mayRepeatOldValue reports whether w may be a later write than kept[0], although
// they have the same content. That happens if only the replaced member changed a key
// back to an earlier value, and then compacted the writes that would show it.
func (c *historyComparer) mayRepeatOldValue(w *database.Record, kept database.History) bool {
	wasOverwritten := len(kept) > 1 && kept[1].Revision <= w.Revision
	return w.Revision <= c.replacedHistory.CompactRevision && (wasOverwritten || w.Version > kept[0].Version)
}

// classifyLoss returns the type of a lost write. lastOnReplaced is the replaced
// member's last write to the key. keptContentHash is the content hash of the
// key's current value on the kept members, or [tombstone] if they do not have
// the key.
func classifyLoss(lost, lastOnReplaced *database.Record, keptContentHash uint64) report.LostWriteKind {
	switch {
	case lost.IsTombstone:
		return report.LossDeletion
	case contentHash(lost) != contentHash(lastOnReplaced):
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
	if a.replacedMemberRevision >= c.replacedHistory.CompactRevision {
		// Both sides applied write a, and the replaced member did so at or after its
		// compaction revision. Any key whose tombstone that member has compacted was
		// therefore created before write a, on the kept members too.
		c.lostDeletionCreateRevisionCutoff = min(c.lostDeletionCreateRevisionCutoff, a.keptMemberRevision-1)
	}
}

// findLostDeletionCandidates adds an unconfirmed loss for the keys that
// exist on the kept members, but of which the replaced member has no record.
// That member may have deleted such a key and compacted the tombstone, provided
// that the key's create revision is at most c.lostDeletionCreateRevisionCutoff.
// If no write that both sides applied has established that limit, it is
// estimated here from the replaced member's compaction revision.
func (c *historyComparer) findLostDeletionCandidates() {
	if c.lostDeletionCreateRevisionCutoff == math.MaxInt64 {
		offset := c.lastCommonWrite.keptMemberRevision - c.lastCommonWrite.replacedMemberRevision
		c.lostDeletionCreateRevisionCutoff = c.replacedHistory.CompactRevision + max(offset, 0) - 1
	}
	for _, kept := range c.keptHistory.fromDownloadedSnapshot.Records.Live() {
		hasRecord := len(c.replacedHistory.Records.History(kept.Key)) > 0
		if !hasRecord && kept.CreateRevision <= c.lostDeletionCreateRevisionCutoff {
			deletion := &database.Record{Key: kept.Key, Position: database.Position{IsTombstone: true}}
			c.lostWrites = append(c.lostWrites, lostWrite{record: deletion, kept: kept, kind: report.LossDeletion})
		}
	}
}
