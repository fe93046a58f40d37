package database

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"hash"
	"io"
	"os"
	"path/filepath"
	"syscall"
)

// An input reads ahead in a snapshot, and computes its checksum.
type input struct {
	source   io.Reader
	buffer   bytes.Buffer
	checksum hash.Hash
	size     int64 // the bytes read from source
}

func newInput(r io.Reader) *input { return &input{source: r, checksum: sha256.New()} }

// peek returns the next n bytes without consuming them, or fewer and an error.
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

func (in *input) consume(n int) { in.checksum.Write(in.buffer.Next(n)) }

// finish reads to the end, and verifies the checksum if there is one. Like etcd,
// it recognizes a checksum by the bytes that do not fill a page.
func (in *input) finish() (hasChecksum bool, err error) {
	rest, err := in.peek(maxPageSize)
	for err == nil {
		in.consume(maxPageSize)
		rest, err = in.peek(maxPageSize)
	}
	if !errors.Is(err, ErrTruncated) {
		return false, err
	}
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

// ReadFile is like [Read] for a file. The file is a database or a tar archive, either of which
// may be compressed with gzip or zstd, or a zip archive. An archive must have exactly one database.
// onProgress, if not nil, receives the number of bytes of the file that have been read, and its size.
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
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if isLocked(file) {
		return nil, errors.New(`it is in use by a running etcd; use "parallax check" for a running member`)
	}

	watched := watchedFile{ctx, file, info.Size(), onProgress}
	db, err := readBackup(ctx, io.NewSectionReader(watched, 0, info.Size()), pool)
	if err == nil {
		db.IsCompressed = db.Size != info.Size()
	}
	return db, err
}

// isLocked reports whether a running etcd holds its lock on file. The lock of this
// test is released at once, because it would block a member that is starting.
func isLocked(file *os.File) bool {
	fd := int(file.Fd())
	err := syscall.Flock(fd, syscall.LOCK_SH|syscall.LOCK_NB)
	_ = syscall.Flock(fd, syscall.LOCK_UN)
	return errors.Is(err, syscall.EWOULDBLOCK)
}

// A watchedFile reports the progress of reads, and fails them once ctx has ended.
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
