package database_test

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// hostileName begins the name of each file in an archive. No error may repeat it.
const hostileName = "../\x1b[2J\nhostile"

func gzipped(content []byte) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	testutil.Must(w.Write(content))
	testutil.Must(0, w.Close())
	return b.Bytes()
}

func zstdCompressed(content []byte) []byte {
	return testutil.Must(zstd.NewWriter(nil)).EncodeAll(content, nil)
}

func zipped(files ...[]byte) []byte {
	return zippedAs(zip.FileHeader{Name: hostileName, Method: zip.Deflate}, files...)
}

func zippedAs(template zip.FileHeader, files ...[]byte) []byte {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	for i, content := range files {
		header := template
		header.Name += fmt.Sprint(i)
		testutil.Must(testutil.Must(w.CreateHeader(&header)).Write(content))
	}
	testutil.Must(0, w.Close())
	return b.Bytes()
}

// tarred returns an archive with a directory, two links and the files.
func tarred(files ...[]byte) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	testutil.Must(0, w.WriteHeader(&tar.Header{Name: "PKI/", Typeflag: tar.TypeDir})) // "PK" also begins a zip archive
	for _, kind := range []byte{tar.TypeSymlink, tar.TypeLink} {
		testutil.Must(0, w.WriteHeader(&tar.Header{Name: "latest.db", Typeflag: kind, Linkname: "/dev/zero"}))
	}
	for i, content := range files {
		testutil.Must(0, w.WriteHeader(&tar.Header{Name: fmt.Sprint(hostileName, i), Size: int64(len(content))}))
		testutil.Must(w.Write(content))
	}
	testutil.Must(0, w.Close())
	return b.Bytes()
}

// sparseTar returns an archive of a file in which a hole follows content.
func sparseTar(t *testing.T, content []byte, size int64) []byte {
	testutil.RequireProgram(t, "tar")
	path := writeFile(t, content)
	require.NoError(t, os.Truncate(path, size))
	archive, err := exec.Command("tar", "--sparse", "-cf-", "-C", filepath.Dir(path), filepath.Base(path)).Output()
	require.NoError(t, err)
	return archive
}

// flipped returns a copy of data with one changed byte. A negative offset counts from the end.
func flipped(data []byte, offset int) []byte {
	data = slices.Clone(data)
	data[(len(data)+offset)%len(data)] ^= 0x40
	return data
}

func readFile(t *testing.T, data []byte) (*database.DB, error) {
	return database.ReadFile(t.Context(), writeFile(t, data), newPool(), nil)
}

func TestReadFile_RecognizesFormatsAndBadCopies(t *testing.T) {
	snapshot, state := withChecksum(encodeKeys(100, 100)), []byte(`{"desiredState":{}}`)
	skippableFrame := []byte("\x50\x2a\x4d\x18\x04\x00\x00\x00size")
	for format, data := range map[string][]byte{
		"plain":          snapshot,
		"gzip":           gzipped(snapshot),
		"zstd":           zstdCompressed(snapshot),
		"pzstd":          slices.Concat(skippableFrame, zstdCompressed(snapshot[:999]), zstdCompressed(snapshot[999:])),
		"zip":            zipped(snapshot),
		"zip with state": zipped(snapshot, state, nil),
		"tar":            tarred(state, snapshot, nil),
		"tar.gz":         gzipped(tarred(snapshot, state)),
		"tar.zst":        zstdCompressed(tarred(state, snapshot)),
	} {
		t.Run(format, func(t *testing.T) {
			db, err := readFile(t, data)
			require.NoError(t, err)
			assert.Len(t, db.Records, 100)
			assert.True(t, db.HasChecksum)
			assert.Equal(t, format != "plain", db.IsCompressed)
			for _, length := range []int{0, 300, len(data) / 2, len(data) - 1} {
				_, err := readFile(t, data[:length])
				expectDamage(t, err, "")
			}
			_, err = readFile(t, flipped(data, len(data)/2))
			expectDamage(t, err, "")
		})
	}
}

// Garbage elsewhere may be an encrypted backup, but not in a member's data directory.
func TestReadFile_ReportsGarbageInDataDirectoryAsDamage(t *testing.T) {
	path := filepath.Join(t.TempDir(), "member/snap/db")
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, bytes.Repeat([]byte("garbage!"), 8<<10), 0o600))
	_, err := database.ReadFile(t.Context(), path, database.NewPool(1<<30), nil)
	expectDamage(t, err, "the member's database is damaged")
}

func TestReadFile_ReadsSparseDatabase(t *testing.T) {
	db, err := readFile(t, sparseTar(t, encodeKeys(3, 1), 16<<20))
	if err != nil || len(db.Records) != 3 {
		t.Errorf("got %+v and the error %v, want 3 records", db, err)
	}
}

