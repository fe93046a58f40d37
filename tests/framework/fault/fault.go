// Package fault creates data inconsistencies between the members of an etcd
// cluster.
//
// Most functions edit the bbolt database of a stopped member, whose path is
// returned by cluster.Member.DBPath. Stop the member with Stop rather than
// Kill, because only a graceful shutdown flushes every applied entry to the
// database.
//
// Each edit introduces only the fault that it is named for. Unless it leaves a page
// or an entry malformed, the member restarts without reporting an error. An edit of a
// key leaves the member's revision unchanged, provided that the most recent write was
// to another key.
//
// [ReproduceIssue18667] and [ReproduceIssue22376] do not edit a database. They
// trigger etcd bugs through the client API.
//
// In this package, a record is one entry of the "key" bucket, which stores one
// revision of one key. A tombstone is the record of a deletion.
package fault

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// revBytesLen is the length of an encoded MVCC revision: an 8-byte main
// revision, '_', and an 8-byte sub-revision. The bucket key of a tombstone has
// an additional 't'. See server/storage/mvcc/revision.go in etcd.
const revBytesLen = 8 + 1 + 8

// A record is one entry of the "key" bucket in etcd's backend database.
type record struct {
	bucketKey []byte           // the encoded revision
	kv        *mvccpb.KeyValue // a tombstone has only the Key field
}

func (r record) mainRevision() uint64 { return binary.BigEndian.Uint64(r.bucketKey) }

func (r record) isTombstone() bool { return len(r.bucketKey) == revBytesLen+1 }

// editBucket calls edit with the named bucket of a stopped member's database,
// in a single write transaction. The bucket names are defined in etcd's
// server/storage/schema package.
func editBucket(dbPath, name string, edit func(*bbolt.Bucket) error) error {
	// Check that the file exists, because bbolt.Open would create it.
	if _, err := os.Stat(dbPath); err != nil {
		return fmt.Errorf("stat member database: %w", err)
	}

	// Use etcd's freelist options, or bbolt would write a freelist to the file.
	// A running etcd holds the file lock, in which case Open times out.
	opts := &bbolt.Options{Timeout: time.Second, NoFreelistSync: true, FreelistType: bbolt.FreelistMapType}
	db, err := bbolt.Open(dbPath, 0o600, opts)
	if err != nil {
		return fmt.Errorf("open %s (is the member stopped?): %w", dbPath, err)
	}

	err = db.Update(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket([]byte(name))
		if bucket == nil {
			return errors.New("bucket not found")
		}
		return edit(bucket)
	})
	if err != nil {
		err = fmt.Errorf("edit bucket %s of %s: %w", name, dbPath, err)
	}
	return errors.Join(err, db.Close())
}

// editRecords calls edit with the "key" bucket and all of its records, oldest
// first. Test databases are small enough to be loaded into memory.
func editRecords(dbPath string, edit func(*bbolt.Bucket, []record) error) error {
	return editBucket(dbPath, "key", func(b *bbolt.Bucket) error {
		var records []record
		err := b.ForEach(func(bucketKey, value []byte) error {
			r := record{bucketKey: slices.Clone(bucketKey), kv: &mvccpb.KeyValue{}}
			records = append(records, r)
			return proto.Unmarshal(value, r.kv)
		})
		if err != nil {
			return err
		}
		if len(records) == 0 {
			return errors.New("no records found: write a key first, and stop the member with SIGTERM")
		}
		return edit(b, records)
	})
}

func putRecord(b *bbolt.Bucket, r record) error {
	value, err := proto.Marshal(r.kv)
	if err != nil {
		return err
	}
	return b.Put(r.bucketKey, value)
}

