package database

import (
	"archive/tar"
	"archive/zip"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"io"
	"io/fs"
	"strings"

	"github.com/klauspost/compress/zstd"
)

// A backup may come from an account that root does not trust. Nothing is extracted to disk, no
// error repeats a name from an archive, and these limits bound the memory and the work.
const (
	maxArchiveFiles     = 10_000
	maxZipDirectorySize = 1 << 20
	// maxZstdWindow is also the most that the zstd command accepts by default.
	maxZstdWindow = 128 << 20
	// maxExpansion limits the decompressed size, as a multiple of the memory limit. A limit on the
	// compression ratio would reject real databases, which can consist mostly of zeros.
	maxExpansion = 32
)

// An archiveError explains why a file that may well be intact cannot be checked.
type archiveError string

func (e archiveError) Error() string { return string(e) + "; extract the snapshot, and use that file" }

const (
	errNoSnapshot    archiveError = "the archive has no etcd snapshot, unless it is encrypted or compressed again"
	errTwoDatabases  archiveError = "the archive has more than one database"
	errLongFileList  archiveError = "the archive's list of files is too long"
	errUnsupported   archiveError = "the archive is encrypted or has an unsupported compression method"
	errZstdWindow    archiveError = "its zstd window needs too much memory"
	errExpandsTooFar archiveError = "it expands to far more data than the memory limit allows"
)

// errArchiveTruncated must differ from ErrTruncated, which input.finish takes for the regular
// end of a snapshot.
const errArchiveTruncated DamageError = "the archive is truncated"

// readBackup recognizes the format of file by its content, and reads the database in it.
func readBackup(ctx context.Context, file *io.SectionReader, pool *Pool) (*DB, error) {
	const bufferSize = 1 << 20
	buffered := bufio.NewReaderSize(file, bufferSize)
	start, _ := buffered.Peek(tarHeaderSize) // an error recurs with the next read

	switch {
	case isTar(start):
		return readStream(ctx, buffered, pool)

	case hasMagic(start, 0, "PK\x03\x04"), hasMagic(start, 0, "PK\x05\x06"):
		return readZip(ctx, file, pool)

	case hasMagic(start, 0, "\x1f\x8b"):
		content, err := gzip.NewReader(buffered)
		if err != nil {
			return nil, classify(err)
		}
		return readStream(ctx, content, pool)

	// pzstd starts with a skippable frame, whose first byte varies.
	case hasMagic(start, 0, "\x28\xb5\x2f\xfd"), hasMagic(start, 1, "\x2a\x4d\x18"):
		// Each frame chooses its own window, so reserve the largest window that is allowed.
		window := min(pool.limit/8, maxZstdWindow)
		pool.usedBytes += window
		defer func() { pool.usedBytes -= window }()

		content, err := zstd.NewReader(buffered,
			zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(uint64(window)))
		if err != nil {
			return nil, err
		}
		defer content.Close()
		return readStream(ctx, content, pool)
	}
	return Read(buffered, pool)
}

const tarHeaderSize = 512

func isTar(start []byte) bool { return hasMagic(start, 257, "ustar") }

func hasMagic(data []byte, offset int, magic string) bool {
	return len(data) > offset && bytes.HasPrefix(data[offset:], []byte(magic))
}

// readStream reads decompressed content, which is either a database or a tar archive.
func readStream(ctx context.Context, content io.Reader, pool *Pool) (*DB, error) {
	buffered := bufio.NewReader(content)
	start, err := buffered.Peek(tarHeaderSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, classify(err)
	}
	stream := &guardedReader{ctx: ctx, source: buffered, memoryLimit: pool.limit}
	if !isTar(start) {
		return Read(stream, pool)
	}

	archive := tar.NewReader(stream)
	return findDatabase(ctx, pool, func() (io.Reader, error) {
		// Links, directories and devices read as empty files.
		if _, err := archive.Next(); !errors.Is(err, io.EOF) {
			return archive, err
		}
		// Next also returns io.EOF if the stream ends before the end-of-archive marker.
		if errors.Is(stream.err, io.EOF) {
			return nil, errArchiveTruncated
		}
		// The checksum of gzip or zstd comes after that marker.
		if _, err := io.Copy(io.Discard, stream); err != nil {
			return nil, err
		}
		return nil, io.EOF
	})
}

