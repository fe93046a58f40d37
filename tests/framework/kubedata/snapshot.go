package kubedata

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"iter"
	"os"
	"slices"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// leaseTTLSeconds is a day instead of Kubernetes' hour, so that no key expires during a long run.
	leaseTTLSeconds = 24 * 60 * 60
	firstLeaseID    = 0x1234_0000_0000_0001

	// recordsPerTxn bounds the memory use, because bbolt keeps a transaction in memory until it commits.
	recordsPerTxn = 2000
)

// Records returns every stored revision of every key, oldest first.
func (s Set) Records() iter.Seq[*mvccpb.KeyValue] {
	return func(yield func(*mvccpb.KeyValue) bool) {
		revision := int64(1) // the revision of an empty cluster
		newRecord := func(kind Kind, i, version int) *mvccpb.KeyValue {
			revision++
			kv := &mvccpb.KeyValue{
				Key: []byte(kind.Key(i)), Value: kind.Value(i, version),
				CreateRevision: revision, ModRevision: revision, Version: int64(version),
			}
			if kind == Event && s.Leases > 0 {
				kv.Lease = firstLeaseID + int64(i*s.Leases/s.Events)
			}
			return kv
		}

		// Interleave the kinds, so that large and small values share pages as in a real file.
		createdAt := map[Kind][]int64{}
		counts := s.counts()
		rounds := slices.Max(counts)
		for round := range rounds {
			for kind, count := range counts {
				for i := round * count / rounds; i < (round+1)*count/rounds; i++ {
					if !yield(newRecord(Kind(kind), i, 1)) {
						return
					}
					createdAt[Kind(kind)] = append(createdAt[Kind(kind)], revision)
				}
			}
		}

		for i := range s.UpdatedPods {
			kv := newRecord(Pod, i, 2)
			kv.CreateRevision = createdAt[Pod][i]
			if !yield(kv) {
				return
			}
		}

		for n := range s.BusyEvents * s.BusyUpdates {
			i := n % s.BusyEvents
			kv := newRecord(Event, i, 2+n/s.BusyEvents)
			kv.CreateRevision = createdAt[Event][i]
			if !yield(kv) {
				return
			}
		}
	}
}

// WriteSnapshot writes the set to path, which must not exist, in the format of "etcdctl snapshot
// save". The file's member list is empty; "etcdutl snapshot restore" fills it in.
func (s Set) WriteSnapshot(ctx context.Context, path string) (err error) {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	db, err := bbolt.Open(path, 0o600, &bbolt.Options{NoSync: true, NoGrowSync: true, NoFreelistSync: true})
	if err != nil {
		return err
	}
	if err := errors.Join(s.fill(ctx, db), db.Close()); err != nil {
		return err
	}

	// A snapshot is the database followed by its checksum.
	checksum := sha256.New()
	if _, err := io.Copy(checksum, file); err != nil {
		return err
	}
	_, err = file.Write(checksum.Sum(nil))
	return err
}

func (s Set) fill(ctx context.Context, db *bbolt.DB) error {
	if err := db.Update(s.putMetadata); err != nil {
		return err
	}

	var batch []*mvccpb.KeyValue
	for kv := range s.Records() {
		if batch = append(batch, kv); len(batch) == recordsPerTxn {
			if err := errors.Join(ctx.Err(), putRecords(db, batch)); err != nil {
				return err
			}
			batch = batch[:0]
		}
	}
	return putRecords(db, batch)
}

// putMetadata creates etcd's buckets and the leases.
func (s Set) putMetadata(tx *bbolt.Tx) error {
	for _, name := range []string{
		"alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease", "members", "members_removed", "meta",
	} {
		if _, err := tx.CreateBucket([]byte(name)); err != nil {
			return err
		}
	}

	// The Go type of a stored lease is in etcd's server module, which the tests do not import.
	const idField, ttlField = 1, 2
	for i := range uint64(s.Leases) {
		id := firstLeaseID + i
		lease := protowire.AppendVarint(protowire.AppendTag(nil, idField, protowire.VarintType), id)
		lease = protowire.AppendVarint(protowire.AppendTag(lease, ttlField, protowire.VarintType), leaseTTLSeconds)
		if err := tx.Bucket([]byte("lease")).Put(binary.BigEndian.AppendUint64(nil, id), lease); err != nil {
			return err
		}
	}
	return nil
}

func putRecords(db *bbolt.DB, records []*mvccpb.KeyValue) error {
	return db.Update(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket([]byte("key"))
		bucket.FillPercent = 0.9 // as in etcd

		for _, kv := range records {
			value, err := proto.Marshal(kv)
			if err != nil {
				return err
			}
			// A record is stored under its revision, '_', and its position within the transaction.
			key := binary.BigEndian.AppendUint64(nil, uint64(kv.ModRevision))
			key = binary.BigEndian.AppendUint64(append(key, '_'), 0)
			if err := bucket.Put(key, value); err != nil {
				return err
			}
		}
		return nil
	})
}
