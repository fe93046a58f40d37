package safefile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// readTimeout limits each call of Read. A disk needs only milliseconds, but the
// writer of a pipe, as in --config <(command), can need several seconds.
const readTimeout = 10 * time.Second

// ErrTimeout is returned by [Read] if the file could not be read in time.
var ErrTimeout = errors.New("the read timed out (the file system may be hung, or the file is a pipe that was " +
	"never closed)")

// OpenWithoutBlocking opens the file at path for reading. Unlike [os.Open], it
// does not block on a named pipe that has no writer; such a pipe reads as
// empty. Reads from the returned file are not limited in size or duration.
func OpenWithoutBlocking(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, err // the error includes the path
	}
	if err := setBlockingIfNotPollable(f); err != nil {
		_ = f.Close()
		return nil, &fs.PathError{Op: "fcntl", Path: path, Err: err}
	}
	return f, nil
}

// setBlockingIfNotPollable clears O_NONBLOCK if the Go runtime does not poll f,
// which is the case for pipes opened by name on macOS (golang.org/issue/24164).
// Otherwise, a read would fail with EAGAIN instead of waiting for the writer.
func setBlockingIfNotPollable(f *os.File) error {
	// Clearing the deadline is only a test: it returns ErrNoDeadline if f is not polled.
	if err := f.SetReadDeadline(time.Time{}); !errors.Is(err, os.ErrNoDeadline) {
		return nil
	}
	return syscall.SetNonblock(int(f.Fd()), false) // the caller adds the path
}

// A pendingRead is a read of a file that runs in its own goroutine.
type pendingRead struct {
	done    chan struct{} // closed when the other fields have been set
	content []byte
	info    fs.FileInfo
	err     error
}

// timedOutReads maps a path to the *pendingRead that timed out on it. Later
// calls wait for that read instead of starting another, because each blocked
// read occupies an operating system thread.
var timedOutReads sync.Map

// Read returns the content and metadata of the file at path. It fails if the file is larger than
// maxSize bytes, and returns [ErrTimeout] after ten seconds. It is safe for concurrent use.
//
// The metadata describes the file that was actually opened, and may be non-nil even if there is an
// error. Errors do not include the path.
func Read(path string, maxSize int) ([]byte, fs.FileInfo, error) {
	return readWithTimeout(readTimeout, path, maxSize)
}

// ReadText is like [Read], but converts a file that starts with a byte order mark, as Windows
// programs write it, to UTF-8 without the mark. Any other content is returned unchanged.
func ReadText(path string, maxSize int) ([]byte, fs.FileInfo, error) {
	content, info, err := Read(path, maxSize)
	if err == nil {
		content, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), content)
	}
	return content, info, err
}

func readWithTimeout(timeout time.Duration, path string, maxSize int) ([]byte, fs.FileInfo, error) {
	// A system call on a hung file system cannot be canceled, so read in a goroutine that we can
	// abandon. If an abandoned read of this path is still blocked, wait for it instead.
	var r *pendingRead
	if earlier, ok := timedOutReads.Load(path); ok && !earlier.(*pendingRead).isDone() {
		r = earlier.(*pendingRead)
	} else {
		// An abandoned read may have finished hours ago, so discard its result.
		timedOutReads.Delete(path)
		r = &pendingRead{done: make(chan struct{})}
		go func() {
			defer close(r.done)
			r.run(path, maxSize, time.Now().Add(timeout))
		}()
	}

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-r.done:
		timedOutReads.CompareAndDelete(path, r)
		return r.content, r.info, r.err
	case <-timer.C:
		timedOutReads.LoadOrStore(path, r)
		return nil, nil, ErrTimeout
	}
}

func (r *pendingRead) isDone() bool {
	select {
	case <-r.done:
		return true
	default:
		return false
	}
}

// run reads the file and stores the result in r. It can block beyond the
// deadline if the file system hangs.
func (r *pendingRead) run(path string, maxSize int, deadline time.Time) {
	f, err := OpenWithoutBlocking(path)
	if err == nil {
		defer f.Close()
		r.info, err = f.Stat()
	}
	if err == nil {
		_ = f.SetReadDeadline(deadline) // has no effect on files that are not polled
		// Read one extra byte to tell an oversized file from a file of exactly maxSize bytes.
		r.content, err = io.ReadAll(io.LimitReader(f, int64(maxSize)+1))
	}

	pathErr, isPathErr := errors.AsType[*fs.PathError](err)
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		r.err = ErrTimeout
	case isPathErr:
		r.err = pathErr.Err // drop the path, which callers add in their own words
	case err != nil:
		r.err = err
	case len(r.content) > maxSize:
		r.content = nil
		r.err = fmt.Errorf("the file is larger than the limit of %d bytes", maxSize)
	case len(r.content) == 0 && r.info.Mode()&fs.ModeNamedPipe != 0:
		// A pipe without a writer reads as empty. Don't mistake it for an empty file.
		r.err = errors.New("the file is a pipe that no process is writing to")
	}
}
