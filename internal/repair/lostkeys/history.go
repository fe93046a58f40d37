package lostkeys

import (
	"cmp"
	"hash/maphash"
	"iter"
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// A writeFingerprint represents one database record, a put or a deletion, by
// its hashes and its revision, so that whole databases can be compared in
// memory. It takes 24 bytes, whatever the size of the key and the value.
type writeFingerprint struct {
	// keyHash is a hash of the key.
	keyHash uint64
	// contentHash is a hash of the key, the value and the lease, or [tombstone]
	// for a deletion. It does not depend on revisions or on the version, because
	// one skipped write changes those for all later writes.
	contentHash uint64
	revision    int64
}

// tombstone is the contentHash of a write that deletes a key.
const tombstone = 0

// hashSeed is random, so clients cannot choose values whose hashes collide.
var hashSeed = maphash.MakeSeed()

func newWriteFingerprint(rec *database.Record) writeFingerprint {
	w := writeFingerprint{keyHash: maphash.String(hashSeed, rec.Key), revision: rec.Revision}
	if !rec.IsTombstone {
		content := [...]uint64{w.keyHash, rec.ValueHash, uint64(rec.Lease)}
		w.contentHash = max(maphash.Comparable(hashSeed, content), tombstone+1)
	}
	return w
}

// A history holds the hashes of the writes that one etcd database retains,
// indexed by key.
type history struct {
	// writes is sorted by key hash, and the writes to one key are in their original order.
	writes []writeFingerprint
	// revision is the database's latest revision. Up to compactRevision, it
	// retains only the last value of each key, and no deletions.
	revision, compactRevision int64
}

func newHistory(db *database.DB) *history {
	h := &history{revision: db.Revision, compactRevision: db.CompactRevision}
	h.writes = make([]writeFingerprint, len(db.Records))
	for i, rec := range db.Records {
		h.writes[i] = newWriteFingerprint(rec)
	}
	slices.SortStableFunc(h.writes, func(a, b writeFingerprint) int { return cmp.Compare(a.keyHash, b.keyHash) })
	return h
}

// writesTo returns the writes to the key with the given hash, oldest first. The
// caller must not modify them.
func (h *history) writesTo(key uint64) []writeFingerprint {
	start, _ := slices.BinarySearchFunc(h.writes, key, func(w writeFingerprint, key uint64) int {
		return cmp.Compare(w.keyHash, key)
	})
	end := start
	for end < len(h.writes) && h.writes[end].keyHash == key {
		end++
	}
	return h.writes[start:end:end]
}

// allWritesByKeyHash yields the hash of each key that has a write, together
// with its writes.
func (h *history) allWritesByKeyHash() iter.Seq2[uint64, []writeFingerprint] {
	return func(yield func(uint64, []writeFingerprint) bool) {
		for rest := h.writes; len(rest) > 0; {
			n := 1
			for n < len(rest) && rest[n].keyHash == rest[0].keyHash {
				n++
			}
			if !yield(rest[0].keyHash, rest[:n:n]) {
				return
			}
			rest = rest[n:]
		}
	}
}

// isEarlierStateOf reports whether h agrees with everything that later retains
// of the revisions up to h.revision. That is the case for an earlier snapshot
// of any member with the same history, but not for one of a divergent member,
// unless later has compacted all traces of the divergence.
func (h *history) isEarlierStateOf(later *history) bool {
	if h.revision > later.revision {
		return false
	}
	for key, writes := range later.allWritesByKeyHash() {
		// Members remove compacted records in the background, so ignore those
		// that one of them may have removed before the other.
		numCompacted := countWritesUpTo(writes, later.compactRevision)
		if numCompacted > 0 && writes[numCompacted-1].contentHash != tombstone {
			numCompacted--
		}
		retained := writes[numCompacted:]
		retained = retained[:countWritesUpTo(retained, h.revision)]
		own := h.writesTo(key)
		if len(own) < len(retained) || !slices.Equal(own[len(own)-len(retained):], retained) {
			return false
		}
	}
	for key, writes := range h.allWritesByKeyHash() {
		// The last write that h has for each key must also be in later, unless it
		// is old enough for later to have compacted it.
		last := writes[len(writes)-1]
		if last.revision > later.compactRevision && !slices.Contains(later.writesTo(key), last) {
			return false
		}
	}
	return true
}

// countWritesUpTo returns how many of one key's writes were made at or before
// revision.
func countWritesUpTo(writes []writeFingerprint, revision int64) int {
	n, _ := slices.BinarySearchFunc(writes, revision, func(w writeFingerprint, revision int64) int {
		if w.revision <= revision {
			return -1
		}
		return 1
	})
	return n
}
