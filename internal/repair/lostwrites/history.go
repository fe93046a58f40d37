package lostwrites

import (
	"hash/maphash"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// tombstone is the contentHash of a write that deletes a key.
const tombstone = 0

// hashSeed is random, so clients cannot choose values whose hashes collide.
var hashSeed = maphash.MakeSeed()

// contentHash returns a hash of a write's value and lease, or [tombstone] for a deletion. It
// ignores the revisions and the version, because a member that skips one write numbers all later
// writes differently.
func contentHash(rec *database.Record) uint64 {
	if rec.IsTombstone {
		return tombstone
	}
	content := [...]uint64{rec.ValueHash, uint64(rec.Lease)}
	return max(maphash.Comparable(hashSeed, content), tombstone+1) // a value never hashes to tombstone
}

// isEarlierState reports whether earlier could be an older snapshot of the same history as later.
// It compares the records up to earlier.Revision that later has not compacted. A snapshot of a
// divergent member fails this test, unless later has compacted all traces of the divergence.
func isEarlierState(earlier, later *database.DB) bool {
	if earlier.Revision > later.Revision {
		return false
	}

	// Compaction removes a key's oldest writes first. So if we cut off a key's history in later at
	// earlier.Revision, the result must be a suffix of its history in earlier.
	for key, writes := range later.Records.ByKey {
		// Compaction deletes records in the background, so skip every record that it is allowed to
		// delete, whether or not it has done so yet. It always keeps the value that the key had at
		// the compaction revision.
		numCompacted := writes.CountUpTo(later.CompactRevision)
		if numCompacted > 0 && !writes[numCompacted-1].IsTombstone {
			numCompacted--
		}

		retained := writes[numCompacted:]
		retained = retained[:retained.CountUpTo(earlier.Revision)]
		own := earlier.Records.History(key)
		if len(own) < len(retained) || !slices.EqualFunc(own[len(own)-len(retained):], retained, isSameWrite) {
			return false
		}
	}

	// Conversely, each key's last write in earlier must be in later, unless the write is old enough
	// to have been compacted.
	for key, writes := range earlier.Records.ByKey {
		last := writes[len(writes)-1]
		isLast := func(w *database.Record) bool { return isSameWrite(w, last) }
		if last.Revision > later.CompactRevision && !slices.ContainsFunc(later.Records.History(key), isLast) {
			return false
		}
	}
	return true
}

// isMerelyOutdated reports whether replaced looks like a correct earlier state of kept, and a compaction
// that it has missed explains all of its losses.
func isMerelyOutdated(replaced, kept *database.DB, losses []lostWrite) bool {
	suggestsDivergence := func(l lostWrite) bool {
		// A compaction can remove a current value of replaced only if it covers a later write to the key.
		isCurrent := l.record == replaced.Records.Latest(l.record.Key)
		isUnexplained := isCurrent && kept.CompactRevision <= replaced.Revision
		// A loss without a revision is a key that replaced should have, but has no record of.
		return l.isLossConfirmed || isUnexplained || l.record.Revision == 0
	}
	hasMissedCompaction := kept.CompactRevision > replaced.CompactRevision
	return hasMissedCompaction && !slices.ContainsFunc(losses, suggestsDivergence) && isEarlierState(replaced, kept)
}

func isSameWrite(a, b *database.Record) bool {
	return a.Revision == b.Revision && contentHash(a) == contentHash(b)
}