func readZip(ctx context.Context, file *io.SectionReader, pool *Pool) (*DB, error) {
	limiter := &zipDirectoryLimiter{source: file}
	archive, err := zip.NewReader(limiter, file.Size())
	if err != nil {
		return nil, classify(err)
	}
	limiter.isLoaded = true

	unread := archive.File
	db, err := findDatabase(ctx, pool, func() (io.Reader, error) {
		if len(unread) == 0 {
			return nil, io.EOF
		}
		next := unread[0]
		unread = unread[1:]

		const encryptedFlag = 0x1
		if next.Flags&encryptedFlag != 0 {
			return nil, errUnsupported
		}
		content, err := next.Open() // it holds only memory, so it need not be closed
		if errors.Is(err, io.EOF) { // the directory points beyond the end of the file
			return nil, errArchiveTruncated
		}
		return content, err
	})
	if err != nil {
		return nil, err
	}
	db.IsSingleFileZip = len(archive.File) == 1 && !strings.Contains(archive.File[0].Name, "/")
	return db, nil
}

// findDatabase reads every file of an archive, and returns the only database among them.
// nextFile returns io.EOF after the last file.
func findDatabase(ctx context.Context, pool *Pool, nextFile func() (io.Reader, error)) (*DB, error) {
	var db *DB
	var dbErr error
	// The files share one size limit. The guard on a tar stream does not replace this guard,
	// because the holes of a sparse file take no room in the stream.
	content := &guardedReader{ctx: ctx, memoryLimit: pool.limit}

	for numFiles := range maxArchiveFiles + 1 {
		file, err := nextFile()
		switch {
		case err == nil:
		case !errors.Is(err, io.EOF):
			return nil, classify(err)
		case db != nil || dbErr != nil:
			return db, dbErr
		case numFiles == 1 && content.size == 0:
			return nil, DamageError("its only file is empty")
		default:
			return nil, errNoSnapshot
		}

		content.source, content.err = file, nil
		sizeBefore := content.size
		candidate, err := Read(content, pool)
		// Read stops early at a file that is not a database, but zip verifies a checksum only at the end.
		if _, err := io.Copy(io.Discard, content); err != nil {
			return nil, err
		}

		switch {
		case errors.Is(err, ErrNotDatabase), content.size == sizeBefore:
		case db != nil || dbErr != nil:
			return nil, errTwoDatabases
		default:
			// Keep looking after an error, because this could be another program's bbolt file.
			db, dbErr = candidate, err
		}
	}
	return nil, errLongFileList
}

// A guardedReader reads the output of a decoder. It stops a decompression bomb, and
// classifies the decoder's errors.
type guardedReader struct {
	ctx         context.Context
	source      io.Reader
	memoryLimit int64
	size        int64 // the bytes read so far
	err         error // the first error, which later reads repeat
}

func (r *guardedReader) Read(p []byte) (n int, err error) {
	switch {
	case r.err != nil:
	case r.ctx.Err() != nil:
		r.err = r.ctx.Err()
	case r.size/maxExpansion > r.memoryLimit:
		r.err = errExpandsTooFar
	default:
		n, r.err = r.source.Read(p)
		r.size += int64(n)
		if r.err != nil && !errors.Is(r.err, io.EOF) {
			r.err = classify(r.err)
		}
	}
	return n, r.err
}

// classify decides whether a decoder's error means that the file is damaged. It lists the errors
// that do not, because most of zstd's errors about malformed input have no type.
func classify(err error) error {
	switch {
	case errors.As(err, new(DamageError)), errors.As(err, new(archiveError)), errors.As(err, new(*fs.PathError)),
		errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return err
	case errors.Is(err, zstd.ErrWindowSizeExceeded), errors.Is(err, zstd.ErrDecoderSizeExceeded):
		return errZstdWindow
	case errors.Is(err, zip.ErrAlgorithm), errors.Is(err, zstd.ErrUnknownDictionary):
		return errUnsupported
	case errors.Is(err, tar.ErrFieldTooLong):
		return errLongFileList
	case errors.Is(err, io.ErrUnexpectedEOF):
		return errArchiveTruncated
	}
	return damagef("it cannot be decompressed (%v)", err)
}

// A zipDirectoryLimiter bounds the memory of [zip.NewReader], which loads the whole directory.
type zipDirectoryLimiter struct {
	source   io.ReaderAt
	size     int  // the bytes read so far
	isLoaded bool // ends the limits
}

func (r *zipDirectoryLimiter) ReadAt(p []byte, offset int64) (int, error) {
	n, err := r.source.ReadAt(p, offset)
	if r.isLoaded {
		return n, err
	}
	r.size += n

	// NewReader allocates a pointer for each file that the zip64 end record claims, before it
	// reads the directory.
	const endRecordSize, numFilesOffset = 56, 32
	isEndRecord := n == endRecordSize && hasMagic(p, 0, "PK\x06\x06")
	if r.size > maxZipDirectorySize || (isEndRecord && byteOrder.Uint64(p[numFilesOffset:]) > maxArchiveFiles) {
		return 0, errLongFileList
	}
	return n, err
}
