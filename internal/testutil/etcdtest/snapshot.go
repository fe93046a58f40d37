package etcdtest

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// PageSize is the size in bytes of a bbolt page in the snapshots that this package writes.
const PageSize = 4096

// A Database describes the contents of a snapshot, which is written with bbolt
// in the same bucket layout as etcd uses.
type Database struct {
	// Records lists the writes in ascending order of ModRevision. A record with Version 0 is
	// written as a tombstone. A record without a key is written as the empty record that "etcdutl
	// snapshot restore --bump-revision" creates.
	Records []*mvccpb.KeyValue
	// CompactRevision is the revision of the last compaction, or 0 for none.
	CompactRevision int64
	// MemberIDs lists the hexadecimal IDs of the current members. They also become the voters in
	// raft's ConfState, unless ExtraEntries overrides "confState" in the "meta" bucket.
	MemberIDs []string
	// RemovedMemberIDs lists the hexadecimal IDs of former members.
	RemovedMemberIDs []string
	// Leases lists the IDs of the leases.
	Leases []int64
	// OmitChecksum leaves out the trailing checksum, so that the file looks like
	// a copy of a member's database.
	OmitChecksum bool
	// ExtraEntries holds additional values by bucket name and key. They must be
	// in etcd's encoding.
	ExtraEntries map[string]map[string]string
}

// ConsistentIndexEntries returns the [Database.ExtraEntries] of a member that
// has applied the raft log up to index, in term 2.
func ConsistentIndexEntries(index uint64) map[string]map[string]string {
	encode := func(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }
	return map[string]map[string]string{"meta": {"consistent_index": encode(index), "term": encode(2)}}
}

// WriteSnapshot writes a snapshot file to path, and returns path.
func WriteSnapshot(t testing.TB, path string, contents Database) string {
	t.Helper()
	require.NoError(t, writeDatabase(path, contents))
	return path
}

// EncodeSnapshot returns the bytes of the file that [WriteSnapshot] would create.
func EncodeSnapshot(contents Database) ([]byte, error) {
	dir, err := os.MkdirTemp("", "etcdtest")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	path := filepath.Join(dir, "db")
	if err := writeDatabase(path, contents); err != nil {
		return nil, err
	}
	return os.ReadFile(path)
}

func writeDatabase(path string, contents Database) error {
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{
		NoSync: true, NoGrowSync: true, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType, PageSize: PageSize,
	})
	if err != nil {
		return err
	}
	err = db.Update(func(tx *bbolt.Tx) error { return createBuckets(tx, contents) })
	if err := errors.Join(err, db.Close()); err != nil || contents.OmitChecksum {
		return err
	}
	return appendChecksum(path)
}

// createBuckets creates etcd's buckets and fills them.
func createBuckets(tx *bbolt.Tx, contents Database) error {
	keysByBucket := map[string][]string{
		"alarm":           nil,
		"auth":            nil,
		"authRoles":       nil,
		"authUsers":       nil,
		"key":             nil,
		"cluster":         nil,
		"lease":           nil,
		"members":         contents.MemberIDs,
		"members_removed": contents.RemovedMemberIDs,
	}
	for name, keys := range keysByBucket {
		bucket, err := tx.CreateBucket([]byte(name))
		if err != nil {
			return err
		}
		for _, key := range keys {
			if err := bucket.Put([]byte(key), []byte("{}")); err != nil {
				return err
			}
		}
	}

	meta, err := tx.CreateBucket([]byte("meta"))
	if err != nil {
		return err
	}

	var voters []string
	for _, id := range contents.MemberIDs {
		number, _ := strconv.ParseUint(id, 16, 64) // some tests list a malformed ID
		voters = append(voters, strconv.FormatUint(number, 10))
	}
	if err := meta.Put([]byte("confState"), []byte(`{"voters":[`+strings.Join(voters, ",")+`]}`)); err != nil {
		return err
	}

	if contents.CompactRevision > 0 {
		if err := meta.Put([]byte("finishedCompactRev"), encodeRevision(contents.CompactRevision, 0)); err != nil {
			return err
		}
	}

	for _, id := range contents.Leases {
		// The ID is the first field of a leasepb.Lease.
		value := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), uint64(id))
		if err := tx.Bucket([]byte("lease")).Put(binary.BigEndian.AppendUint64(nil, uint64(id)), value); err != nil {
			return err
		}
	}

	for name, entries := range contents.ExtraEntries {
		for key, value := range entries {
			if err := tx.Bucket([]byte(name)).Put([]byte(key), []byte(value)); err != nil {
				return err
			}
		}
	}
	return putRecords(tx.Bucket([]byte("key")), contents.Records)
}

func putRecords(bucket *bbolt.Bucket, records []*mvccpb.KeyValue) error {
	bucket.FillPercent = 0.9 // etcd uses the same setting.
	subRevisions := map[int64]uint64{}
	for _, kv := range records {
		key := encodeRevision(kv.ModRevision, subRevisions[kv.ModRevision])
		subRevisions[kv.ModRevision]++
		switch {
		case len(kv.Key) == 0:
			kv = nil // The record that --bump-revision writes has an empty value.
		case kv.Version == 0:
			key, kv = append(key, 't'), &mvccpb.KeyValue{Key: kv.Key} // This suffix marks a tombstone.
		}
		value, err := proto.Marshal(kv)
		if err != nil {
			return err
		}
		if err := bucket.Put(key, value); err != nil {
			return err
		}
	}
	return nil
}

// encodeRevision encodes a revision as etcd does for keys of the "key" bucket.
func encodeRevision(main int64, sub uint64) []byte {
	b := binary.BigEndian.AppendUint64(nil, uint64(main))
	return binary.BigEndian.AppendUint64(append(b, '_'), sub)
}

// appendChecksum appends the SHA-256 hash of a file to it, as etcd does when it
// sends a snapshot.
func appendChecksum(path string) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer file.Close()

	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return err
	}
	// Reading has moved the file offset to the end.
	_, err = file.Write(hash.Sum(nil))
	return err
}

// TempSnapshot writes a snapshot file with the given name and contents to a
// new temporary directory, and returns its path.
func TempSnapshot(t *testing.T, name string, contents Database) string {
	return WriteSnapshot(t, filepath.Join(t.TempDir(), name), contents)
}
