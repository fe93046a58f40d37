// Package snapshot reads etcd snapshot files, and compares their keys with
// those of other files or of live members.
//
// A [File] serves range requests as a member would:
//
//	f, err := snapshot.Open(ctx, "backup.db", nil)
//	resp, err := f.Range(kvcheck.Range{Key: from, End: to})
//
// # Terms
//
// A record is an entry in the "key" bucket of etcd's database: one revision of
// one key, or the tombstone that marks its deletion. The read revision of a
// File is the revision at which it serves requests. It is the file's latest
// revision until [File.SeekRevision] changes it. A history is the sequence of
// writes that produced a store. Two histories fork when they use the same
// revisions for different writes, as happens after a restore from an older
// snapshot.
//
// # Comparing
//
// Files that have a revision in common are compared at that revision, as
// members are; see [CompareAtRevision]. A file and a running cluster no longer
// have one after the next compaction. [File.Compare] and [HistoryComparison]
// check what can still be checked in that case.
//
// The package never writes to a file. It parses the bbolt format itself, so
// that a corrupt page cannot crash or hang the process.
package snapshot

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// Error describes why a snapshot file cannot be used.
type Error struct {
	// Message is worded to follow the file's name, as in "is damaged: ...".
	Message string
	// Corrupt is true if the file is damaged, truncated or empty. It is false if
	// the file cannot be opened, is in use, or is not an etcd snapshot.
	Corrupt bool
	// NeedsUnpacking is true if the file is an archive, or is compressed or
	// encrypted.
	NeedsUnpacking bool
}

// Error returns e.Message.
func (e *Error) Error() string { return e.Message }

func corruptFileErrorf(format string, args ...any) error {
	return &Error{Message: fmt.Sprintf(format, args...), Corrupt: true}
}

// A File is an open etcd snapshot, or a copy of a member's database file. It
// keeps an index of all keys in memory, and reads values from disk on demand.
// It is not safe for concurrent use.
type File struct {
	Path string
	// Size is the size of the file in bytes.
	Size int64
	// Revision is the member's revision at the time the snapshot was taken.
	Revision int64
	// CompactRevision is the revision of the last compaction. Earlier revisions
	// cannot be read.
	CompactRevision int64
	// LastRecordRevision is the revision of the newest record, to which
	// "etcdutl snapshot restore --bump-revision" adds its argument.
	LastRecordRevision int64
	// HasChecksum reports whether the file ends with the checksum that etcd
	// appends to a snapshot. Open fails if that checksum does not match. A file
	// without one may have been copied while etcd was writing to it, and would
	// then be an undetectable mix of old and new pages.
	HasChecksum bool
	// SHA256 is the hex-encoded hash of the whole file, including its trailing
	// checksum. It is set only if HasChecksum is true.
	SHA256 string
	Metadata

	file *os.File
	db   *boltReader

	// readRevision is the revision at which the file serves range requests.
	readRevision int64
	// records holds each key's latest record at or before readRevision, sorted
	// by key. It includes tombstones.
	records []record
	// writeRevisions lists, in ascending order, the revisions up to readRevision
	// for which the file still has a record.
	writeRevisions []int64
	// keyLeaseIDs lists the distinct leases that those records are attached to.
	keyLeaseIDs []int64

	// visitRecord, if non-nil, receives every record in place of the index.
	visitRecord func(Record)
}

