package snapshot

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sort"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// A record locates one revision of a key in the snapshot file.
type record struct {
	key      string
	revision int64
	// offset is the position of the encoded mvccpb.KeyValue in the file.
	offset int64
	// size is the length of the encoded mvccpb.KeyValue, or tombstoneSize if
	// the key was deleted.
	size int32
	// leaseIndex is the 1-based index of the key's lease in File.keyLeaseIDs,
	// or 0 if the key has no lease.
	leaseIndex int32
}

const tombstoneSize = -1

func (r record) isTombstone() bool { return r.size == tombstoneSize }

// buildIndex reads every page of the file. It indexes each key's latest record
// at or before revision, and loads the metadata.
func (f *File) buildIndex(ctx context.Context, revision int64) error {
	f.readRevision = revision
	f.writeRevisions = nil
	f.keyLeaseIDs = nil
	f.Metadata = Metadata{LeaseTTLs: map[int64]int64{}, members: map[string]memberEntry{}}

	// Key names account for most of the memory, so reuse the strings that are
	// already in the index.
	for i := range f.records {
		f.records[i] = record{key: f.records[i].key}
	}
	builder := indexBuilder{
		file:          f,
		reusedRecords: f.records,
		newKeyIndexes: map[string]int{},
		leaseIndexes:  map[int64]int32{},
	}

	bucketNames, err := f.db.walkBuckets(ctx, builder.addElement)
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case err != nil && f.HasChecksum:
		// The checksum matches, so the corruption predates the snapshot.
		return corruptFileErrorf("is damaged: %v. Its checksum is valid, so the member's database was already "+
			"corrupt. Take a snapshot from another member", err)
	case err != nil:
		return corruptFileErrorf("is damaged: %v", err)
	case !slices.Contains(bucketNames, "key"):
		return &Error{Message: "is a bbolt database, but does not contain etcd data"}
	}

	f.LastRecordRevision = builder.lastRevision
	// etcd computes its revision in the same way when it starts.
	f.Revision = max(builder.lastRevision, f.CompactRevision, 1)
	f.readRevision = min(f.readRevision, f.Revision)

	// Drop the reused keys for which no record was found.
	f.records = slices.DeleteFunc(f.records, func(rec record) bool { return rec.revision == 0 })
	slices.SortFunc(f.records, func(a, b record) int { return cmp.Compare(a.key, b.key) })
	return nil
}

// An indexBuilder holds the temporary state of [File.buildIndex].
type indexBuilder struct {
	file *File
	// reusedRecords is the sorted prefix of file.records that was carried over
	// from an earlier index. Only its keys are read.
	reusedRecords []record
	// newKeyIndexes maps every other key to its index in file.records.
	newKeyIndexes map[string]int
	// leaseIndexes maps a lease ID to its 1-based index in file.keyLeaseIDs.
	leaseIndexes map[int64]int32
	// lastRevision is the revision of the last record that was visited.
	lastRevision int64
}

// addElement adds one key-value pair of a bbolt bucket to the file's key index
// or to its metadata.
func (b *indexBuilder) addElement(bucket string, elem leafElement) error {
	if bucket == "key" {
		return b.addRecord(elem)
	}
	if bucket == "meta" {
		if name := string(elem.key); name == "scheduledCompactRev" || name == "finishedCompactRev" {
			revision, _, ok := parseRevision(elem.value)
			if !ok {
				return fmt.Errorf("the metadata field %s does not contain a valid revision", name)
			}
			b.file.CompactRevision = max(b.file.CompactRevision, revision)
		}
	}
	b.file.addMetadataEntry(bucket, elem.key, elem.value)
	return nil
}

