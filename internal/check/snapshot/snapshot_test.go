package snapshot_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

const boltPageSize = 4096

var allKeys = kvcheck.Range{Key: []byte{0}, End: []byte{0}}

func putRecord(key, value string, createRevision, modRevision, version int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key: []byte(key), Value: []byte(value),
		CreateRevision: createRevision, ModRevision: modRevision, Version: version,
	}
}

func tombstoneRecord(key string, revision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}
}

// sampleRecords returns enough writes to give a snapshot file leaf, branch and
// overflow pages. They leave 302 keys at revision 306.
func sampleRecords() []*mvccpb.KeyValue {
	records := []*mvccpb.KeyValue{
		putRecord("/a", "1", 2, 2, 1),
		putRecord("/b", "1", 3, 3, 1),
		putRecord("/a", "2", 2, 4, 2),
		tombstoneRecord("/b", 5),
	}
	for i := range int64(300) {
		records = append(records, putRecord(fmt.Sprintf("/k/%03d", i), strings.Repeat("x", int(i)), 6+i, 6+i, 1))
	}
	return append(records, putRecord("/large", strings.Repeat("y", 50_000), 306, 306, 1))
}

func writeSnapshot(t testing.TB, contents snapshottest.Contents) string {
	return snapshottest.Write(t, filepath.Join(t.TempDir(), "backup.db"), contents)
}

