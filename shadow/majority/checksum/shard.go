package checksum

// This file stores the entries. They are in sorted slices, because a map would take up to twice the memory.

import (
	"math/bits"
	"slices"
	"sync"
)

const (
	// numShards keeps a shard short enough for cheap insertions: about 2,000 entries in a full table.
	numShards = 1024
	// maxTombstones limits the tombstones of a shard. Otherwise only a complete scan would drop them, which
	// can take a day.
	maxTombstones = 256
	// A shard grows by 1/growthDivisor at a time. append would double a short slice.
	growthDivisor = 16
)

// An entry takes 24 bytes. It is a tombstone if the key was deleted at revision. A tombstone keeps an older
// page of the scan from reviving the key.
type entry struct {
	keyHash  uint64
	revision int64
	digest   uint32 // zero for a tombstone
	// marks has the bit isSeen. The other bits say by how many revisions heldAt is after revision.
	marks uint32
}

// isSeen marks an entry whose key the running scan has seen, or that has been written during that scan.
const isSeen = 1 << 31

func (e entry) isTombstone() bool { return e.digest == 0 }

func (e entry) matches(s Sum) bool { return s.modRevision == e.revision && s.digest == e.digest }

// heldAt returns the latest revision at which a majority is known to have had the record.
func (e entry) heldAt() int64 { return e.revision + int64(e.marks&^isSeen) }

// setHeldAt errs on the low side if the record is over two billion revisions old.
func (e *entry) setHeldAt(revision int64) {
	e.marks = e.marks&isSeen | uint32(min(max(revision, e.heldAt())-e.revision, isSeen-1))
}

// A shard holds the entries for a share of the key hashes. mu guards all fields.
type shard struct {
	mu            sync.Mutex
	entries       []entry // sorted by keyHash
	numTombstones int
	// droppedThrough is the highest revision of a change that the shard has forgotten, or had no room for. A key
	// without a record may have changed at any revision up to that one.
	droppedThrough int64
}

// lockShard returns the shard of a key. The caller must unlock it.
func (t *Table) lockShard(keyHash uint64) *shard {
	sh := &t.shards[keyHash%numShards]
	sh.mu.Lock()
	return sh
}

// search returns the index at which the entry of a key is, or belongs. The hashes are evenly spread, so a
// key's hash says roughly where to look. A binary search would miss the CPU's cache at every step.
func (sh *shard) search(keyHash uint64) (i int, isFound bool) {
	estimate, _ := bits.Mul64(keyHash, uint64(len(sh.entries)))
	i = int(estimate)
	for i > 0 && sh.entries[i-1].keyHash >= keyHash {
		i--
	}
	for i < len(sh.entries) && sh.entries[i].keyHash < keyHash {
		i++
	}
	return i, i < len(sh.entries) && sh.entries[i].keyHash == keyHash
}

// find returns the entry of a key, or nil. The pointer is valid until the shard is changed.
func (sh *shard) find(keyHash uint64) *entry {
	if i, isFound := sh.search(keyHash); isFound {
		return &sh.entries[i]
	}
	return nil
}

// store makes s the entry of its key in sh, unless that would add a key to a full table.
func (t *Table) store(sh *shard, s Sum) {
	next := entry{s.keyHash, s.modRevision, s.digest, isSeen}
	i, isFound := sh.search(s.keyHash)
	isNewKey := !next.isTombstone() && (!isFound || sh.entries[i].isTombstone())
	if isNewKey && t.IsFull() {
		sh.droppedThrough = max(sh.droppedThrough, s.modRevision)
		return
	}

	if isFound {
		t.count(sh, sh.entries[i], -1)
		sh.entries[i] = next
	} else {
		if len(sh.entries) == cap(sh.entries) {
			sh.resize()
		}
		sh.entries = slices.Insert(sh.entries, i, next)
	}
	t.count(sh, next, 1)

	if sh.numTombstones > maxTombstones {
		t.remove(sh, entry.isTombstone)
	}
}

// remove drops the entries of sh that match, and releases their memory.
func (t *Table) remove(sh *shard, matches func(entry) bool) {
	kept := sh.entries[:0]
	for _, e := range sh.entries {
		if matches(e) {
			t.count(sh, e, -1)
			sh.droppedThrough = max(sh.droppedThrough, e.revision)
		} else {
			kept = append(kept, e)
		}
	}
	if len(kept) < len(sh.entries) {
		sh.entries = kept
		sh.resize()
	}
}

// resize leaves room for a few more entries, and no more.
func (sh *shard) resize() {
	n := len(sh.entries)
	sh.entries = append(slices.Grow([]entry(nil), n+n/growthDivisor+1), sh.entries...)
}

// count adds delta, which is 1 or -1, to the number of entries of e's kind.
func (t *Table) count(sh *shard, e entry, delta int) {
	if e.isTombstone() {
		sh.numTombstones += delta
	} else {
		t.numKeys.Add(int64(delta))
	}
}
