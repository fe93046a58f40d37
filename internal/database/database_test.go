package database_test

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

const pageSize = etcdtest.PageSize

var littleEndian = binary.LittleEndian

func newPool() *database.Pool { return database.NewPool(database.DefaultMemoryLimit) }

func read(data []byte) (*database.DB, error) { return database.Read(bytes.NewReader(data), newPool()) }

func withChecksum(data []byte) []byte {
	sum := sha256.Sum256(data)
	return slices.Concat(data, sum[:])
}

func writeFile(t *testing.T, data []byte) string {
	path := filepath.Join(t.TempDir(), "db")
	require.NoError(t, os.WriteFile(path, data, 0o600))
	return path
}

// encodeKeys returns a database without a checksum, whose key number i has the
// revision i+2.
func encodeKeys(numKeys, valueSize int) []byte {
	contents := etcdtest.Database{OmitChecksum: true, Leases: []int64{7}, MemberIDs: []string{"1"}}
	for i := range int64(numKeys) {
		contents.Records = append(contents.Records, &mvccpb.KeyValue{
			Key: fmt.Appendf(nil, "/secret/%05d", i), Value: make([]byte, valueSize), ModRevision: i + 2, Version: 1,
		})
	}
	return testutil.Must(etcdtest.EncodeSnapshot(contents))
}

func revisionKey(revision int64) []byte {
	return append(binary.BigEndian.AppendUint64(nil, uint64(revision)), "_\x00\x00\x00\x00\x00\x00\x00\x00"...)
}

// update returns data after a transaction of bbolt, which also stores the freelist.
func update(t *testing.T, data []byte, change func(*bbolt.Tx) error) []byte {
	path := writeFile(t, data)
	db := testutil.Must(bbolt.Open(path, 0o600, &bbolt.Options{NoSync: true, NoGrowSync: true}))
	require.NoError(t, errors.Join(db.Update(change), db.Close()))
	return testutil.Must(os.ReadFile(path))
}

// setNumPages changes the size that the meta pages claim.
func setNumPages(data []byte, numPages uint64) []byte {
	for _, meta := range [][]byte{data[16:], data[pageSize+16:]} {
		littleEndian.PutUint64(meta[40:], numPages)
		checksum := fnv.New64a()
		_, _ = checksum.Write(meta[:56])
		littleEndian.PutUint64(meta[56:], checksum.Sum64())
	}
	return data
}

func expectDamage(t *testing.T, err error, want string) {
	t.Helper()
	var damage database.DamageError
	require.ErrorAs(t, err, &damage, "want damage that contains %q", want)
	assert.Contains(t, string(damage), want)
	assert.NotContains(t, string(damage), "secret", "the error reveals a key")
}

// Deletions leave free pages with old records, and with old headers whose overflow
// covers pages that are in use again.
func TestRead_AgreesWithBbolt(t *testing.T) {
	for seed := range uint64(12) {
		rng := rand.New(rand.NewPCG(seed, 0))
		options := &bbolt.Options{NoSync: true, NoGrowSync: true, NoFreelistSync: seed%2 == 0}
		options.PageSize = []int{1 << 10, 4 << 10, 64 << 10}[seed%3]
		bolt := testutil.Must(bbolt.Open(filepath.Join(t.TempDir(), "db"), 0o600, options))
		t.Cleanup(func() { _ = bolt.Close() })

		valueSizes := map[int64]int{}
		var revision int64
		churn := func(tx *bbolt.Tx) (err error) {
			const buckets = "alarm auth authRoles authUsers cluster key lease members members_removed meta"
			for name := range strings.FieldsSeq(buckets) {
				testutil.Must(tx.CreateBucketIfNotExists([]byte(name)))
			}
			keys, deletedShare := tx.Bucket([]byte("key")), rng.Float64()
			for _, old := range slices.Sorted(maps.Keys(valueSizes)) {
				if rng.Float64() < deletedShare {
					delete(valueSizes, old)
					err = errors.Join(err, keys.Delete(revisionKey(old)))
				}
			}
			for range rng.IntN(200) {
				revision++
				valueSizes[revision] = rng.IntN(1 << rng.IntN(15))
				kv := &mvccpb.KeyValue{Key: fmt.Append(nil, rng.IntN(50)), Value: make([]byte, valueSizes[revision])}
				err = errors.Join(err, keys.Put(revisionKey(revision), testutil.Must(proto.Marshal(kv))))
			}
			return err
		}

		for range 10 {
			require.NoError(t, bolt.Update(churn))
			var snapshot bytes.Buffer
			require.NoError(t, bolt.View(func(tx *bbolt.Tx) error {
				_, err := tx.WriteTo(&snapshot)
				return err
			}))
			onDisk, err := os.ReadFile(bolt.Path())
			require.NoError(t, err)
			files := map[bool][]byte{true: withChecksum(snapshot.Bytes()), false: onDisk}
			for hasChecksum, data := range files {
				db, err := read(data)
				require.NoError(t, err, "seed %d", seed)
				got := map[int64]int{}
				for _, r := range db.Records {
					got[r.Revision] = r.ValueSize
				}
				require.Equal(t, valueSizes, got, "seed %d", seed)
				require.Len(t, db.Records, len(got), "seed %d", seed)
				require.Equal(t, hasChecksum, db.HasChecksum, "seed %d", seed)
			}
		}
	}
}

