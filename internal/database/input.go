package database

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"hash"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// An input is a buffered reader with unlimited lookahead. It computes the SHA-256 checksum of the
// bytes that have been consumed.
type input struct {
	source   io.Reader
	buffer   bytes.Buffer
	checksum hash.Hash
	size     int64 // the bytes read from source
}

func newInput(r io.Reader) *input { return &input{source: r, checksum: sha256.New()} }

// peek returns the next n bytes without consuming them. If fewer are available, it returns what it
// has along with an error, which is ErrTruncated at EOF. The slice is valid until the next peek.
func (in *input) peek(n uint64) ([]byte, error) {
	if missing := int64(n) - int64(in.buffer.Len()); missing > 0 {
		copied, err := io.CopyN(&in.buffer, in.source, missing)
		in.size += copied
		if errors.Is(err, io.EOF) {
			err = ErrTruncated
		}
		if err != nil {
			return in.buffer.Bytes(), err
		}
	}
	return in.buffer.Bytes()[:n], nil
}

// consume advances past n bytes, which must have been peeked, and adds them to the checksum.
func (in *input) consume(n int) { in.checksum.Write(in.buffer.Next(n)) }

// finish consumes the rest of the input and verifies the trailing checksum, if there is one. It
// returns ErrChecksum on a mismatch.
func (in *input) finish() (hasChecksum bool, err error) {
	rest, err := in.peek(maxPageSize)
	for err == nil {
		in.consume(maxPageSize)
		rest, err = in.peek(maxPageSize)
	}

	// Here, ErrTruncated is just the expected EOF.
	if !errors.Is(err, ErrTruncated) {
		return false, err
	}

	// Like etcd, detect the checksum by the file's length. Pages are multiples of 512 bytes, so any
	// remainder must be the checksum.
	in.consume(len(rest) - len(rest)%minPageSize)
	if in.buffer.Len() > 0 && !bytes.Equal(in.buffer.Bytes(), in.checksum.Sum(nil)) {
		return false, ErrChecksum
	}
	return in.buffer.Len() > 0, nil
}

// ResolvePath returns the path of the database file if path is an etcd data
// directory, or its "member" subdirectory. Otherwise it returns path.
func ResolvePath(path string) string {
	for _, relativePath := range []string{"member/snap/db", "snap/db"} {
		dbPath := filepath.Join(path, relativePath)
		if _, err := os.Stat(dbPath); err == nil {
			return dbPath
		}
	}
	return path
}

// ReadFile is like [Read], but reads the file at path. The file can be a database or a tar archive,
// optionally compressed with gzip or zstd, or it can be a zip archive. An archive must contain
// exactly one database. ReadFile refuses a file that a running etcd has locked.
//
// If onProgress is not nil, it is called before each read with the file offset and the file size,
// in bytes.
func ReadFile(ctx context.Context, path string, pool *Pool, onProgress func(done, total int64)) (*DB, error) {
	// Check the type first, because opening a named pipe would block.
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, err
	case info.IsDir():
		return nil, errors.New("it is a directory without member/snap/db; pass the paths of the snapshot files")
	case !info.Mode().IsRegular():
		return nil, errors.New("it is not a regular file; save the snapshot to a file first")
	case info.Size() == 0:
		return nil, DamageError("it is empty")
	}

	// The file's owner may have swapped it for a pipe since the Stat, so the open must not block either.
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if opened, err := file.Stat(); err != nil || !opened.Mode().IsRegular() || !os.SameFile(info, opened) {
		return nil, cmp.Or(err, errors.New("it was replaced while it was being opened"))
	}
	if isLocked(file) {
		return nil, errors.New(`it is in use by a running etcd; use "parallax check" for a running member`)
	}

	watched := watchedFile{ctx, file, info.Size(), onProgress}
	db, err := readBackup(ctx, io.NewSectionReader(watched, 0, info.Size()), pool)
	if errors.Is(err, ErrNotDatabase) && strings.HasSuffix(path, "/snap/db") {
		// This is a member's own file, so it cannot be a backup that has yet to be decrypted.
		return nil, DamageError("the member's database is damaged, and no longer starts with a valid header")
	}
	if err == nil {
		// Read consumes its whole input, so the sizes are equal for a plain database.
		db.IsCompressed = db.Size != info.Size()
	}
	return db, err
}

// isLocked reports whether a running etcd holds its exclusive lock on file. It finds out by trying
// to take a shared lock, which it releases immediately so as not to block a member that is
// starting.
func isLocked(file *os.File) bool {
	fd := int(file.Fd())
	err := syscall.Flock(fd, syscall.LOCK_SH|syscall.LOCK_NB)
	_ = syscall.Flock(fd, syscall.LOCK_UN)
	return errors.Is(err, syscall.EWOULDBLOCK)
}

// A watchedFile is an [io.ReaderAt] that adds progress reporting and cancellation to a file.
type watchedFile struct {
	ctx        context.Context
	file       *os.File
	size       int64
	onProgress func(done, total int64)
}

func (f watchedFile) ReadAt(p []byte, offset int64) (int, error) {
	if err := f.ctx.Err(); err != nil {
		return 0, err
	}
	if f.onProgress != nil {
		f.onProgress(offset, f.size)
	}
	return f.file.ReadAt(p, offset)
}