// deleteRecords deletes the records for which match returns true. The second
// argument of match is the latest record in the database. It is an error if no
// record matches, or if all of them do.
func deleteRecords(dbPath string, match func(r, latest record) bool) error {
	return editRecords(dbPath, func(b *bbolt.Bucket, records []record) error {
		latest := records[len(records)-1]
		deleted := 0
		for _, r := range records {
			if !match(r, latest) {
				continue
			}
			deleted++
			if err := b.Delete(r.bucketKey); err != nil {
				return err
			}
		}
		if deleted == 0 || deleted == len(records) {
			return fmt.Errorf("%d of %d records match, want some but not all", deleted, len(records))
		}
		return nil
	})
}

// ChangeValue overwrites the value in the latest revision of an existing key.
func ChangeValue(dbPath, key, value string) error {
	return ChangeValues(dbPath, value, []string{key})
}

// ChangeValues is like [ChangeValue], but sets several keys to the same value.
func ChangeValues(dbPath, value string, keys []string) error {
	return editLatestRecords(dbPath, keys, func(kv *mvccpb.KeyValue) { kv.Value = []byte(value) })
}

// ChangeLatestValues appends a byte to the values of the latest n records, none of which may be a
// tombstone.
func ChangeLatestValues(dbPath string, n int) error {
	return editRecords(dbPath, func(b *bbolt.Bucket, records []record) error {
		for _, r := range records[len(records)-n:] {
			r.kv.Value = append(r.kv.Value, '!')
			if err := putRecord(b, r); err != nil {
				return err
			}
		}
		return nil
	})
}

// FlipModRevisionBit flips a high bit of the mod_revision in the latest revision of an existing key,
// so that the record names a revision that no member will ever reach.
func FlipModRevisionBit(dbPath, key string) error {
	return editLatestRecords(dbPath, []string{key}, func(kv *mvccpb.KeyValue) { kv.ModRevision ^= 1 << 40 })
}

// editLatestRecords applies edit to the latest revision of each key. All of the keys must exist.
func editLatestRecords(dbPath string, keys []string, edit func(*mvccpb.KeyValue)) error {
	return editRecords(dbPath, func(b *bbolt.Bucket, records []record) error {
		latestByKey := make(map[string]record)
		for _, r := range records {
			latestByKey[string(r.kv.Key)] = r
		}

		for _, key := range keys {
			r, ok := latestByKey[key]
			if !ok || r.isTombstone() {
				return fmt.Errorf("key %q does not exist", key)
			}
			edit(r.kv)
			if err := putRecord(b, r); err != nil {
				return err
			}
		}
		return nil
	})
}

// DeleteKey removes all revisions of a key, as if it had never been written.
func DeleteKey(dbPath, key string) error {
	return deleteRecords(dbPath, func(r, _ record) bool { return string(r.kv.Key) == key })
}

// DeleteRevision removes the records of one revision, so that their keys keep their
// previous values.
func DeleteRevision(dbPath string, revision int64) error {
	return deleteRecords(dbPath, func(r, _ record) bool { return r.mainRevision() == uint64(revision) })
}

// DeleteTombstone removes the tombstones of a deleted key, so that the key
// reappears with its last value.
func DeleteTombstone(dbPath, key string) error {
	return deleteRecords(dbPath, func(r, _ record) bool { return string(r.kv.Key) == key && r.isTombstone() })
}

// DropLatestRevision removes all records of the latest revision. The member
// restarts at a lower revision than its peers, so it also assigns a lower
// mod_revision to every later write.
func DropLatestRevision(dbPath string) error { return DropLatestRevisions(dbPath, 1) }

// DropLatestRevisions is like [DropLatestRevision], but removes n revisions.
func DropLatestRevisions(dbPath string, n uint64) error {
	return deleteRecords(dbPath, func(r, latest record) bool { return r.mainRevision()+n > latest.mainRevision() })
}

// AddPhantomKey adds a key that no client has written. The key is stored as an
// extra operation of the latest transaction, so the revision does not change.
func AddPhantomKey(dbPath, key, value string) error {
	return editRecords(dbPath, func(b *bbolt.Bucket, records []record) error {
		latest := records[len(records)-1]
		bucketKey := slices.Clone(latest.bucketKey[:revBytesLen])
		bucketKey[revBytesLen-1]++ // use the next sub-revision

		revision := int64(latest.mainRevision())
		kv := &mvccpb.KeyValue{
			Key:            []byte(key),
			Value:          []byte(value),
			CreateRevision: revision,
			ModRevision:    revision,
			Version:        1,
		}
		return putRecord(b, record{bucketKey: bucketKey, kv: kv})
	})
}