// Open opens a snapshot file, verifies its checksum and structure, and indexes
// its keys. The caller must close the file. The error is an [*Error] unless ctx
// ended.
//
// If shareKeysWith is non-nil, keys that both files contain are stored in
// memory only once.
func Open(ctx context.Context, path string, shareKeysWith *File) (*File, error) {
	file, err := OpenRegular(path)
	if err != nil {
		return nil, err
	}
	f := &File{Path: path, file: file}
	if shareKeysWith != nil {
		f.records = slices.Clone(shareKeysWith.records)
	}
	err = f.verify(ctx)
	if err == nil {
		err = f.buildIndex(ctx, math.MaxInt64)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// ResolveDatabasePath returns the path of the database file if path is an etcd
// data directory, or its "member" subdirectory. Otherwise it returns path.
func ResolveDatabasePath(path string) string {
	for _, relativePath := range []string{"member/snap/db", "snap/db"} {
		dbPath := filepath.Join(path, relativePath)
		if _, err := os.Stat(dbPath); err == nil {
			return dbPath
		}
	}
	return path
}

// OpenRegular opens path for reading if it is a regular file. The error is an
// [*Error].
func OpenRegular(path string) (*os.File, error) {
	// Check the file type first, because opening a named pipe would block.
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, &Error{Message: "cannot be read: " + messageWithoutPath(err)}
	case info.IsDir():
		return nil, &Error{Message: "is not an etcd data directory, because it does not contain member/snap/db"}
	case !info.Mode().IsRegular():
		return nil, &Error{Message: "is not a regular file. Save the snapshot to a file first"}
	}

	file, err := os.Open(path)
	if err != nil {
		return nil, &Error{Message: "cannot be read: " + messageWithoutPath(err)}
	}
	return file, nil
}

// messageWithoutPath returns the message of err without the path that an
// [os.PathError] adds, because callers print the file's name themselves.
func messageWithoutPath(err error) string {
	if pathErr, ok := errors.AsType[*os.PathError](err); ok {
		err = pathErr.Err
	}
	return err.Error()
}

// Close closes the underlying file.
func (f *File) Close() { f.file.Close() }

// verify sets f.Size, and checks the file's format, length and checksum.
func (f *File) verify(ctx context.Context) error {
	info, err := f.file.Stat()
	if err != nil {
		return &Error{Message: "cannot be read: " + messageWithoutPath(err)}
	}
	f.Size = info.Size()
	if err := checkNotLockedByEtcd(f.file); err != nil {
		return err
	}

	f.db, err = newBoltReader(f.file)
	switch {
	case f.Size == 0:
		return corruptFileErrorf("is empty")
	case errors.Is(err, errNotBoltFile):
		return f.unknownFormatError()
	case err != nil:
		return corruptFileErrorf("is damaged: %v", err)
	case f.Size < f.db.minFileSize():
		return corruptFileErrorf("is truncated: it has only %d of %d bytes. Copy the file again, or use "+
			"another snapshot",
			f.Size, f.db.minFileSize()+sha256.Size)
	}

	// Detect the checksum as etcd does: the database itself is a whole number
	// of pages, so a remainder of exactly one SHA-256 hash is the checksum.
	f.HasChecksum = f.Size%minPageSize == sha256.Size
	if f.HasChecksum {
		return f.verifyChecksum(ctx)
	}
	return nil
}

// checkNotLockedByEtcd returns an error if file is the database of a running
// etcd, which holds an exclusive lock on it. The lock taken for this test is
// released immediately, because it would block a member that is starting.
func checkNotLockedByEtcd(file *os.File) error {
	fd := int(file.Fd())
	if errors.Is(syscall.Flock(fd, syscall.LOCK_SH|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return &Error{Message: "is in use by a running etcd. To check this member, take a snapshot with " +
			"\"etcdctl snapshot save\""}
	}
	_ = syscall.Flock(fd, syscall.LOCK_UN) // Unlocking fails harmlessly on file systems without locks.
	return nil
}

// verifyChecksum checks the SHA-256 checksum at the end of the file, and sets
// f.SHA256.
func (f *File) verifyChecksum(ctx context.Context) error {
	hash := sha256.New()
	content := io.NewSectionReader(f.file, 0, f.Size-sha256.Size)
	buf := make([]byte, 1<<20)
	for {
		n, err := content.Read(buf)
		_, _ = hash.Write(buf[:n]) // Writing to a hash never fails.
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return corruptFileErrorf("could not be read completely: %s", messageWithoutPath(err))
		}
	}

	stored := make([]byte, sha256.Size)
	if _, err := f.file.ReadAt(stored, f.Size-sha256.Size); err != nil {
		return corruptFileErrorf("could not be read completely: %s", messageWithoutPath(err))
	}
	if !bytes.Equal(hash.Sum(nil), stored) {
		return corruptFileErrorf("is damaged: its checksum does not match its contents. " +
			"Copy the file again, or use another snapshot")
	}

	_, _ = hash.Write(stored)
	f.SHA256 = hex.EncodeToString(hash.Sum(nil))
	return nil
}

// CountKeys returns the number of keys in r at the file's read revision.
func (f *File) CountKeys(r kvcheck.Range) int64 {
	var n int64
	for _, rec := range f.recordsIn(r) {
		if !rec.isTombstone() {
			n++
		}
	}
	return n
}

// DeletionRevision returns the revision at which key was deleted. It returns 0
// if the key exists, never existed, or its tombstone has been compacted.
func (f *File) DeletionRevision(key []byte) int64 {
	records := f.recordsIn(kvcheck.Range{Key: key})
	if len(records) == 1 && records[0].isTombstone() {
		return records[0].revision
	}
	return 0
}

// OrphanedLeaseKeys counts the keys in r that are attached to a lease that is
// not in the file, and returns the first of them. Such keys never expire.
// Leases have no history, so the result is meaningful only at the latest
// revision.
func (f *File) OrphanedLeaseKeys(r kvcheck.Range) (first []byte, n int64) {
	for _, rec := range f.recordsIn(r) {
		if rec.isTombstone() || rec.leaseIndex == 0 {
			continue
		}
		if _, exists := f.LeaseTTLs[f.keyLeaseIDs[rec.leaseIndex-1]]; exists {
			continue
		}
		if n == 0 {
			first = []byte(rec.key)
		}
		n++
	}
	return first, n
}

// CountModifiedSince returns the number of keys in r that were written or
// deleted after the given revision.
func (f *File) CountModifiedSince(r kvcheck.Range, revision int64) int64 {
	var n int64
	for _, rec := range f.recordsIn(r) {
		if rec.revision > revision {
			n++
		}
	}
	return n
}

// HasRevision reports whether the file can be read at revision, which must be
// neither compacted nor newer than the file.
func (f *File) HasRevision(revision int64) bool {
	return f.CompactRevision <= revision && revision <= f.Revision
}

// SeekRevision sets the revision at which the file serves keys. The revision
// must not be compacted. Changing it reads the whole file again.
func (f *File) SeekRevision(ctx context.Context, revision int64) error {
	if revision == f.readRevision {
		return nil
	}
	return f.buildIndex(ctx, revision)
}

// Range returns the keys in r in the same form as a member's response. It
// ignores r.Revision; use [File.SeekRevision] to read an earlier revision.
func (f *File) Range(r kvcheck.Range) (kvcheck.Response, error) {
	resp := kvcheck.Response{Status: kvcheck.OK, Epoch: 1}
	records := f.recordsIn(r)
	for _, rec := range records {
		resp.Bytes += int(max(rec.size, 0))
	}

	// All keys and values of the response share one allocation.
	buf := make([]byte, 0, resp.Bytes)
	for _, rec := range records {
		if rec.isTombstone() {
			continue
		}
		end := len(buf) + int(rec.size)
		kv, err := f.readRecord(rec, buf[len(buf):end])
		if err != nil {
			return resp, err
		}
		buf = buf[:end]
		resp.KVs = append(resp.KVs, kv)
	}
	resp.Count = int64(len(resp.KVs))
	return resp, nil
}

// LimitToPage shortens r so that the file has at most 1,000 records and 1 MiB
// of data in it. The first record is always included, whatever its size.
func (f *File) LimitToPage(r kvcheck.Range) kvcheck.Range {
	const (
		maxRecords = 1000
		maxBytes   = 1 << 20
	)
	size := 0
	for i, rec := range f.recordsIn(r) {
		size += int(max(rec.size, 0))
		if i > 0 && (i == maxRecords || size > maxBytes) {
			r.End = []byte(rec.key)
			break
		}
	}
	return r
}

// recordsIn returns the part of f.records whose keys are in r.
func (f *File) recordsIn(r kvcheck.Range) []record {
	lowerBound := func(key []byte) int {
		i, _ := slices.BinarySearchFunc(f.records, string(key), func(rec record, key string) int {
			return cmp.Compare(rec.key, key)
		})
		return i
	}

	// As in etcd's API, an empty end selects a single key, and an end of "\x00"
	// selects all keys from r.Key on.
	start, end := lowerBound(r.Key), len(f.records)
	switch {
	case len(r.End) == 0:
		end = lowerBound(append(bytes.Clone(r.Key), 0))
	case !bytes.Equal(r.End, []byte{0}):
		end = lowerBound(r.End)
	}
	return f.records[start:max(start, end)]
}

// readRecord reads and decodes a record. The length of buf must be rec.size,
// and the key and value of the result point into buf.
func (f *File) readRecord(rec record, buf []byte) (kvcheck.KV, error) {
	if _, err := f.file.ReadAt(buf, rec.offset); err != nil {
		return kvcheck.KV{}, corruptFileErrorf("can no longer be read: %s", messageWithoutPath(err))
	}
	return parseKeyValue(buf)
}

// hasWriteAt reports whether the file has a record, for any key, that was
// written at revision.
func (f *File) hasWriteAt(revision int64) bool {
	_, found := slices.BinarySearch(f.writeRevisions, revision)
	return found
}
