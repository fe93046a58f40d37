package lostwrites

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A lostWrite is a write that the replaced member applied, but that is not in the known history of
// the kept members.
type lostWrite struct {
	// record is the write on the replaced member. For a deletion whose tombstone has been
	// compacted, it is a synthetic tombstone with revision 0.
	record *database.Record
	// kept is the key's current record on the reference, or nil if the key does not exist there.
	// After a restore, it comes from the restored snapshot instead.
	kept *database.Record
	kind report.LostWriteKind
	// isLossConfirmed is false if a compaction on either side has removed the evidence. For
	// example, the kept members may have applied the write and then compacted it. See also
	// [markPossibleExpiries].
	isLossConfirmed bool
	// earliestPossibleLossRevision is the replaced member's revision of the first write with the
	// same content since the key's last [commonWrite]. [alignWrites] cannot tell such writes apart.
	// If the key was deleted at revisions 10 and 20 and only one deletion has a match, the
	// reference may lack either, so this field is 10 even if record is the deletion at 20.
	earliestPossibleLossRevision int64
	// isInKeptVersion is true if a later write to the key has the same content and version on both sides, so
	// that both sides have counted a write in this place.
	isInKeptVersion bool
	// isSuperseded is true if the write is saved, but not reported as a loss. See
	// [historyComparer.markSuperseded].
	isSuperseded bool
}

// A keptMembersHistory holds the writes that the kept members are known to have applied.
type keptMembersHistory struct {
	// reference is the reference member's current database, or the restored file after a restore.
	// It is never nil.
	reference *database.DB
	// earlier is an older snapshot of the same history, or nil. It supplies writes that have since
	// been compacted.
	earlier *database.DB
}

// writesTo returns the known writes to a key, oldest first.
func (r keptMembersHistory) writesTo(key string) database.History {
	current := r.reference.Records.History(key)
	if r.earlier == nil {
		return current
	}
	return slices.Concat(r.earlier.Records.History(key), current[current.CountUpTo(r.earlier.Revision):])
}

// compactedRanges returns the gaps in r: the ranges of the kept members' revisions in which
// compaction has removed superseded writes.
//
// For example, if the reference is compacted at 900, the gap is (0, 900]. An earlier snapshot taken
// at revision 700 and compacted at 400 reduces the gaps to (0, 400] and (700, 900].
func (r keptMembersHistory) compactedRanges() []*compactedRevisionRange {
	var gaps []*compactedRevisionRange
	add := func(after, upTo int64) {
		if after < upTo {
			gaps = append(gaps, &compactedRevisionRange{
				afterRevision: after, upToRevision: upTo, firstCommonRevisionAfter: math.MaxInt64,
			})
		}
	}

	if r.earlier == nil {
		add(0, r.reference.CompactRevision)
	} else {
		add(0, r.earlier.CompactRevision)
		add(r.earlier.Revision, r.reference.CompactRevision)
	}
	return gaps
}

// A commonWrite is a write that both sides applied, with its revision on each side. It is an anchor
// for translating revisions. Both sides apply the same raft log, so a write that precedes a common
// write on one side also precedes it on the other, whatever the offset between their revisions.
type commonWrite struct{ replacedMemberRevision, keptMemberRevision int64 }

// offset returns the number of revisions by which the replaced member was behind at w.
func (w commonWrite) offset() int64 { return w.keptMemberRevision - w.replacedMemberRevision }

// A compactedRevisionRange is a range of revisions that the kept members have
// compacted. If a write of the replaced member may fall in such a range, its
// absence from the kept members does not prove that it is lost.
type compactedRevisionRange struct {
	// The range is (afterRevision, upToRevision], in the kept members' revisions.
	afterRevision, upToRevision int64
	// These fields bracket the same range in the replaced member's revisions. They come from the
	// nearest [commonWrite] at each end, and are 0 and math.MaxInt64 until one is found.
	lastCommonRevisionBefore, firstCommonRevisionAfter int64
}

