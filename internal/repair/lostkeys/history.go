package lostkeys

import (
	"hash/maphash"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// tombstone is the contentHash of a write that deletes a key.
const tombstone = 0

// hashSeed is random, so clients cannot choose values whose hashes collide.
var hashSeed = maphash.MakeSeed()

// contentHash returns a hash of the value and the lease of a write, or [tombstone].
// It does not depend on revisions or on the version, because one skipped write
// changes those for all later writes.
func contentHash(rec *database.Record) uint64 {
	if rec.IsTombstone {
		return tombstone
	}
	content := [...]uint64{rec.ValueHash, uint64(rec.Lease)}
	return max(maphash.Comparable(hashSeed, content), tombstone+1)
}

// isEarlierState reports whether earlier agrees with everything that later retains
// of the revisions up to earlier.Revision. That is the case for an earlier snapshot
// of any member with the same history, but not for one of a divergent member,
// unless later has compacted all traces of the divergence.
func isEarlierState(earlier, later *database.DB) bool {
	if earlier.Revision > later.Revision {
		return false
	}
	for key, writes := range later.Records.ByKey {
		// Members remove compacted records in the background, so ignore those
		// that one of them may have removed before the other.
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
	for key, writes := range earlier.Records.ByKey {
		// The last write that earlier has for each key must also be in later, unless
		// it is old enough for later to have compacted it.
		last := writes[len(writes)-1]
		isLast := func(w *database.Record) bool { return isSameWrite(w, last) }
		if last.Revision > later.CompactRevision && !slices.ContainsFunc(later.Records.History(key), isLast) {
			return false
		}
	}
	return true
}

func isSameWrite(a, b *database.Record) bool {
	return a.Revision == b.Revision && contentHash(a) == contentHash(b)
}
