// Package checksum remembers the latest record of each key on which a majority of the voters has agreed. etcd
// keeps no checksums, but a record never changes under one key and mod revision. A member that returns
// anything else is therefore suspect, even if no peer can be asked.
//
// A [Table] is filled from two sources, which can overtake each other: the watches (this file) and the
// pages of the scan (scan.go). Revisions decide between them, so the table never goes backward. The package
// does no I/O. See "Checksums" in docs/design/majority.md.
package checksum

import (
	"hash/maphash"
	"sync"
	"sync/atomic"
)

// MaxKeys is the number of keys that a [Table] holds, in at most 30 bytes each. Further keys get no checksum.
const MaxKeys = 1 << 21

// seed is random so that clients can't craft collisions.
var seed = maphash.MakeSeed()

// A Sum stands for one record. Sums are comparable, but only within this process.
type Sum struct {
	keyHash     uint64
	modRevision int64
	digest      uint32 // never zero
}

// Of returns the Sum of a record. digest is a hash of all its fields.
func Of(key []byte, modRevision int64, digest uint64) Sum {
	return Sum{maphash.Bytes(seed, key), modRevision, max(uint32(digest), 1)}
}

// A Result says how a record relates to the checksum of its key.
type Result int

const (
	// Unknown means that the key has no checksum, or that a correct member could return another record.
	Unknown Result = iota
	// Matches means that a majority has agreed on this very record.
	Matches
	// Fails means that a majority has agreed on another record under the same mod revision, or on a newer
	// record that the read should have returned, or that the mod revision is beyond the read.
	Fails
)

// A Table holds the checksums. The zero value is empty. It is safe for concurrent use.
type Table struct {
	shards  [numShards]shard
	numKeys atomic.Int64 // not counting tombstones

	// scanMu guards scan, and keeps Clear from running in the middle of a page.
	scanMu sync.Mutex
	scan   scanProgress
}

// Check compares a record with its key's checksum. readAt is the revision of the read. If only a lower
// bound is known, the caller must raise that bound to the record's mod revision.
func (t *Table) Check(s Sum, readAt int64) Result {
	sh := t.lockShard(s.keyHash)
	defer sh.mu.Unlock()

	switch e := sh.find(s.keyHash); {
	case e == nil || e.isTombstone():
		return Unknown
	case e.matches(s):
		return Matches
	case s.modRevision == e.revision, s.modRevision < e.revision && e.revision <= readAt, s.modRevision > readAt:
		return Fails
	}
	return Unknown
}

// Confirms reports whether a majority had the record s at a revision. The table must have been told of every change
// after the revision followedSince, up to the given one.
func (t *Table) Confirms(s Sum, revision, followedSince int64) bool {
	sh := t.lockShard(s.keyHash)
	defer sh.mu.Unlock()
	e := sh.find(s.keyHash)
	return e != nil && e.matches(s) && s.modRevision <= revision && e.heldAt() >= followedSince
}

// Put records that a majority has written a record.
func (t *Table) Put(s Sum) { t.change(s) }

// Delete records that a majority has deleted key at a revision.
func (t *Table) Delete(key []byte, revision int64) {
	t.change(Sum{keyHash: maphash.Bytes(seed, key), modRevision: revision})
}

// change stores s, whose digest is zero for a deletion, unless the key has or may have had a newer entry.
func (t *Table) change(s Sum) {
	sh := t.lockShard(s.keyHash)
	defer sh.mu.Unlock()
	e := sh.find(s.keyHash)
	if (e == nil && s.modRevision >= sh.droppedThrough) || (e != nil && e.revision <= s.modRevision) {
		t.store(sh, s)
	}
}

// Forget drops the checksum of key, because all voters have returned another record.
func (t *Table) Forget(key []byte) {
	keyHash := maphash.Bytes(seed, key)
	sh := t.lockShard(keyHash)
	defer sh.mu.Unlock()
	t.remove(sh, func(e entry) bool { return e.keyHash == keyHash })
}

// IsFull reports whether further keys would get no checksum.
func (t *Table) IsFull() bool { return t.numKeys.Load() >= MaxKeys }
