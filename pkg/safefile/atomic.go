package safefile

import (
	"crypto/rand"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// A Content is a function that writes the content of a new file. It must not close the file. If it
// returns an error, the destination is left unchanged.
type Content func(*os.File) error

// Bytes returns a Content that writes data.
func Bytes(data []byte) Content {
	return func(file *os.File) error {
		_, err := file.Write(data)
		return err
	}
}

// Replace creates or replaces the file at path, with mode 0600. A reader sees either the old
// content or all of the new content. Of several concurrent writers, the last to finish wins.
func Replace(path string, content Content) error { return write(path, content, (*os.Root).Rename) }

// ReplaceIn is like [Replace] for a file in a directory that is already open.
func ReplaceIn(dir *os.Root, name string, content Content) error {
	return writeIn(dir, name, content, (*os.Root).Rename)
}

// Create is like [Replace], but fails with [os.ErrExist] if anything exists at path
// by the time the content is complete. The file system must support hard links.
func Create(path string, content Content) error { return write(path, content, (*os.Root).Link) }

// A publishFunc gives a complete file its final name. It is either Rename, which replaces an
// existing file, or Link, which fails if the name is taken.
type publishFunc func(dir *os.Root, from, to string) error

// write opens the directory of path and does all further work through that handle. If each step
// resolved the path again, a user who controls a parent directory could swap in a symbolic link and
// redirect the final rename.
func write(path string, content Content, publish publishFunc) error {
	dir, err := os.OpenRoot(filepath.Dir(path) + "/") // with the slash, a FIFO fails instead of blocking
	if err != nil {
		return err
	}
	defer dir.Close()
	return writeIn(dir, filepath.Base(path), content, publish)
}

// writeIn writes content to a temporary file in dir, syncs the file, and publishes it as name.
func writeIn(dir *os.Root, name string, content Content, publish publishFunc) error {
	tempPrefix := "partial-" + name + ".tmp-"
	removeAbandoned(dir, tempPrefix)
	defer syncDir(dir) // runs last, so that the removal of the temporary name is durable too

	tempName := tempPrefix + rand.Text()
	temp, err := dir.OpenFile(tempName, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer temp.Close()
	defer func() { _ = dir.Remove(tempName) }() // after a rename, the name is already gone

	// The lock keeps removeAbandoned in another process from deleting the file, and the kernel
	// releases it if we are killed. A failure to lock is ignored: at worst the file is deleted, and
	// publish reports an error.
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

		// Use O_NONBLOCK in case the file has been replaced with a FIFO since it was listed.
		file, err := dir.OpenFile(entry.Name(), os.O_RDONLY|syscall.O_NONBLOCK, 0)
		if err != nil {
			continue
		}

		// A live writer holds a shared lock, so getting the exclusive lock means that it is gone.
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