// ShiftConsistentIndex adds n to the member's consistent index, which is the
// index of the last raft entry that the member considers applied.
//
// If n is positive, the member skips the next n entries, as in etcd issue
// 13766. The cluster must commit at least n entries before the member is
// restarted.
//
// If n is negative, the member applies entries a second time, as in etcd issue
// 14685. The index must not drop below that of the latest snapshot in the WAL.
func ShiftConsistentIndex(dbPath string, n int64) error {
	return addToCounter(dbPath, "meta", "consistent_index", n)
}

// SetConsistentIndex is like [ShiftConsistentIndex], but takes the new index.
func SetConsistentIndex(dbPath string, index uint64) error {
	return editBucket(dbPath, "meta", func(b *bbolt.Bucket) error {
		return b.Put([]byte("consistent_index"), binary.BigEndian.AppendUint64(nil, index))
	})
}

// IncrementAuthRevision adds one to the member's auth revision, as if users or
// roles had been changed one more time. etcd issue 11651 has the same effect.
func IncrementAuthRevision(dbPath string) error {
	return addToCounter(dbPath, "auth", "authRevision", 1)
}

// addToCounter adds n to the big-endian uint64 that a bucket stores under key.
func addToCounter(dbPath, bucket, key string, n int64) error {
	return editBucket(dbPath, bucket, func(b *bbolt.Bucket) error {
		value := b.Get([]byte(key))
		if len(value) != 8 {
			return fmt.Errorf("%s is %x, want 8 bytes", key, value)
		}
		sum := binary.BigEndian.Uint64(value) + uint64(n)
		return b.Put([]byte(key), binary.BigEndian.AppendUint64(nil, sum))
	})
}

// DeleteLease removes a lease but not the keys attached to it. Those keys
// therefore remain on this member when the lease expires or is revoked.
func DeleteLease(dbPath string, leaseID int64) error {
	return editBucket(dbPath, "lease", func(b *bbolt.Bucket) error {
		key := binary.BigEndian.AppendUint64(nil, uint64(leaseID))
		if b.Get(key) == nil {
			return fmt.Errorf("lease %x not found", leaseID)
		}
		return b.Delete(key)
	})
}

// ChangeLeaseTTL sets the granted TTL of a lease. The TTL is encoded as a
// single-byte varint, so seconds must be less than 128.
func ChangeLeaseTTL(dbPath string, leaseID int64, seconds byte) error {
	return editBucket(dbPath, "lease", func(b *bbolt.Bucket) error {
		key := binary.BigEndian.AppendUint64(nil, uint64(leaseID))
		encoded := b.Get(key)
		if encoded == nil {
			return fmt.Errorf("lease %x not found", leaseID)
		}
		// Append a second TTL field to the message. If a protobuf field occurs
		// twice, the last occurrence wins.
		const ttlFieldTag = 2 << 3 // protobuf field 2, varint wire type
		return b.Put(key, append(slices.Clone(encoded), ttlFieldTag, seconds))
	})
}

// AddMalformedLease adds a lease that etcd cannot decode, so that the member fails to start.
func AddMalformedLease(dbPath string) error {
	return editBucket(dbPath, "lease", func(b *bbolt.Bucket) error {
		return b.Put(binary.BigEndian.AppendUint64(nil, 1), []byte{0xff})
	})
}

// ChangeUser replaces role with newRole in a user's stored entry. The names must have the same
// length, because the encoded protobuf is edited in place.
func ChangeUser(dbPath, user, role, newRole string) error {
	return replaceInEntry(dbPath, "authUsers", user, role, newRole)
}