// The checksum is valid, because etcd computes it from the damaged file.
func TestRead_FindsDamagedPages(t *testing.T) {
	var branchID uint64
	intact := update(t, encodeKeys(100, 100), func(tx *bbolt.Tx) error {
		branchID = uint64(tx.Bucket([]byte("key")).Root())
		return nil
	})
	testutil.Must(read(withChecksum(intact)))

	data := slices.Clone(intact)
	page := func(id uint64) []byte { return data[id*pageSize:][:pageSize] }
	meta, branch := page(0), page(branchID)
	if littleEndian.Uint64(page(1)[64:]) > littleEndian.Uint64(meta[64:]) {
		meta = page(1)
	}
	leafID := littleEndian.Uint64(branch[24:])
	leaf, freelist := page(leafID), page(littleEndian.Uint64(meta[48:]))
	before, _, _ := bytes.Cut(leaf, revisionKey(3))
	secondRecord := leaf[len(before):]
	malformed := fmt.Sprintf("page %d is malformed", leafID)

	for name, tc := range map[string]struct {
		damage func()
		want   string
	}{
		"one meta page":       {func() { meta[40]++ }, "a meta page"},
		"both meta pages":     {func() { clear(data[40 : 2*pageSize]) }, "both meta pages"},
		"zeroed page":         {func() { clear(leaf) }, malformed},
		"page ID":             {func() { leaf[0]++ }, malformed},
		"page type":           {func() { leaf[8] = 8 }, malformed},
		"fewer elements":      {func() { leaf[10]-- }, malformed},
		"too many elements":   {func() { leaf[11] = 0xff }, malformed},
		"overlapping span":    {func() { leaf[12]++ }, "used twice"},
		"huge span":           {func() { littleEndian.PutUint32(leaf[12:], math.MaxUint32) }, malformed},
		"huge value":          {func() { littleEndian.PutUint32(leaf[28:], math.MaxUint32) }, malformed},
		"record as a bucket":  {func() { leaf[16] = 1 }, "revision 2 cannot be decoded"},
		"order of records":    {func() { secondRecord[7] = 1 }, "out of order"},
		"revision":            {func() { secondRecord[8]++ }, "the revision of a record"},
		"wire type":           {func() { secondRecord[17] = 8 }, "revision 3 cannot be decoded"},
		"key in a branch":     {func() { branch[bytes.Index(branch, revisionKey(2))+7]++ }, "its parent lists"},
		"cycle":               {func() { littleEndian.PutUint64(branch[24:], branchID) }, "used twice"},
		"child out of bounds": {func() { branch[31] = 0xff }, "missing"},
		"used page is free":   {func() { littleEndian.PutUint64(freelist[16:], leafID) }, "used twice"},
		"free page ID":        {func() { freelist[23] = 0xff }, "list of free pages"},
		"length of freelist":  {func() { freelist[11] = 0xf0 }, "malformed"},
		"huge page count":     {func() { setNumPages(data, math.MaxUint64) }, "truncated"},
	} {
		t.Run(name, func(t *testing.T) {
			copy(data, intact)
			tc.damage()
			_, err := read(withChecksum(data))
			expectDamage(t, err, tc.want)
		})
	}
}

