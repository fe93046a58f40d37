package host

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"
)

func ignoreNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

func exists(sys OS, path string) (bool, error) {
	_, err := sys.Stat(path)
	return err == nil, ignoreNotExist(err)
}

// isReadOnly reports whether path is known to be on a read-only file system.
func isReadOnly(sys OS, path string) bool {
	f, err := sys.Open(path)
	if err != nil {
		return false
	}
	defer f.Close()

	const readOnlyFlag = 1 // ST_RDONLY on Linux, and MNT_RDONLY on macOS
	var stat syscall.Statfs_t
	return syscall.Fstatfs(int(f.Fd()), &stat) == nil && stat.Flags&readOnlyFlag != 0
}

// listDir returns the entries of a directory, or none if it does not exist.
func listDir(sys OS, path string) ([]fs.DirEntry, error) {
	entries, err := sys.ReadDir(path)
	return entries, ignoreNotExist(err)
}

// maxFileSize limits how much of a file readFile returns.
const maxFileSize = 1 << 20

// readFile returns the content of a file, silently truncated to maxFileSize bytes. The limit lets
// callers look at the start of a database, a WAL segment or a binary.
func readFile(sys OS, path string) ([]byte, error) {
	f, err := sys.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxFileSize))
}

// replaceFile atomically creates or replaces the file at path. The content is
// first written to tempPath, which must be on the same file system.
func replaceFile(sys OS, path, tempPath, content string, like fs.FileInfo) error {
	if err := sys.WriteFile(tempPath, strings.NewReader(content), like); err != nil {
		return err
	}
	return sys.Rename(tempPath, path)
}

// removeFilesAndEmptyDir removes the given files, and then dir if it is empty.
func removeFilesAndEmptyDir(sys OS, dir string, files ...string) error {
	for _, file := range files {
		if err := sys.Remove(file); err != nil {
			return err
		}
	}
	entries, err := listDir(sys, dir)
	if err != nil || len(entries) > 0 {
		return err
	}
	return sys.Remove(dir)
}

// IsDatabaseInUse reports whether an etcd is using the database file at path. It tests for the
// exclusive lock that etcd holds on the file while it runs, so it works no matter how etcd was
// started. A missing file is not in use.
func IsDatabaseInUse(sys OS, path string) (bool, error) {
	f, err := sys.Open(path)
	if err != nil {
		return false, ignoreNotExist(err)
	}
	defer f.Close() // also releases our lock
	err = syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return true, nil
	}
	return false, os.NewSyscallError("flock", err)
}