// ChangeRole replaces prefix with newPrefix in a role's stored permissions. As with [ChangeUser],
// the two must have the same length.
func ChangeRole(dbPath, role, prefix, newPrefix string) error {
	return replaceInEntry(dbPath, "authRoles", role, prefix, newPrefix)
}

func replaceInEntry(dbPath, bucket, key, text, newText string) error {
	return editBucket(dbPath, bucket, func(b *bbolt.Bucket) error {
		value := b.Get([]byte(key))
		if !bytes.Contains(value, []byte(text)) {
			return fmt.Errorf("entry %q does not contain %q", key, text)
		}
		return b.Put([]byte(key), bytes.ReplaceAll(value, []byte(text), []byte(newText)))
	})
}

// DisableAuth disables authentication on this member only.
func DisableAuth(dbPath string) error {
	return editBucket(dbPath, "auth", func(b *bbolt.Bucket) error { return b.Put([]byte("authEnabled"), []byte{0}) })
}

// ZombieMemberID is the ID of the member that [AddZombieMember] adds.
const ZombieMemberID = 0xdeadbeef

// AddZombieMember adds a nonexistent member to this member's copy of the member
// list, as etcd issues 13196, 19557 and 20967 did. No process listens at the
// added member's URLs. Only etcd 3.6 and later load the member list from the
// backend database.
func AddZombieMember(dbPath string) error {
	const memberJSON = `{"id":%d,"name":"zombie",` +
		`"peerURLs":["http://127.0.0.1:2"],"clientURLs":["http://127.0.0.1:3"]}`
	return editBucket(dbPath, "members", func(b *bbolt.Bucket) error {
		return b.Put(fmt.Appendf(nil, "%x", ZombieMemberID), fmt.Appendf(nil, memberJSON, ZombieMemberID))
	})
}

// ReproduceIssue18667 reproduces https://github.com/etcd-io/etcd/issues/18667.
// It sends a transaction that puts putKey and reads getKey at a future
// revision. Every etcd version responds with ErrFutureRev, in which case it
// returns nil.
//
// Up to etcd 3.6.18, only the member that serves the request rejects the
// transaction. The other members skip the read, because no client is waiting
// for their result, and apply the put. From then on they are one revision
// ahead. In etcd 3.7 and later, no member applies the put.
func ReproduceIssue18667(ctx context.Context, client *clientv3.Client, getKey, putKey, value string) error {
	const futureRevision = 1 << 40
	_, err := client.Txn(ctx).
		Then(clientv3.OpPut(putKey, value), clientv3.OpGet(getKey, clientv3.WithRev(futureRevision))).
		Commit()
	if errors.Is(err, rpctypes.ErrFutureRev) {
		return nil
	}
	return fmt.Errorf("reproduce etcd issue 18667: want ErrFutureRev: %w",
		cmp.Or(err, errors.New("the transaction succeeded")))
}

// ReproduceIssue22376 reproduces https://github.com/etcd-io/etcd/issues/22376.
// It deletes and recreates the keys in one transaction and then compacts at
// that revision. This leaves every member with index entries whose records are
// missing from the backend, so any member that reads one of the keys exits. A
// member that restarts rebuilds its index and no longer has the keys.
//
// There must be at least one key, and the keys must be in ascending order. Any other key in the
// cluster that sorts after keys[0] is deleted. The caller must wait for the other members to finish
// the compaction.
func ReproduceIssue22376(ctx context.Context, client *clientv3.Client, keys ...string) error {
	ops := []clientv3.Op{clientv3.OpDelete(keys[0], clientv3.WithFromKey())}
	for _, key := range keys {
		if _, err := client.Put(ctx, key, "old"); err != nil {
			return err
		}
		ops = append(ops, clientv3.OpPut(key, "new"))
	}

	resp, err := client.Txn(ctx).Then(ops...).Commit()
	if err != nil {
		return err
	}
	_, err = client.Compact(ctx, resp.Header.Revision, clientv3.WithCompactPhysical())
	return err
}
