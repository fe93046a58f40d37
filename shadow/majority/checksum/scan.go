package checksum

// This file fills the table from the scan, and starts over when the cluster's history has changed.

import (
	"cmp"
	"time"
)

// An Agreement says how many voters have returned a record.
type Agreement int

const (
	// Minority means that too few voters with a vote have the record.
	Minority Agreement = iota
	// Majority means that a majority has the record. That majority could be a copy of one damaged member.
	Majority
	// Unanimous means that all voters have the record.
	Unanimous
)

// A Page holds the records that the voters have returned for one range.
type Page struct {
	RequestedAt time.Time
	Revision    int64
	Records     map[Sum]Agreement
}

// scanProgress is what the table knows about the scans since it was last cleared.
type scanProgress struct {
	clearedAt time.Time
	// firstRevision is the revision of the running scan's first page, or zero. Later pages can be newer.
	firstRevision int64
	// scannedAt is the firstRevision of the last complete scan, or zero.
	scannedAt int64
}

// AddPage adds the records of a page of the running scan.
func (t *Table) AddPage(p Page) {
	t.scanMu.Lock()
	defer t.scanMu.Unlock()
	if p.RequestedAt.Before(t.scan.clearedAt) {
		return // the page may be from the lost history
	}

	t.scan.firstRevision = cmp.Or(t.scan.firstRevision, p.Revision)
	for s, agreement := range p.Records {
		t.addScanned(s, agreement, p.Revision)
	}
}

func (t *Table) addScanned(s Sum, agreement Agreement, readAt int64) {
	sh := t.lockShard(s.keyHash)
	defer sh.mu.Unlock()

	e := sh.find(s.keyHash)
	if e != nil {
		e.marks |= isSeen
	}
	if agreement < Majority {
		return
	}

	if e == nil || !e.matches(s) {
		if !sh.accepts(e, s, agreement, readAt) {
			return
		}
		t.store(sh, s)
	}
	if e = sh.find(s.keyHash); e != nil && e.matches(s) { // unless the table is full
		e.setHeldAt(readAt)
	}
}

// accepts reports whether the record s of a page may replace e, which is nil if the key has no entry.
func (sh *shard) accepts(e *entry, s Sum, agreement Agreement, readAt int64) bool {
	if (e == nil || e.isTombstone()) && readAt < sh.droppedThrough {
		return false
	}
	// If no voter has the remembered record at a revision at which all should, the checksum is stale.
	return e == nil || s.modRevision > e.revision || (agreement == Unanimous && e.revision <= readAt)
}

// EndScan ends the scan that began at startedAt. If that scan has compared every key on a majority, the older
// entries that it did not see are dropped, because their keys were deleted during a gap in the watches.
func (t *Table) EndScan(startedAt time.Time, isComplete bool) {
	t.scanMu.Lock()
	defer t.scanMu.Unlock()

	const emptyRevision = 1 // the scan of an empty store has no pages
	revision := cmp.Or(t.scan.firstRevision, emptyRevision)
	t.scan.firstRevision = 0
	if isComplete = isComplete && !startedAt.Before(t.scan.clearedAt); isComplete {
		t.scan.scannedAt = revision
	}

	t.eachShard(func(sh *shard) {
		t.remove(sh, func(e entry) bool {
			return isComplete && e.revision <= revision && (e.isTombstone() || e.marks&isSeen == 0)
		})
		for i := range sh.entries {
			sh.entries[i].marks &^= isSeen
		}
	})
}

// ScannedAt returns a revision at which a complete scan has seen every key that has not changed since, or
// zero if there has been no such scan.
func (t *Table) ScannedAt() int64 {
	t.scanMu.Lock()
	defer t.scanMu.Unlock()
	return t.scan.scannedAt
}

// Clear drops all checksums, because the cluster has another history now.
func (t *Table) Clear(now time.Time) {
	t.scanMu.Lock()
	defer t.scanMu.Unlock()
	t.scan = scanProgress{clearedAt: now}
	t.eachShard(func(sh *shard) {
		t.remove(sh, func(entry) bool { return true })
		sh.droppedThrough = 0
	})
}

func (t *Table) eachShard(visit func(*shard)) {
	for i := range uint64(numShards) {
		sh := t.lockShard(i)
		visit(sh)
		sh.mu.Unlock()
	}
}