// updateNearestCommonRevisions uses w to narrow down where gap lies in the replaced member's
// history.
func (gap *compactedRevisionRange) updateNearestCommonRevisions(w commonWrite) {
	if w.keptMemberRevision <= gap.afterRevision {
		gap.lastCommonRevisionBefore = max(gap.lastCommonRevisionBefore, w.replacedMemberRevision)
	}
	if w.keptMemberRevision >= gap.upToRevision {
		gap.firstCommonRevisionAfter = min(gap.firstCommonRevisionAfter, w.replacedMemberRevision)
	}
}

// mayOverlap reports whether a write between the replaced member's revisions first and last,
// inclusive, could have fallen into gap if the kept members applied it too.
//
// The nearest common writes bracket gap, but a common write can be a false match if a client wrote
// the same value to each side at different times. To be safe, mayOverlap widens the bracket to
// include gap's own revision numbers. If gap is (700, 900] and its bracket is (705, 910], it tests
// against (700, 910].
func (gap *compactedRevisionRange) mayOverlap(first, last int64) bool {
	return last > min(gap.lastCommonRevisionBefore, gap.afterRevision) &&
		first <= max(gap.firstCommonRevisionAfter, gap.upToRevision)
}

// A historyComparer holds the state of one call to [compareHistories].
type historyComparer struct {
	lostWrites      []lostWrite
	replacedHistory *database.DB
	keptHistory     keptMembersHistory
	compactedRanges []*compactedRevisionRange
	// possibleRepeats holds the losses that mayRepeatOldValue has found. They are kept apart from
	// lostWrites so that the second pass does not confirm them.
	possibleRepeats []lostWrite
	// commonWrites holds the common writes of all keys, and the writes that created those keys.
	commonWrites []commonWrite
	// lastCommonWrite is the common write with the highest revision on the replaced member so far.
	lastCommonWrite commonWrite
	// creationCutoff is a revision of the kept members. A key that was created after the cutoff is
	// too new for the replaced member to have deleted it and compacted the tombstone. It is
	// math.MaxInt64 until a bound is known.
	creationCutoff int64
}

// compareHistories returns the writes in replaced that are not in ref, sorted by the replaced
// member's revision. ref must reflect every raft log entry that the replaced member has applied.
func compareHistories(replaced *database.DB, ref keptMembersHistory) []lostWrite {
	c := historyComparer{replacedHistory: replaced, keptHistory: ref, compactedRanges: ref.compactedRanges()}
	c.creationCutoff = math.MaxInt64
	for key, writes := range replaced.Records.ByKey {
		c.compareKey(key, writes)
	}

	// Confirm each loss that cannot lie in a range that the kept members have
	// compacted. This needs a second pass, because the ranges are located in the
	// replaced member's history by the common writes of all keys.
	for i, l := range c.lostWrites {
		if !slices.ContainsFunc(c.compactedRanges, func(gap *compactedRevisionRange) bool {
			return gap.mayOverlap(l.earliestPossibleLossRevision, l.record.Revision)
		}) {
			c.lostWrites[i].isLossConfirmed = true
		}
	}

	c.markSuperseded()
	c.lostWrites = append(c.lostWrites, c.possibleRepeats...)
	if replaced.CompactRevision > 0 {
		c.findLostDeletionCandidates()
	}

	slices.SortStableFunc(c.lostWrites, func(a, b lostWrite) int { return a.record.Compare(b.record.Position) })
	return c.lostWrites
}