func openSnapshot(t testing.TB, path string) *snapshot.File {
	t.Helper()
	f, err := snapshot.Open(t.Context(), path, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(f.Close)
	return f
}

// formatKeys lists all keys of f as "key=value@modRevision", with each value
// truncated to three bytes.
func formatKeys(t testing.TB, f *snapshot.File) string {
	t.Helper()
	resp, err := f.Range(allKeys)
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, kv := range resp.KVs {
		fmt.Fprintf(&text, "%s=%.3s@%d ", kv.Key, kv.Value, kv.ModRevision)
	}
	return text.String()
}

func TestFile_ReadsLatestAndEarlierRevisions(t *testing.T) {
	f := openSnapshot(t, writeSnapshot(t, snapshottest.Contents{Records: sampleRecords()}))
	if f.Revision != 306 || f.CountKeys(allKeys) != 302 || !f.HasChecksum || f.CompactRevision != 0 {
		t.Errorf("got %+v with %d keys, want 302 keys at revision 306, a checksum and no compaction",
			f, f.CountKeys(allKeys))
	}
	got := formatKeys(t, f)
	if !strings.HasPrefix(got, "/a=2@4 /k/000=@6 /k/001=x@7 ") || !strings.HasSuffix(got, "/large=yyy@306 ") {
		t.Errorf("unexpected keys at the latest revision: %s", got)
	}

	for revision, want := range map[int64]string{3: "/a=1@2 /b=1@3 ", 4: "/a=2@4 /b=1@3 ", 5: "/a=2@4 "} {
		if err := f.SeekRevision(t.Context(), revision); err != nil {
			t.Fatal(err)
		}
		if got := formatKeys(t, f); got != want || f.Revision != 306 {
			t.Errorf("after SeekRevision(%d): keys = %q, Revision = %d, want %q and 306",
				revision, got, f.Revision, want)
		}
	}
}

// The empty record that --bump-revision writes raises the revision, but is not
// a key. If the newest writes were deletions and have been compacted, the file
// is at the compact revision.
func TestOpen_RevisionOfBumpedCompactedAndEmptyFiles(t *testing.T) {
	const bumpedRevision = 1_000_000_002
	for name, tc := range map[string]struct {
		contents     snapshottest.Contents
		wantRevision int64
	}{
		"bumped": {
			contents: snapshottest.Contents{
				Records:         []*mvccpb.KeyValue{putRecord("/a", "1", 2, 2, 1), {ModRevision: bumpedRevision}},
				CompactRevision: bumpedRevision,
			},
			wantRevision: bumpedRevision,
		},
		"compacted": {
			contents: snapshottest.Contents{
				Records:         []*mvccpb.KeyValue{putRecord("/a", "1", 2, 2, 1)},
				CompactRevision: 9,
			},
			wantRevision: 9,
		},
	} {
		f := openSnapshot(t, writeSnapshot(t, tc.contents))
		if f.Revision != tc.wantRevision || f.CompactRevision != tc.wantRevision || f.CountKeys(allKeys) != 1 {
			t.Errorf("%s: got %+v with %d keys, want 1 key at revision %d",
				name, f, f.CountKeys(allKeys), tc.wantRevision)
		}
	}

	empty := openSnapshot(t, writeSnapshot(t, snapshottest.Contents{}))
	if empty.Revision != 1 || empty.CountKeys(allKeys) != 0 {
		t.Errorf("empty snapshot: got %+v with %d keys, want no keys at revision 1", empty, empty.CountKeys(allKeys))
	}
}

// nonEtcdDatabase returns a valid bbolt database that has none of etcd's
// buckets.
func nonEtcdDatabase(t *testing.T) []byte {
	t.Helper()
	path := filepath.Join(t.TempDir(), "other")
	db, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		_, err := tx.CreateBucket([]byte("v1"))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

func TestOpen_ExplainsWhyFileIsUnusable(t *testing.T) {
	valid, err := os.ReadFile(writeSnapshot(t, snapshottest.Contents{Records: sampleRecords()}))
	if err != nil {
		t.Fatal(err)
	}
	bitFlipped := bytes.Clone(valid)
	bitFlipped[len(valid)/2] ^= 1

	for name, tc := range map[string]struct {
		content     []byte
		wantPrefix  string
		wantCorrupt bool
	}{
		"truncated to half":      {valid[:len(valid)/2], "is truncated: it has ", true},
		"truncated to 100 bytes": {valid[:100], "is truncated: it has ", true},
		"empty":                  {nil, "is empty", true},
		"flipped bit":            {bitFlipped, "is damaged: its checksum does not match", true},
		"zeroed meta pages":      {append(make([]byte, 8192), valid[8192:]...), "is not an etcd snapshot", false},
		"zip":                    {append([]byte("PK\x03\x04"), valid...), "is a zip archive", false},
		"gzip":                   {append([]byte("\x1f\x8b\x08"), valid...), "is compressed with gzip", false},
		"text":                   {[]byte("{}"), "is not an etcd snapshot", false},
		"other bbolt database":   {nonEtcdDatabase(t), "is a bbolt database", false},
	} {
		path := filepath.Join(t.TempDir(), "backup.db")
		if err := os.WriteFile(path, tc.content, 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := snapshot.Open(t.Context(), path, nil)
		fileErr, ok := err.(*snapshot.Error) //nolint:errorlint // Open must not wrap the error.
		if !ok || !strings.HasPrefix(fileErr.Message, tc.wantPrefix) || fileErr.Corrupt != tc.wantCorrupt {
			t.Errorf("%s: error = %#v, want prefix %q and Corrupt = %v", name, err, tc.wantPrefix, tc.wantCorrupt)
		}
	}

	pipe := filepath.Join(t.TempDir(), "pipe")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	for path, wantPrefix := range map[string]string{
		pipe:              "is not a regular file",
		t.TempDir():       "is not an etcd data directory",
		pipe + ".missing": "cannot be read: no such file or directory",
	} {
		_, err := snapshot.Open(t.Context(), path, nil)
		if err == nil || !strings.HasPrefix(err.Error(), wantPrefix) {
			t.Errorf("Open(%q) error = %v, want prefix %q", path, err, wantPrefix)
		}
	}
}

func TestOpen_AcceptsDatabaseFileUnlessInUse(t *testing.T) {
	path := writeSnapshot(t, snapshottest.Contents{Records: sampleRecords(), OmitChecksum: true})
	if f := openSnapshot(t, path); f.HasChecksum || f.CountKeys(allKeys) != 302 {
		t.Errorf("got %+v, want 302 keys and no checksum", f)
	}

	// Lock the file as a running etcd would.
	db, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = db.Close() }()
	_, err = snapshot.Open(t.Context(), path, nil)
	if err == nil || !strings.Contains(err.Error(), "take a snapshot") {
		t.Errorf("error for a locked database = %v, want advice to take a snapshot", err)
	}
}

// If the elements of a page could overlap, a small file could make the reader
// decode the same bytes many times and keep a copy of them each time.
func TestOpen_RejectsOverlappingPageElements(t *testing.T) {
	const (
		leafPageFlag        = 2
		secondElementOffset = 32
	)
	// Embed a complete element in the value of the first record.
	innerKey := []byte("\x00\x00\x00\x00\x00\x00\x00\x03_\x00\x00\x00\x00\x00\x00\x00\x00")
	innerValue, err := proto.Marshal(putRecord("/inner", "x", 3, 3, 1))
	if err != nil {
		t.Fatal(err)
	}
	innerElement := slices.Concat(innerKey, innerValue)
	records := []*mvccpb.KeyValue{
		putRecord("/a", string(innerElement), 2, 2, 1),
		putRecord("/b", strings.Repeat("y", 2000), 3, 3, 1),
	}
	path := writeSnapshot(t, snapshottest.Contents{Records: records, OmitChecksum: true})
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	// Point the header of the second element at the embedded one.
	patchedPages := 0
	for page := range slices.Chunk(content, boltPageSize) {
		innerOffset := bytes.Index(page, innerElement)
		flags, numElements := page[8], page[10]
		if innerOffset > 0 && flags == leafPageFlag && numElements == 2 {
			header := page[secondElementOffset:]
			binary.LittleEndian.PutUint32(header[4:], uint32(innerOffset-secondElementOffset))
			binary.LittleEndian.PutUint32(header[12:], uint32(len(innerValue)))
			patchedPages++
		}
	}
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}

	_, err = snapshot.Open(t.Context(), path, nil)
	if patchedPages == 0 || err == nil || !strings.Contains(err.Error(), "elements of the page overlap") {
		t.Errorf("after patching %d pages, error = %v, want overlapping elements", patchedPages, err)
	}
}

// FuzzFile reads snapshot files that are truncated or have overwritten bytes.
// Reading may fail, but must not panic, hang or exhaust memory.
func FuzzFile(f *testing.F) {
	records := sampleRecords()[:200]
	records = append(records, putRecord("/large", strings.Repeat("y", 9000), 306, 306, 1))
	valid, err := os.ReadFile(writeSnapshot(f, snapshottest.Contents{Records: records, OmitChecksum: true}))
	if err != nil {
		f.Fatal(err)
	}

	f.Add(uint32(0), []byte{}, uint32(0))
	for page := range uint32(len(valid) / boltPageSize) {
		// Corrupt the page's ID, flags, element count and overflow count, and
		// each field of its first element.
		for _, offset := range []uint32{0, 8, 10, 12, 16, 20, 24, 28} {
			f.Add(page*boltPageSize+offset, []byte{0xff, 0xff, 0xff, 0xff}, uint32(0))
		}
		// If this is a branch page, make it its own child.
		f.Add(page*boltPageSize+24, []byte{byte(page)}, page*100)
	}

	path := filepath.Join(f.TempDir(), "backup.db")
	f.Fuzz(func(t *testing.T, offset uint32, patch []byte, truncateBy uint32) {
		content := bytes.Clone(valid)
		size := uint32(len(content))
		copy(content[offset%size:], patch)
		if err := os.WriteFile(path, content[:size-truncateBy%size], 0o600); err != nil {
			t.Fatal(err)
		}
		file, err := snapshot.Open(t.Context(), path, nil)
		if err != nil {
			return
		}
		defer file.Close()
		_, _ = file.Range(allKeys)
	})
}

// BenchmarkMillionKeys opens a 2 GB snapshot file with a million keys. Set
// PARALLAX_LARGE to a path to keep the file, for example to measure how much
// time and memory "parallax check" needs for several such files:
//
//	PARALLAX_LARGE=/tmp/large.db go test ./internal/check/snapshot -run=- -bench=MillionKeys -benchtime=1x
//	/usr/bin/time -f '%M KiB, %e s' bin/parallax check-snapshot /tmp/large.db /tmp/large.db /tmp/large.db
func BenchmarkMillionKeys(b *testing.B) {
	path := os.Getenv("PARALLAX_LARGE")
	if path == "" {
		path = filepath.Join(b.TempDir(), "large.db")
	}
	value := strings.Repeat("a pod's status ", 120) // Two records of this size fill a page.
	records := func(yield func(*mvccpb.KeyValue) bool) {
		for i := range int64(1_000_000) {
			key := fmt.Sprintf("/registry/pods/namespace-%03d/deployment-5d8c6b9f7d-%08d", i%700, i*7919%1_000_000)
			if !yield(putRecord(key, fmt.Sprint(i, value), 2+i, 2+i, 1)) {
				return
			}
		}
	}
	if _, err := os.Stat(path); err != nil {
		snapshottest.WriteSeq(b, path, snapshottest.Contents{}, records)
	}

	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	for b.Loop() {
		f, err := snapshot.Open(b.Context(), path, nil)
		if err != nil {
			b.Fatal(err)
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/(1<<20), "MiB-held")
		b.ReportMetric(float64(f.CountKeys(allKeys)), "keys")
		f.Close()
	}
}

// A cluster keeps its ID when its members are replaced one by one, but gets a
// new one when it is restored with a new token. The long IDs in this test come
// from real clusters.
func TestIsOtherCluster_DistinguishesRestoreFromMemberReplacement(t *testing.T) {
	const originalClusterID, newClusterID = 0x977cedf549b10223, 0x20f220245de71ff5
	f := openSnapshot(t, writeSnapshot(t, snapshottest.Contents{
		Records:          sampleRecords(),
		MemberIDs:        []string{"1cc1ea730df26df3", "26d395456bad89dc", "7"},
		RemovedMemberIDs: []string{"92a7b957a3a577ce"},
	}))
	for name, tc := range map[string]struct {
		clusterID uint64
		memberIDs []quorum.MemberID
		want      bool
	}{
		"one original member remains":       {newClusterID, []quorum.MemberID{0x26d395456bad89dc, 8}, false},
		"all members were replaced":         {originalClusterID, []quorum.MemberID{8, 9}, false},
		"restored with a new token":         {newClusterID, []quorum.MemberID{8, 9}, true},
		"current members are unknown":       {newClusterID, nil, false},
		"restored with a removed member ID": {newClusterID, []quorum.MemberID{0x92a7b957a3a577ce}, false},
	} {
		if got := f.IsOtherCluster(tc.clusterID, tc.memberIDs); got != tc.want {
			t.Errorf("%s: IsOtherCluster() = %v, want %v", name, got, tc.want)
		}
	}
}
