// Package database reads etcd databases and compares them.
//
// [Read] makes one pass over a snapshot, whether it comes from a member or from a
// file, and replaces each value with a hash as soon as it arrives. [Compare] finds
// the differences between databases, and [DB.CheckIndex] those between a database
// and the index of its member. docs/design/databases.md has the proofs.
//
// The package parses the bbolt format itself, because bbolt needs a file, and can
// crash or hang on a damaged page.
package database

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// These errors, and a [DamageError], are worded to follow the name of a database
// and a colon.
var (
	ErrNotDatabase = errors.New("it is not an etcd snapshot; extract or decrypt anything but gzip, zstd, tar and zip")
	ErrTooLarge    = errors.New("it does not fit within the memory limit; raise --max-memory, or " +
		"compact and defragment it")
)

// A DamageError says where a database is malformed. It contains no key or value.
type DamageError string

func (e DamageError) Error() string { return string(e) }

// These are damage to a copy of a database, whose original may be intact.
const (
	ErrTruncated DamageError = "it is truncated"
	ErrChecksum  DamageError = "its checksum does not match its contents"
)

func damagef(format string, args ...any) error { return DamageError(fmt.Sprintf(format, args...)) }

// A DB is the content of one database, with hashes in place of values.
type DB struct {
	// The database holds every write after CompactRevision, up to Revision.
	Revision, CompactRevision int64
	// LastRecordRevision is below Revision if the last write was compacted away.
	LastRecordRevision int64
	// ConsistentIndex and Term identify the last log entry that the database
	// includes. Each is zero if it is not recorded.
	ConsistentIndex, Term uint64
	// Size is the number of bytes that were read.
	Size int64
	// HasChecksum is false for a database file from a data directory.
	HasChecksum bool
	// IsCompressed is set by [ReadFile] for a compressed file or an archive.
	IsCompressed bool
	// IsSingleFileZip is set by [ReadFile] for a zip archive with no other file and no directory.
	IsSingleFileZip bool
	// ClusterVersion is a version such as "3.5.0", or empty.
	ClusterVersion string
	Records        Records
	// LeaseTTLs holds the granted TTL of each lease, in seconds.
	LeaseTTLs map[int64]int64
	// Auth holds a number for each item of the auth data: the "revision", the
	// "setting" while it is enabled, and a hash for "user NAME" and "role NAME".
	Auth map[string]uint64

	members   map[quorum.MemberID]member
	confState confState
}

// buckets lists the buckets that every version of etcd creates.
var buckets = []string{
	"alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease", "members", "members_removed", "meta",
}

// Read reads a snapshot or a database file to its end. The error is
// [ErrNotDatabase], [ErrTooLarge], a [DamageError], or one of r.
func Read(r io.Reader, pool *Pool) (*DB, error) {
	t := &tree{pool: pool, pages: map[uint64]*page{}}
	defer func() {
		pool.usedBytes -= t.usedBytes
		pool.dropUnused(nil)
	}()
	if err := t.read(r); err != nil {
		return nil, err
	}

	db := &DB{
		Size:        t.size,
		HasChecksum: t.hasChecksum,
		LeaseTTLs:   map[int64]int64{},
		Auth:        map[string]uint64{},
		members:     map[quorum.MemberID]member{},
	}
	found := map[string]bool{}
	err := t.walkBuckets(func(bucket string, leaf *page) error {
		found[bucket] = true
		if bucket == "key" {
			return db.addRecords(leaf)
		}
		const bytesPerEntry = 48
		for _, e := range leaf.entries {
			pool.usedBytes += bytesPerEntry + int64(len(e.key))
			if e.isBucket || !db.addEntry(bucket, e.key, e.value) {
				return damagef("an entry of bucket %.20q cannot be decoded", bucket)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	for _, bucket := range buckets {
		if !found[bucket] {
			return nil, damagef("bucket %q is missing", bucket)
		}
	}

	pool.dropUnused(db.Records)

	// etcd computes its revision in the same way when it starts.
	db.Revision = max(1, db.LastRecordRevision, db.CompactRevision)
	// "etcdutl snapshot restore --bump-revision" writes a record without a key.
	db.Records = slices.DeleteFunc(db.Records, func(r *Record) bool { return r.Key == "" })
	slices.SortFunc(db.Records, func(a, b *Record) int {
		return cmp.Or(strings.Compare(a.Key, b.Key), a.Compare(b.Position))
	})
	const bytesPerPointer = 8
	pool.usedBytes += bytesPerPointer * int64(cap(db.Records))
	return db, nil
}

// addRecords adds the next leaf page of the "key" bucket.
func (db *DB) addRecords(leaf *page) error {
	if len(leaf.entries) > 0 {
		return damagef("the revision of a record is malformed")
	}
	for _, record := range leaf.records {
		if n := len(db.Records); n > 0 && db.Records[n-1].Compare(record.Position) >= 0 {
			return damagef("the record at revision %d is out of order", record.Revision)
		}
		db.Records = append(db.Records, record)
		db.LastRecordRevision = record.Revision
	}
	return nil
}

// KeysWithoutLease returns the keys with the given prefix whose lease does not
// exist. They never expire. etcd deletes a lease and its keys in one transaction.
func (db *DB) KeysWithoutLease(prefix []byte) Records {
	return slices.DeleteFunc(db.Records.WithPrefix(prefix).Live(), func(r *Record) bool {
		_, exists := db.LeaseTTLs[r.Lease]
		return r.Lease == 0 || exists
	})
}
