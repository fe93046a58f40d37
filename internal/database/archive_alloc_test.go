//go:build !race

// These tests measure allocations, which the race detector inflates. It makes a sync.Pool drop a
// quarter of its items, so io.Discard allocates about 60 MB of buffers for an archive of 10,000
// files. "make test" runs these tests, and "make test-race" does not.

package database_test

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// archiveMemoryLimit is far below the default, so that a decompression bomb is refused quickly.
const archiveMemoryLimit = 16 << 20

// expectRefusal checks that ReadFile refuses the file at path without calling it damaged, and stays
// within archiveMemoryLimit. It measures total allocations instead of the live heap, so that the
// result does not depend on when the garbage collector runs.
func expectRefusal(t *testing.T, path, want string) {
	t.Helper()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := database.ReadFile(t.Context(), path, database.NewPool(archiveMemoryLimit), nil)
	runtime.ReadMemStats(&after)

	if assert.Error(t, err) {
		assert.Contains(t, err.Error(), want)
		assert.NotErrorAs(t, err, new(database.DamageError), "want a refusal")
	}
	if strings.Contains(fmt.Sprint(err), "hostile") {
		t.Errorf("the error %q has a name from the archive", err)
	}
	if allocated := after.TotalAlloc - before.TotalAlloc; allocated > archiveMemoryLimit {
		t.Errorf("allocated %d bytes, want at most %d", allocated, archiveMemoryLimit)
	}
}

func TestReadFile_RefusesHostileArchives(t *testing.T) {
	snapshot := withChecksum(encodeKeys(100, 100))
	zeros := bytes.Repeat(zstdCompressed(make([]byte, 1<<20)), 1024)
	var longName bytes.Buffer
	header := &tar.Header{Name: strings.Repeat("n", 2<<20), Format: tar.FormatGNU}
	require.NoError(t, tar.NewWriter(&longName).WriteHeader(header))
	unknownMethod := zipped(snapshot)
	unknownMethod = flipped(unknownMethod, bytes.LastIndex(unknownMethod, []byte("PK\x01\x02"))+10)

	for name, tc := range map[string]struct {
		data []byte
		want string
	}{
		"text":                   {[]byte("text"), "not an etcd snapshot"},
		"zeros":                  {zeros, "not an etcd snapshot"},
		"gzip twice":             {gzipped(gzipped(snapshot)), "not an etcd snapshot"},
		"empty zip":              {zipped(), "no etcd snapshot"},
		"only links":             {tarred(), "no etcd snapshot"},
		"nested archives":        {tarred(tarred(snapshot), zipped(snapshot), gzipped(snapshot)), "no etcd snapshot"},
		"two databases in zip":   {zipped(snapshot, snapshot), "more than one database"},
		"two databases in tar":   {tarred(snapshot[:10000], snapshot), "more than one database"},
		"encrypted zip":          {zippedAs(zip.FileHeader{Flags: 1}, []byte("secret")), "encrypted"},
		"unknown zip method":     {unknownMethod, "compression method"},
		"bomb after a database":  {slices.Concat(zstdCompressed(snapshot), zeros), "expands"},
		"bomb after an archive":  {slices.Concat(zstdCompressed(tarred(snapshot)), zeros), "expands"},
		"sparse bomb":            {sparseTar(t, nil, 1<<30), "expands"},
		"zstd window of 256 MiB": {[]byte("\x28\xb5\x2f\xfd\x00\x90\x09\x00\x00x"), "zstd window"},
		"zstd segment of 1 GiB":  {[]byte("\x28\xb5\x2f\xfd\xa0\x00\x00\x00\x40\x09\x00\x00x"), "zstd window"},
		"huge tar header":        {longName.Bytes(), "list of files"},
		"many tar headers":       {tarred(make([][]byte, 20_000)...), "list of files"},
		"many zip headers":       {zippedAs(zip.FileHeader{}, make([][]byte, 100_000)...), "list of files"},
		"huge zip headers": {
			zippedAs(zip.FileHeader{Name: strings.Repeat("n", 60_000)}, make([][]byte, 50)...), "list of files",
		},
	} {
		t.Run(name, func(t *testing.T) { expectRefusal(t, writeFile(t, tc.data), tc.want) })
	}
}

// archive/zip trusts an archive's file count and allocates memory for it, as long as the archive is
// large enough to hold that many files. A sparse file is large enough and takes almost no disk space.
func TestReadFile_RefusesZipThatClaimsMillionsOfFiles(t *testing.T) {
	const size, numFiles = 1 << 30, 30_000_000
	end := make([]byte, 56+20+22) // the zip64 end record, its locator, and the original end record
	copy(end, "PK\x06\x06")
	littleEndian.PutUint64(end[32:], numFiles)
	copy(end[56:], "PK\x06\x07")
	littleEndian.PutUint64(end[64:], size)
	littleEndian.PutUint32(end[72:], 1)
	copy(end[76:], "PK\x05\x06\x00\x00\x00\x00\xff\xff\xff\xff")

	file := testutil.Must(os.OpenFile(writeFile(t, []byte("PK\x03\x04")), os.O_WRONLY, 0))
	defer file.Close()
	testutil.Must(file.WriteAt(end, size))
	expectRefusal(t, file.Name(), "list of files")
}
