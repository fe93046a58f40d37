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
func Replace(path string, content Content) error { return write(path, content, os.Rename) }

// Create is like [Replace], but fails with [os.ErrExist] if anything exists at path
// by the time the content is complete. The file system must support hard links.
func Create(path string, content Content) error { return write(path, content, os.Link) }

func write(path string, content Content, publish func(from, to string) error) error {
	dir := filepath.Dir(path)
	tempPrefix := "partial-" + filepath.Base(path) + ".tmp-"
	removeAbandoned(dir, tempPrefix)
	defer syncDir(dir) // after the temporary name has been removed

	temp, err := os.CreateTemp(dir, tempPrefix+"*")
	if err != nil {
		return err
	}
	defer temp.Close()
	defer func() { _ = os.Remove(temp.Name()) }() // after a rename, the name is already gone

	// The lock shows other processes that the file is not abandoned.
	_ = syscall.Flock(int(temp.Fd()), syscall.LOCK_SH)
	if err := content(temp); err != nil {
		return err
	}
	if err := temp.Sync(); err != nil {
		return err
	}
	return publish(temp.Name(), path)
}

// syncDir makes the names in dir durable, on a best-effort basis: a writable directory
// may be unreadable, and some file systems cannot sync one.
func syncDir(dir string) {
	if file, err := os.Open(dir); err == nil {
		_ = file.Sync()
		_ = file.Close()
	}
}

// removeAbandoned removes the temporary files that killed processes have left in
// dir, on a best-effort basis.
func removeAbandoned(dir, prefix string) {
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name(), prefix) || !entry.Type().IsRegular() {
			continue
		}
		file, err := os.Open(filepath.Join(dir, entry.Name()))
		if err != nil {
			continue
		}
		if syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) == nil && isWritten(file) {
			_ = os.Remove(file.Name())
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
