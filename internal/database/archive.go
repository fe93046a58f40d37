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

// Limits on the memory and work that an archive can cause. Parallax may be running as root on a
// backup that an untrusted account wrote. For the same reason, nothing is extracted to disk, and
// errors never include a file name from the archive.
const (
	maxArchiveFiles     = 10_000
	maxZipDirectorySize = 1 << 20
	// maxZstdWindow matches the default limit of the zstd command.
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

// errArchiveTruncated must be distinct from ErrTruncated, which input.finish treats as a normal
// EOF.
const errArchiveTruncated DamageError = "the archive is truncated"

// readBackup detects the format of file from its magic number, and reads the database in it.
func readBackup(ctx context.Context, file *io.SectionReader, pool *Pool) (*DB, error) {
	const bufferSize = 1 << 20
	buffered := bufio.NewReaderSize(file, bufferSize)
	start, _ := buffered.Peek(tarHeaderSize) // an error recurs with the next read

	switch {
	case isTar(start):
		// Test for tar first. It starts with a file name, which could look like any magic number.
		return readStream(ctx, buffered, pool)

	case hasMagic(start, 0, "PK\x03\x04"), hasMagic(start, 0, "PK\x05\x06"):
		// The second signature starts an empty zip archive.
		return readZip(ctx, file, pool)

	case hasMagic(start, 0, "\x1f\x8b"):
		content, err := gzip.NewReader(buffered)
		if err != nil {
			return nil, classify(err)
		}
		return readStream(ctx, paddedGzip{content, buffered}, pool)

	// A zstd file starts with a regular frame or, if pzstd wrote it, with a skippable frame. The
	// first byte of a skippable frame's magic number varies.
	case hasMagic(start, 0, "\x28\xb5\x2f\xfd"), hasMagic(start, 1, "\x2a\x4d\x18"):
		// Each frame chooses its own window, so reserve the largest window that is allowed. The
		// window counts against the memory limit, so cap it at an eighth to leave room for records.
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

// A paddedGzip skips zeros after a gzip stream, as gzip(1) does. bsdtar pads its output with them.
type paddedGzip struct {
	stream *gzip.Reader
	source *bufio.Reader
}

func (r paddedGzip) Read(p []byte) (int, error) {
	// Stop at the end of each stream, because gzip.Reader would take the padding for a bad header.
	r.stream.Multistream(false)
	n, err := r.stream.Read(p)
	if !errors.Is(err, io.EOF) {
		return n, err
	}

	for {
		b, err := r.source.ReadByte()
		if err != nil {
			return n, err
		}
		if b != 0 { // another stream follows
			return n, errors.Join(r.source.UnreadByte(), r.stream.Reset(r.source))
		}
	}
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
		header, err := archive.Next()
		if err == nil && expandsTooFar(uint64(header.Size), pool.limit) {
			return nil, errExpandsTooFar
		}
		if !errors.Is(err, io.EOF) {
			return archive, err
		}

		// Next returns io.EOF both at the end-of-archive marker and when the stream is cut off
		// between two files. Only in the second case has the stream itself reached EOF.
		if errors.Is(stream.err, io.EOF) {
			return nil, errArchiveTruncated
		}

		// Drain the stream so that gzip or zstd verifies its checksum, which follows the marker.
		if _, err := io.Copy(io.Discard, stream); err != nil {
			return nil, err
		}
		return nil, io.EOF
	})
}

// readZip reads the only database in a zip archive.
func readZip(ctx context.Context, file *io.SectionReader, pool *Pool) (*DB, error) {
	limiter := &zipDirectoryLimiter{source: file}
	archive, err := zip.NewReader(limiter, file.Size())
	if err != nil {
		return nil, classify(err)
	}
	limiter.isLoaded = true

	// Entries that share their data could make us decompress the same bytes 10,000 times.
	remaining := uint64(file.Size())
	for _, entry := range archive.File {
		if entry.CompressedSize64 > remaining {
			return nil, DamageError("its files overlap, or are larger than the archive")
		}
		remaining -= entry.CompressedSize64
	}

	unread := archive.File
	db, err := findDatabase(ctx, pool, func() (io.Reader, error) {
		if len(unread) == 0 {
			return nil, io.EOF
		}
		next := unread[0]
		unread = unread[1:]

		// archive/zip ignores this flag, so an encrypted file would be mistaken for a damaged file.
		const encryptedFlag = 0x1
		if next.Flags&encryptedFlag != 0 {
			return nil, errUnsupported
		}
		if expandsTooFar(next.UncompressedSize64, pool.limit) {
			return nil, errExpandsTooFar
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

	// k3s and RKE2 can restore a zip archive only if it has this shape.
	db.IsSingleFileZip = len(archive.File) == 1 && !strings.Contains(archive.File[0].Name, "/")
	return db, nil
}

// findDatabase reads every file of an archive, and returns the only database among them.
// nextFile returns io.EOF after the last file.
func findDatabase(ctx context.Context, pool *Pool, nextFile func() (io.Reader, error)) (*DB, error) {
	var db *DB
	var dbErr error

	// All files share one guardedReader, and therefore one size limit. A tar stream already has a
	// guard of its own, but that guard doesn't see the zeros that a sparse file expands to.
	content := &guardedReader{ctx: ctx, memoryLimit: pool.limit}

	// The extra iteration sees the io.EOF after the last allowed file.
	for numFiles := range maxArchiveFiles + 1 {
		file, err := nextFile()
		switch {
		case err == nil:
		case !errors.Is(err, io.EOF):
			return nil, classify(err)
		case db != nil || dbErr != nil:
			return db, dbErr
		case numFiles == 1 && content.size == 0:
			// Treat an archived empty snapshot as damaged, just as ReadFile treats an empty file.
			return nil, DamageError("its only file is empty")
		default:
			return nil, errNoSnapshot
		}

		content.source, content.err = file, nil
		sizeBefore := content.size
		candidate, err := Read(content, pool)

		// Drain the file. Read stops early if it is not a database, but zip verifies a file's
		// checksum only at EOF. This also returns any decoder error that Read ran into.
		if _, err := io.Copy(io.Discard, content); err != nil {
			return nil, err
		}

		switch {
		case errors.Is(err, ErrNotDatabase), content.size == sizeBefore:
			// Skip unrelated files. Empty files need their own test, because Read calls them truncated.
		case db != nil || dbErr != nil:
			return nil, errTwoDatabases
		default:
			// Don't report an error yet. This could be another program's bbolt file, and if the
			// real snapshot follows, the result should be errTwoDatabases rather than damage.
			db, dbErr = candidate, err
		}
	}
	return nil, errLongFileList
}

// expandsTooFar reports whether size bytes of decompressed data are too much to read.
func expandsTooFar(size uint64, memoryLimit int64) bool {
	return int64(size/maxExpansion) > memoryLimit
}

// A guardedReader wraps the output of a decompressor or an archive reader. It stops a decompression
// bomb after maxExpansion*memoryLimit bytes, and passes errors through classify. It also checks
// ctx, because a bomb can produce a lot of output without reading from the underlying file.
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
	case expandsTooFar(uint64(r.size), r.memoryLimit):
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

// classify converts an error from a decompressor or an archive reader into a DamageError if the
// file is malformed, or an archiveError if it is merely unsupported. I/O errors, context errors and
// errors that are already classified are returned unchanged. Damage is the default, because most of
// zstd's errors for malformed input have no type to match.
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
	isLoaded bool // set once NewReader has returned, to disable the limits
}

func (r *zipDirectoryLimiter) ReadAt(p []byte, offset int64) (int, error) {
	n, err := r.source.ReadAt(p, offset)
	if r.isLoaded {
		return n, err
	}
	r.size += n

	// Limiting the bytes read is not enough. Before NewReader reads the directory, it allocates a
	// pointer for each file that the zip64 end record claims, so check that count as it goes by.
	const endRecordSize, numFilesOffset = 56, 32
	isEndRecord := n == endRecordSize && hasMagic(p, 0, "PK\x06\x06")
	if r.size > maxZipDirectorySize || (isEndRecord && byteOrder.Uint64(p[numFilesOffset:]) > maxArchiveFiles) {
		return 0, errLongFileList
	}
	return n, err
}
