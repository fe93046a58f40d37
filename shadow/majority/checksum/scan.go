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

	var mayStore bool
	if e := sh.find(s.keyHash); e == nil {
		mayStore = readAt >= sh.droppedThrough
	} else {
		e.seenIn = t.scanNumber.Load()
		// If no voter has the remembered record at a revision at which all should, the checksum is stale.
		isStale := agreement == Unanimous && e.revision <= readAt
		mayStore = s.modRevision > e.revision || isStale
	}
	if mayStore && agreement >= Majority {
		t.store(sh, s)
	}
}

// EndScan ends the scan that began at startedAt. If that scan has compared every key on a majority, the older
// entries that it did not see are dropped, because their keys were deleted during a gap in the watches.
func (t *Table) EndScan(startedAt time.Time, isComplete bool) {
	t.scanMu.Lock()
	defer t.scanMu.Unlock()

	const emptyRevision = 1 // the scan of an empty store has no pages
	revision, number := cmp.Or(t.scan.firstRevision, emptyRevision), t.scanNumber.Add(1)-1
	t.scan.firstRevision = 0
	if !isComplete || startedAt.Before(t.scan.clearedAt) {
		return
	}

	t.scan.scannedAt = revision
	t.eachShard(func(sh *shard) {
		t.remove(sh, func(e entry) bool { return e.revision <= revision && (e.isTombstone() || e.seenIn < number) })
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
