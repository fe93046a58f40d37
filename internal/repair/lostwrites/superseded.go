package lostwrites

import (
	"cmp"
	"math"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// markSuperseded marks the unconfirmed losses that both sides have overwritten, and that the kept members have
// evidently applied and then compacted. A member that is behind rejects a compaction at the others' revision,
// and so keeps an old value of every key that was updated. See "Superseded values" in docs/design/repair.md.
func (c *historyComparer) markSuperseded() {
	identicalBefore, noExtraWriteBefore := c.findFirstDifference(), c.findLastRevisionBeforeExtraWrite()
	var kept database.History
	for i, l := range c.lostWrites { // the losses of a key are still adjacent
		if i == 0 || l.record.Key != c.lostWrites[i-1].record.Key {
			kept = c.keptHistory.writesTo(l.record.Key)
		}
		next := kept.CountUpTo(l.record.Revision)
		predatesDivergence := next < len(kept) && kept[next].Revision < identicalBefore
		isAccountedFor := l.isInKeptVersion && l.record.Revision < noExtraWriteBefore
		c.lostWrites[i].isSuperseded = !l.isLossConfirmed && (predatesDivergence || isAccountedFor)
	}
}

// markInKeptVersion takes the losses of a key since its previous common write, and marks the losses that the
// kept members' version of the key includes. The common write w is the last element of kept, and has the same
// version on both sides.
func markInKeptVersion(losses []lostWrite, w *database.Record, kept database.History) {
	// If the kept members still have another write with the version of a loss, that write took its place.
	var lastKnownVersion int64
	if len(kept) > 1 {
		lastKnownVersion = kept[len(kept)-2].Version
	}
	for i, l := range losses {
		// A deletion resets the version, so w says nothing about the writes before its key was created.
		losses[i].isInKeptVersion = l.record.CreateRevision == w.CreateRevision && l.record.Version > lastKnownVersion
	}
}

// findFirstDifference returns the lowest revision at which the kept members have a record that the replaced
// member does not have in identical form, or math.MaxInt64.
func (c *historyComparer) findFirstDifference() int64 {
	var first int64 = math.MaxInt64
	for _, db := range []*database.DB{c.keptHistory.reference, cmp.Or(c.keptHistory.earlier, &database.DB{})} {
		for _, w := range db.Records {
			writes := c.replacedHistory.Records.History(w.Key)
			if n := writes.CountUpTo(w.Revision); n == 0 || *writes[n-1] != *w {
				first = min(first, w.Revision)
			}
		}
	}
	return first
}

// findLastRevisionBeforeExtraWrite returns the replaced member's revision of the last common write before that
// member first gained on the kept members' revision, or math.MaxInt64. Only a lost write can cause such a gain.
func (c *historyComparer) findLastRevisionBeforeExtraWrite() int64 {
	slices.SortFunc(c.commonWrites, func(a, b commonWrite) int {
		return cmp.Compare(a.replacedMemberRevision, b.replacedMemberRevision)
	})
	var previous commonWrite
	for _, w := range c.commonWrites {
		if w.offset() < previous.offset() {
			return previous.replacedMemberRevision
		}
		previous = w
	}
	return math.MaxInt64
}