// addRecord indexes an element of the "key" bucket. Elements are visited in
// revision order, so each one replaces any earlier record of the same key.
func (b *indexBuilder) addRecord(elem leafElement) error {
	f := b.file
	revision, isTombstone, ok := parseRevision(elem.key)
	if !ok {
		return errors.New("a record has an invalid revision")
	}
	b.lastRevision = revision
	if revision > f.readRevision {
		return nil
	}

	kv, err := parseKeyValue(elem.value)
	if err != nil {
		return fmt.Errorf("the record for revision %d cannot be decoded", revision)
	}
	if len(kv.Key) == 0 {
		// "etcdutl snapshot restore --bump-revision" writes an empty record.
		return nil
	}
	if f.visitRecord != nil {
		kv.ModRevision = revision // A tombstone stores only its key.
		f.visitRecord(Record{KV: kv, IsTombstone: isTombstone})
		return nil
	}

	if n := len(f.writeRevisions); n == 0 || f.writeRevisions[n-1] != revision {
		f.writeRevisions = append(f.writeRevisions, revision)
	}
	rec := record{revision: revision, offset: elem.valueOffset, size: int32(len(elem.value))}
	if isTombstone {
		rec.size = tombstoneSize
	}
	if kv.Lease != 0 {
		if b.leaseIndexes[kv.Lease] == 0 {
			f.keyLeaseIDs = append(f.keyLeaseIDs, kv.Lease)
			b.leaseIndexes[kv.Lease] = int32(len(f.keyLeaseIDs))
		}
		rec.leaseIndex = b.leaseIndexes[kv.Lease]
	}

	i := b.findOrAddKey(kv.Key)
	rec.key = f.records[i].key
	f.records[i] = rec
	return nil
}

// findOrAddKey returns the index of key in the file's records, and appends an
// empty record if the key is new.
func (b *indexBuilder) findOrAddKey(key []byte) int {
	reused := b.reusedRecords
	i := sort.Search(len(reused), func(i int) bool { return reused[i].key >= string(key) })
	if i < len(reused) && reused[i].key == string(key) {
		return i
	}
	if i, found := b.newKeyIndexes[string(key)]; found {
		return i
	}

	f := b.file
	i = len(f.records)
	f.records = append(f.records, record{key: string(key)})
	b.newKeyIndexes[f.records[i].key] = i
	return i
}

// parseRevision decodes a revision as etcd stores it: 8 bytes for the main
// revision, '_', 8 bytes for the sub-revision within the transaction, and a
// trailing 't' if the record is a tombstone.
func parseRevision(b []byte) (mainRevision int64, isTombstone, ok bool) {
	const encodedLen = 17
	isTombstone = len(b) == encodedLen+1 && b[encodedLen] == 't'
	if len(b) != encodedLen && !isTombstone {
		return 0, false, false
	}
	if b[8] != '_' {
		return 0, false, false
	}
	mainRevision = int64(binary.BigEndian.Uint64(b))
	return mainRevision, isTombstone, mainRevision > 0
}

// These are the protobuf field numbers of mvccpb.KeyValue.
const (
	fieldKey            = 1
	fieldCreateRevision = 2
	fieldModRevision    = 3
	fieldVersion        = 4
	fieldValue          = 5
	fieldLease          = 6
)

// parseKeyValue decodes an mvccpb.KeyValue without copying. The key and value
// of the result point into b.
func parseKeyValue(b []byte) (kvcheck.KV, error) {
	var kv kvcheck.KV
	for len(b) > 0 {
		field, wireType, n := protowire.ConsumeTag(b)
		if n < 0 {
			return kv, protowire.ParseError(n)
		}
		b = b[n:]

		switch wireType {
		case protowire.BytesType:
			var value []byte
			value, n = protowire.ConsumeBytes(b)
			switch field {
			case fieldKey:
				kv.Key = value
			case fieldValue:
				kv.Value = value
			}
		case protowire.VarintType:
			var value uint64
			value, n = protowire.ConsumeVarint(b)
			switch field {
			case fieldCreateRevision:
				kv.CreateRevision = int64(value)
			case fieldModRevision:
				kv.ModRevision = int64(value)
			case fieldVersion:
				kv.Version = int64(value)
			case fieldLease:
				kv.Lease = int64(value)
			}
		default:
			n = protowire.ConsumeFieldValue(field, wireType, b)
		}
		if n < 0 {
			return kv, protowire.ParseError(n)
		}
		b = b[n:]
	}
	return kv, nil
}
