// Package atomicfile writes files that are either complete or absent, even after
// an error, a kill or a power failure. Only their owner can read them.
//
// The content goes to a temporary file in the same directory, which gets its final
// name once it has been synced. If a process is killed before then, the next write to
// the same path removes the temporary file, unless it is empty.
//
// A temporary file is not hidden, because it can be large and hold secrets. Its name
// starts with "partial-", so that callers that match file names by prefix do not
// mistake it for the complete file.
package atomicfile

import (
	"crypto/rand"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// A Content writes the content of a file. It must not close the file.
type Content func(*os.File) error

// Bytes returns the Content that consists of data.
func Bytes(data []byte) Content {
	return func(file *os.File) error {
		_, err := file.Write(data)
		return err
	}
}

// Replace creates or replaces the file at path. A reader sees either the old
// content or all of the new content.
func Replace(path string, content Content) error { return write(path, content, (*os.Root).Rename) }

// ReplaceIn is like [Replace] for a file in a directory that is already open.
func ReplaceIn(dir *os.Root, name string, content Content) error {
	return writeIn(dir, name, content, (*os.Root).Rename)
}

// Create is like [Replace], but fails with [os.ErrExist] if anything exists at path
// by the time the content is complete. The file system must support hard links.
func Create(path string, content Content) error { return write(path, content, (*os.Root).Link) }

// A publishFunc gives a complete file its final name.
type publishFunc func(dir *os.Root, from, to string) error

// write resolves the directory only once. Otherwise, a user who controls the path could swap in
// a link, and have root move a file of that user into another directory.
func write(path string, content Content, publish publishFunc) error {
	dir, err := os.OpenRoot(filepath.Dir(path) + "/") // with the slash, a FIFO fails instead of blocking
	if err != nil {
		return err
	}
	defer dir.Close()
	return writeIn(dir, filepath.Base(path), content, publish)
}

func writeIn(dir *os.Root, name string, content Content, publish publishFunc) error {
	tempPrefix := "partial-" + name + ".tmp-"
	removeAbandoned(dir, tempPrefix)
	defer syncDir(dir) // after the temporary name has been removed

	tempName := tempPrefix + rand.Text()
	temp, err := dir.OpenFile(tempName, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer temp.Close()
	defer func() { _ = dir.Remove(tempName) }() // after a rename, the name is already gone

	// The lock shows other processes that the file is not abandoned.
	_ = syscall.Flock(int(temp.Fd()), syscall.LOCK_SH)
	if err := content(temp); err != nil {
		return err
	}
	if err := temp.Sync(); err != nil {
		return err
	}
	return publish(dir, tempName, name)
}

// syncDir makes the names in dir durable, on a best-effort basis: some file systems
// cannot sync a directory.
func syncDir(dir *os.Root) {
	if file, err := dir.Open("."); err == nil {
		_ = file.Sync()
		_ = file.Close()
	}
}

// removeAbandoned removes the temporary files that killed processes have left in
// dir, on a best-effort basis.
func removeAbandoned(dir *os.Root, prefix string) {
	entries, _ := fs.ReadDir(dir.FS(), ".")
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name(), prefix) || !entry.Type().IsRegular() {
			continue
		}
		file, err := dir.OpenFile(entry.Name(), os.O_RDONLY|syscall.O_NONBLOCK, 0) // it may be a FIFO by now
		if err != nil {
			continue
		}
		if syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) == nil && isWritten(file) {
			_ = dir.Remove(entry.Name())
		}
		_ = file.Close()
	}
}

// isWritten reports whether file has any content. An empty file may be so new that
// its writer has not locked it yet.
func isWritten(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Size() > 0
}
