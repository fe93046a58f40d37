package divergencelog

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"github.com/etcd-parallax/parallax/pkg/trust"
)

// A File is an [io.Writer] that appends the lines from [Log.CopyTo] to a file, for operators and
// log collectors. The first write opens the file, creating it with mode 0600 if necessary. If
// Parallax runs as root, it refuses a path that an ordinary user controls.
//
// The methods of a File are safe for concurrent use, but nothing else may write to the same file. A
// partial write is undone by truncating the file, which could remove another writer's data.
type File struct {
	// Path names a regular file or a FIFO. It must not change after the first use.
	Path string

	mu   sync.Mutex // guards file, and is held during I/O
	file *os.File   // nil if the file is not open
}

// ensureOpen opens the file if necessary. If an earlier process left an unterminated line at its
// end, it appends the missing newline. f.mu must be held.
func (f *File) ensureOpen() (*os.File, error) {
	if f.file != nil {
		return f.file, nil
	}

	// Clients choose the key names in the log, so a planted symlink would let an attacker make root
	// append text to any file. Other errors, such as a file that does not exist yet, are left to
	// OpenFile.
	if err := trust.CheckPathIfRoot(f.Path); errors.Is(err, trust.ErrUntrusted) {
		return nil, err
	}

	// Without O_NONBLOCK, opening a FIFO would block until it has a reader.
	flags := os.O_APPEND | os.O_CREATE | os.O_WRONLY | syscall.O_NONBLOCK
	if trust.CheckPathIfRoot(filepath.Dir(f.Path)) != nil {
		flags |= syscall.O_NOFOLLOW // in a directory such as /tmp, a user can add a link after the check
	}
	file, err := os.OpenFile(f.Path, flags, 0o600)
	if err != nil {
		return nil, err
	}

	info, err := file.Stat()
	if err == nil {
		err = trust.CheckFileIfRoot(f.Path, info) // a user may have created the file in the meantime
	}
	if err == nil && info.Mode().IsRegular() && endsWithPartialLine(f.Path, info.Size()) {
		_, err = file.Write([]byte("\n"))
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}

	f.file = file
	return file, nil
}

// endsWithPartialLine reports whether the file's last byte is not a newline. It
// returns false if the file is empty or cannot be read, as may be the case with
// write-only permissions.
func endsWithPartialLine(path string, size int64) bool {
	if size == 0 {
		return false
	}
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()

	lastByte := make([]byte, 1)
	_, err = file.ReadAt(lastByte, size-1)
	return err == nil && lastByte[0] != '\n'
}

// Write appends a line to the file. Writing an empty line only opens the file.
//
// If the write fails, Write removes any partial line from a regular file,
// closes the file and returns a count of zero. The caller can then retry the
// entire line, which is also what a new reader of a FIFO needs.
func (f *File) Write(line []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	file, err := f.ensureOpen()
	if err != nil {
		return 0, err
	}
	n, err := file.Write(line)
	if err == nil {
		return n, nil
	}

	// A disk that fills up can accept just the start of a line.
	if n > 0 {
		if info, statErr := file.Stat(); statErr == nil && info.Mode().IsRegular() {
			err = errors.Join(err, file.Truncate(info.Size()-int64(n)))
		}
	}
	return 0, errors.Join(err, f.closeLocked())
}

// Reopen closes the file and opens Path again, for use after a log rotation. It waits for any write
// in progress. If Path cannot be opened, the next Write tries again and returns the error.
func (f *File) Reopen() {
	f.mu.Lock()
	defer f.mu.Unlock()
	_ = f.closeLocked() // writes are unbuffered, so no line can be lost
	_, _ = f.ensureOpen()
}

// Close closes the file if it is open.
func (f *File) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.closeLocked()
}

func (f *File) closeLocked() error {
	if f.file == nil {
		return nil
	}
	err := f.file.Close()
	f.file = nil
	return err
}