// compareKey aligns the two sides' writes to one key, and records the lost and the common writes.
func (c *historyComparer) compareKey(key string, replacedMemberWrites database.History) {
	// keptMemberWrites includes the earlier snapshot, while retained is only what the reference
	// still has.
	keptMemberWrites := c.keptHistory.writesTo(key)
	retained := c.keptHistory.reference.Records.History(key)
	current := database.Records(retained).Latest(key)
	var currentContent uint64 = tombstone
	if current != nil {
		currentContent = contentHash(current)
	}
	replacedCounts, keptCounts := countByContentHash(replacedMemberWrites), countByContentHash(keptMemberWrites)

	// Compaction removes a key's oldest writes first. So once we pass a common write that the
	// reference still retains, its history of this key has no more gaps. completeAfter is that
	// write's revision on the reference.
	var completeAfter int64 = math.MaxInt64
	// firstRevisions maps each content hash to the replaced member's first
	// revision with that content since the last [commonWrite] to the key.
	firstRevisions := map[uint64]int64{}
	// The key's losses since that common write start at this index.
	firstLoss := len(c.lostWrites)

	for i, match := range alignWrites(replacedMemberWrites, keptMemberWrites) {
		w := replacedMemberWrites[i]
		content := contentHash(w)
		firstRevisions[content] = cmp.Or(firstRevisions[content], w.Revision)
		switch {
		case match != unmatched && content != currentContent && len(replacedMemberWrites) == 1 &&
			c.mayRepeatOldValue(w, keptMemberWrites[match:]):
			// The match may be a coincidence, and the two sides now disagree about the key. List
			// the write as unconfirmed. Only the key's current state gets this check, not a value
			// that the replaced member has since overwritten.
			kind := classifyLoss(w, w, currentContent)
			c.possibleRepeats = append(c.possibleRepeats, lostWrite{record: w, kept: current, kind: kind})

		case match != unmatched:
			if w.IsTombstone || replacedCounts[content] > 1 || keptCounts[content] > 1 {
				// w has a match, so it is not lost. But a deletion or a repeated value may have
				// matched a different write with the same content, so it is not a reliable anchor.
				continue
			}

			// After a long run of lost writes, clear would sweep a large table for every common write.
			firstRevisions = map[uint64]int64{}
			revision := keptMemberWrites[match].Revision
			c.addCommonWrite(commonWrite{replacedMemberRevision: w.Revision, keptMemberRevision: revision})
			if len(retained) > 0 && revision >= retained[0].Revision {
				completeAfter = min(completeAfter, revision)
			}
			if kept := keptMemberWrites[match]; kept.Version == w.Version {
				c.commonWrites = append(c.commonWrites, commonWrite{w.CreateRevision, kept.CreateRevision})
				markInKeptVersion(c.lostWrites[firstLoss:], w, keptMemberWrites[:match+1])
			}
			firstLoss = len(c.lostWrites)

		case content == currentContent:
			// The reference ended up with this content anyway, for example because the client
			// retried its write there. Nothing is lost.

		case i > 0 && content == contentHash(replacedMemberWrites[i-1]):
			// The write changed nothing, and the previous write has already been dealt with.

		default:
			// The test of completeAfter mixes the two sides' revisions, but can't confirm a loss
			// wrongly: if completeAfter is set at all, w follows that common write. At worst, an
			// offset leaves the loss for the second pass to confirm.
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

// mayRepeatOldValue reports whether w may be a later write than its match, kept[0]. kept holds the
// reference's writes to the key from the match onward.
//
// Suppose that both sides write a=1 and a=2, and only the replaced member writes a=1 again. Once
// that member compacts, its one remaining record matches the first a=1, which hides the loss. Two
// signs suggest such a repeat: the reference had already overwritten the value by w's revision, or
// w has a higher version than its match.
func (c *historyComparer) mayRepeatOldValue(w *database.Record, kept database.History) bool {
	// This is only a heuristic, because it compares revisions from different sides. If the replaced
	// member's revisions are ahead, it can add an unconfirmed loss. If they are behind, it can miss
	// a repeat.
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

// addCommonWrite records w as an anchor between the two sides' revisions. It narrows down where the
// compacted ranges lie, and which keys are old enough to have a compacted tombstone.
func (c *historyComparer) addCommonWrite(w commonWrite) {
	c.commonWrites = append(c.commonWrites, w)
	for _, gap := range c.compactedRanges {
		gap.updateNearestCommonRevisions(w)
	}
	if w.replacedMemberRevision > c.lastCommonWrite.replacedMemberRevision {
		c.lastCommonWrite = w
	}
	if w.replacedMemberRevision >= c.replacedHistory.CompactRevision {
		// The tombstones that the replaced member has compacted are no newer than this write. Their
		// keys were therefore created before this write, on the kept members too.
		c.creationCutoff = min(c.creationCutoff, w.keptMemberRevision-1)
	}
}

// findLostDeletionCandidates looks for lost deletions whose tombstones the replaced member has
// compacted. The only trace of such a deletion is an old key that exists on the reference, but has
// no record on the replaced member. These losses are never confirmed, because a member that missed
// the key's creation looks the same.
func (c *historyComparer) findLostDeletionCandidates() {
	if c.creationCutoff == math.MaxInt64 {
		// There is no common write at or after the compaction revision, so translate that revision
		// with the offset at the last common write. Ignoring a negative offset errs toward listing
		// more keys. Subtract 1 because a key is created before the revision that deletes it.
		c.creationCutoff = c.replacedHistory.CompactRevision + max(c.lastCommonWrite.offset(), 0) - 1
	}

	for _, kept := range c.keptHistory.reference.Records.Live() {
		hasRecord := len(c.replacedHistory.Records.History(kept.Key)) > 0
		if !hasRecord && kept.CreateRevision <= c.creationCutoff {
			deletion := &database.Record{Key: kept.Key, Position: database.Position{IsTombstone: true}}
			c.lostWrites = append(c.lostWrites, lostWrite{record: deletion, kept: kept, kind: report.LossDeletion})
		}
	}
}

// markPossibleExpiries marks the deletions of leased keys as unconfirmed. If the replaced member has
// missed the write that gave a key a new lease, it alone deletes the key when the old lease expires,
// and no client has lost a write. But a client that releases a lock leaves the same tombstone, so
// the deletions stay listed.
func markPossibleExpiries(losses []lostWrite, replaced *database.DB) {
	for i, l := range losses {
		writes := replaced.Records.History(l.record.Key)
		numBefore := writes.CountUpTo(l.record.Revision - 1)
		if l.record.IsTombstone && numBefore > 0 && writes[numBefore-1].Lease != 0 {
			losses[i].kind, losses[i].isLossConfirmed = report.LossPossibleExpiry, false
		}
	}
}

// markPossibleDamage marks a write as unconfirmed if the kept members have a write to the same key with
// the same revision and version, because that is how a damaged value looks. If any other loss is
// confirmed, the member has applied writes differently, and the numbers may match by coincidence.
func markPossibleDamage(losses []lostWrite, replaced *database.DB, kept keptMembersHistory) {
	hasTwin := findTwinnedWrites(replaced, kept)
	if slices.ContainsFunc(losses, func(l lostWrite) bool { return l.isLossConfirmed && !hasTwin[l.record] }) {
		return
	}
	for i, l := range losses {
		if hasTwin[l.record] {
			losses[i].kind, losses[i].isLossConfirmed = report.LossPossibleDamage, false
		}
	}
}

// findTwinnedWrites returns the values in replaced that have a twin: a write of the kept members with
// the same key, position and version, but with content that the key never had in replaced.
func findTwinnedWrites(replaced *database.DB, kept keptMembersHistory) map[*database.Record]bool {
	comparePosition := func(w *database.Record, p database.Position) int { return w.Compare(p) }
	twinned := map[*database.Record]bool{}
	for key, writes := range replaced.Records.ByKey {
		counts := countByContentHash(writes)
		for _, twin := range kept.writesTo(key) {
			// If the replaced member has the kept members' write too, a lost write is an additional one.
			if twin.IsTombstone || counts[contentHash(twin)] > 0 {
				continue
			}
			i, found := slices.BinarySearchFunc(writes, twin.Position, comparePosition)
			if found && !writes[i].IsTombstone && writes[i].Version == twin.Version {
				twinned[writes[i]] = true
			}
		}
	}
	return twinned
}

// countMissingKeys returns the number of keys that the replaced member lacks because of an
// unconfirmed deletion.
func countMissingKeys(losses []lostWrite, replaced *database.DB) (n int64) {
	for _, l := range losses {
		writes := replaced.Records.History(l.record.Key)
		isLastWrite := writes.CountUpTo(l.record.Revision) == len(writes)
		if l.record.IsTombstone && !l.isLossConfirmed && isLastWrite {
			n++
		}
	}
	return n
}