func TestReadFile_ReportsDamagedArchives(t *testing.T) {
	snapshot := withChecksum(encodeKeys(100, 100))
	archive := tarred(snapshot)
	padded := slices.Concat(archive, make([]byte, 2<<20))
	for name, data := range map[string][]byte{
		"gzip checksum":          flipped(gzipped(padded), -8),
		"zstd checksum":          flipped(zstdCompressed(padded), -1),
		"snapshot checksum":      gzipped(tarred(flipped(snapshot, -1))),
		"other file's checksum":  flipped(zippedAs(zip.FileHeader{}, make([]byte, 1<<20), snapshot), 500_000),
		"first meta page":        zipped(flipped(snapshot, 16), []byte("state")),
		"truncated snapshot":     gzipped(tarred(snapshot[:10000])),
		"empty snapshot":         zipped(nil),
		"tar header":             flipped(archive, 512),
		"tar cut between files":  archive[:len(archive)-1024],
		"garbage after the data": append(zstdCompressed(archive), "garbage"...),
	} {
		t.Run(name, func(t *testing.T) {
			_, err := readFile(t, data)
			expectDamage(t, err, "")
		})
	}
}

func TestReadFile_CancellationIsNotDamage(t *testing.T) {
	for _, data := range [][]byte{sparseTar(t, nil, 1<<30), zstdCompressed(encodeKeys(1, 1)), zipped(nil)} {
		ctx, cancel := context.WithCancel(t.Context())
		_, err := database.ReadFile(ctx, writeFile(t, data), newPool(), func(_, _ int64) { cancel() })
		if !errors.Is(err, context.Canceled) {
			t.Errorf("got the error %v, want a cancellation", err)
		}
		cancel()
	}
}

func TestReadFile_RecognizesZipThatK3sCanRestore(t *testing.T) {
	snapshot := encodeKeys(1, 1)
	for name, data := range map[string][]byte{
		"single file": zippedAs(zip.FileHeader{}, snapshot),
		"state file":  zippedAs(zip.FileHeader{}, snapshot, []byte("state")),
		"directory":   zippedAs(zip.FileHeader{Name: "backup/"}, snapshot),
		"gzip":        gzipped(snapshot),
	} {
		if got := testutil.Must(readFile(t, data)).IsSingleFileZip; got != (name == "single file") {
			t.Errorf("%s: IsSingleFileZip is %t", name, got)
		}
	}
}

// bsdtar pads its output to whole blocks when it writes to a pipe, and gzip(1) ignores the zeros.
func TestReadFile_AcceptsZerosAfterGzipStream(t *testing.T) {
	archive := tarred(withChecksum(encodeKeys(100, 100)))
	twoMembers := slices.Concat(gzipped(archive[:999]), gzipped(archive[999:]))
	for _, data := range [][]byte{gzipped(archive), twoMembers} {
		padded := slices.Concat(data, make([]byte, 5000))
		_, err := readFile(t, padded)
		require.NoError(t, err)

		_, err = readFile(t, flipped(padded, -1))
		expectDamage(t, err, "")
	}
}

// Entries that share their data would be decompressed once each, however small the archive is.
func TestReadFile_RejectsZipWhoseEntriesOverlap(t *testing.T) {
	archive := zipped([]byte("a"), []byte("b"), []byte("c"))
	const directoryEntry, compressedSizeOffset = "PK\x01\x02", 20
	for rest := archive; bytes.Contains(rest, []byte(directoryEntry)); rest = rest[1:] {
		start := bytes.Index(rest, []byte(directoryEntry))
		require.GreaterOrEqual(t, start, 0)
		rest = rest[start:]
		littleEndian.PutUint32(rest[compressedSizeOffset:], uint32(len(archive)/2))
	}

	_, err := readFile(t, archive)
	expectDamage(t, err, "overlap")
}

// These archives have no content, so reading beyond the header would report damage instead.
func TestReadFile_RefusesHugeFileAtItsHeader(t *testing.T) {
	for _, size := range []int64{256 << 30, math.MaxInt64} {
		var tarData, zipData bytes.Buffer
		require.NoError(t, tar.NewWriter(&tarData).WriteHeader(&tar.Header{Name: "db", Size: size}))
		w := zip.NewWriter(&zipData)
		testutil.Must(w.CreateRaw(&zip.FileHeader{Name: "db", UncompressedSize64: uint64(size) * 2}))
		require.NoError(t, w.Close())

		for _, data := range [][]byte{tarData.Bytes(), gzipped(tarData.Bytes()), zipData.Bytes()} {
			_, err := readFile(t, data)
			assert.ErrorContains(t, err, "expands")
		}
	}
}
