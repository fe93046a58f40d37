package safefile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestRead_LimitsSizeAndTimeForAnyFileType(t *testing.T) {
	dir := t.TempDir()
	makeFIFO := func(name string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, syscall.Mkfifo(path, 0o600))
		return path
	}
	makeFIFOWithWriter := func(name, text string) string {
		path := makeFIFO(name)
		writer, err := os.OpenFile(path, os.O_RDWR, 0)
		require.NoError(t, err)
		t.Cleanup(func() { _ = writer.Close() })
		_, err = writer.WriteString(text)
		require.NoError(t, err)
		return path
	}
	file := filepath.Join(dir, "file")
	require.NoError(t, os.WriteFile(file, []byte("1234567"), 0o600))
	for _, tt := range []struct {
		path    string
		maxSize int
		wantErr string // a prefix of the error, or "" for success
	}{
		{file, 7, ""},
		{file, 6, "the file is larger than the limit of 6 bytes"},
		{"/dev/zero", 1 << 20, "the file is larger than the limit of 1048576 bytes"},
		{makeFIFO("no-writer"), 7, "the file is a pipe that no process is writing to"},
		{makeFIFOWithWriter("idle", ""), 7, "the read timed out"},
		{makeFIFOWithWriter("partial", "123"), 7, "the read timed out"},
		{makeFIFOWithWriter("endless", "12345678"), 7, "the file is larger than the limit of 7 bytes"},
		{dir, 7, "is a directory"},
	} {
		timeout := readTimeout
		if tt.wantErr == "the read timed out" {
			timeout = time.Second / 10
		}
		content, _, err := readWithTimeout(timeout, tt.path, tt.maxSize)
		if tt.wantErr == "" {
			require.NoError(t, err, tt.path)
			assert.Equal(t, "1234567", string(content), tt.path)
		} else {
			require.Error(t, err, tt.path)
			assert.Regexp(t, "^"+regexp.QuoteMeta(tt.wantErr), err.Error(), tt.path)
		}
	}
	if _, _, err := Read(filepath.Join(dir, "none"), 7); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("missing file: error = %v, want fs.ErrNotExist", err)
	}
}

// A read that finishes after its timeout must not supply stale content to a
// later call.
func TestRead_DiscardsResultOfTimedOutRead(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	late := &pendingRead{done: make(chan struct{}), content: []byte("old")}
	timedOutReads.Store(path, late)
	close(late.done)
	require.NoError(t, os.WriteFile(path, []byte("new"), 0o600))
	if content, _, err := Read(path, 7); string(content) != "new" || err != nil {
		t.Errorf("Read() = %q, %v; want the new content", content, err)
	}
}

func TestOpen_IsNonBlockingOnlyIfPolled(t *testing.T) {
	// Linux polls a named pipe but not a regular file. macOS polls neither.
	regular, pipe := filepath.Join(t.TempDir(), "regular"), filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, errors.Join(os.WriteFile(regular, nil, 0o600), syscall.Mkfifo(pipe, 0o600)))
	for _, path := range []string{regular, pipe} {
		f, err := OpenWithoutBlocking(path)
		require.NoError(t, err)
		defer f.Close()
		isPolled := f.SetReadDeadline(time.Time{}) == nil
		flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
		require.NoError(t, err)
		if isNonBlocking := flags&unix.O_NONBLOCK != 0; isNonBlocking != isPolled {
			t.Errorf("%s: O_NONBLOCK is %t, want %t", filepath.Base(path), isNonBlocking, isPolled)
		}
	}
}