func TestRead_FindsWhatEtcdCannotDecode(t *testing.T) {
	intact := encodeKeys(1, 1)
	for bucket, keys := range map[string][]string{
		"alarm":           {"\xff"},
		"auth":            {"authRevision"},
		"authRoles":       {"secret"},
		"authUsers":       {"secret"},
		"cluster":         {"clusterVersion", "downgrade"},
		"key":             {string(revisionKey(2))},
		"lease":           {"\x00\x00\x00\x00\x00\x00\x00\x07"},
		"members":         {"1"},
		"members_removed": {"not hexadecimal"},
		"meta":            {"consistent_index", "term", "scheduledCompactRev", "confState", "storageVersion"},
	} {
		t.Run(bucket, func(t *testing.T) {
			for _, key := range keys {
				_, err := read(update(t, intact, func(tx *bbolt.Tx) error {
					return tx.Bucket([]byte(bucket)).Put([]byte(key), []byte{0xff})
				}))
				expectDamage(t, err, "cannot be decoded")
			}
			_, err := read(update(t, intact, func(tx *bbolt.Tx) error { return tx.DeleteBucket([]byte(bucket)) }))
			expectDamage(t, err, "is missing")
		})
	}
}

func TestRead_RejectsPagesThatAllOverlap(t *testing.T) {
	const numPages = 1024
	data := make([]byte, numPages*pageSize)
	copy(data, setNumPages(encodeKeys(1, 1), numPages)[:2*pageSize])
	for id := uint64(2); id < numPages; id++ {
		littleEndian.PutUint64(data[id*pageSize:], id)
		littleEndian.PutUint32(data[id*pageSize+12:], uint32(numPages-id-1))
	}
	if _, err := read(data); err == nil || !strings.Contains(err.Error(), "overlap") {
		t.Errorf("got the error %v, want one about overlapping pages", err)
	}
}

func TestRead_StaysWithinMemoryLimit(t *testing.T) {
	const limit = 1 << 20
	for name, tc := range map[string]struct {
		data []byte
		want error
	}{
		"many records":     {encodeKeys(20_000, 0), database.ErrTooLarge},
		"one huge page":    {encodeKeys(1, 4*limit), database.ErrTooLarge},
		"many long values": {encodeKeys(1000, 4000), nil},
	} {
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		pool := database.NewPool(limit)
		// Five members fit only because they share their records.
		for range 5 {
			if _, err := database.Read(bytes.NewReader(tc.data), pool); !errors.Is(err, tc.want) {
				t.Errorf("%s: got the error %v, want %v", name, err, tc.want)
			}
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		runtime.KeepAlive([]any{pool, tc.data})
		if after.HeapAlloc > before.HeapAlloc+limit {
			t.Errorf("%s: the pool holds %d bytes, want at most %d", name, after.HeapAlloc-before.HeapAlloc, limit)
		}
	}
}

func TestReadFile_DoesNotBlock(t *testing.T) {
	pipe, locked := filepath.Join(t.TempDir(), "pipe"), writeFile(t, encodeKeys(1, 1))
	require.NoError(t, syscall.Mkfifo(pipe, 0o600))
	lockHolder := testutil.Must(bbolt.Open(locked, 0o600, nil))
	defer func() { require.NoError(t, lockHolder.Close()) }()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for path, want := range map[string]string{
		pipe: "regular file", locked: "in use", t.TempDir(): "directory", writeFile(t, encodeKeys(1, 1)): "canceled",
	} {
		if _, err := database.ReadFile(ctx, path, newPool(), nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want %q", err, want)
		}
	}
}

// FuzzRead overwrites part of a valid file, because random bytes never pass the
// checksum of a meta page.
func FuzzRead(f *testing.F) {
	fromEtcd := testutil.Must(os.ReadFile("../check/testdata/voters-as-learners.db.gz"))
	fromEtcd = testutil.Must(io.ReadAll(testutil.Must(gzip.NewReader(bytes.NewReader(fromEtcd)))))
	files := [][]byte{encodeKeys(200, 1), encodeKeys(2, pageSize), fromEtcd[:len(fromEtcd)-sha256.Size]}
	for i, data := range files {
		for page := range len(data) / pageSize {
			f.Add(uint8(i), uint8(page), uint16(0), data[page*pageSize:][:64])
		}
	}
	f.Fuzz(func(t *testing.T, file, page uint8, offset uint16, patch []byte) {
		data := slices.Clone(files[int(file)%len(files)])
		copy(data[(int(page)*pageSize+int(offset))%len(data):], patch)
		db, err := read(data)
		if err != nil {
			return
		}
		database.CompareMemberLists([]database.MemberLists{{DB: db}})
		reread, err := read(data)
		require.NoError(t, err)
		sources := []database.Source{{DB: db, UpTo: db.Revision}, {DB: reread, ID: 1, UpTo: db.Revision}}
		database.Compare(sources, nil, func(f divergence.Finding) { t.Errorf("the file differs from itself: %+v", f) })
	})
}
