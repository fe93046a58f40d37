// Package testutil provides helpers that are shared by the unit and end-to-end
// tests: a certificate authority, golden files, a log buffer, polling for a
// condition, and checks for missing prerequisites and for crashes.
//
// Importing it isolates the process from the settings of the host; see environment.go.
package testutil

import (
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// WaitTimeout is the default limit for waiting in tests. It allows for a
// heavily loaded machine, and for messages that Parallax logs only once a
// minute.
const WaitTimeout = 2 * time.Minute

// PollInterval is how often [Eventually] checks its condition. The extra nanosecond keeps a test in
// simulated time from waking up at the same instant as a ticker fires.
const PollInterval = 10*time.Millisecond + time.Nanosecond

// Eventually polls cond until it returns true. If that takes longer than
// [WaitTimeout], it fails the test with the given description of the condition.
func Eventually(t testing.TB, description string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(WaitTimeout); !cond(); time.Sleep(PollInterval) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting for: %s", WaitTimeout, description)
		}
	}
}

// A LogBuffer collects log output and can be read while it is being written.
// The zero value is ready to use, and all methods are safe for concurrent use.
type LogBuffer struct {
	mu   sync.Mutex
	text strings.Builder

	hasEnded atomic.Bool
}

// Write appends p to the buffer.
func (l *LogBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// String returns everything that has been written so far.
func (l *LogBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Count returns the number of occurrences of text in the buffer.
func (l *LogBuffer) Count(text string) int { return strings.Count(l.String(), text) }

// End records that the program that writes the log has exited.
func (l *LogBuffer) End() { l.hasEnded.Store(true) }

// WaitUntil waits until the log's text satisfies cond. Unlike [Eventually], it fails the test as soon as
// the log has ended; see [LogBuffer.End].
func (l *LogBuffer) WaitUntil(t testing.TB, description string, cond func(text string) bool) {
	t.Helper()
	Eventually(t, description, func() bool {
		hasEnded := l.hasEnded.Load() // read first, so that cond sees the last line
		isMet := cond(l.String())
		if hasEnded && !isMet {
			t.Fatalf("the program exited while the test was waiting for: %s\n%.10000s", description, l)
		}
		return isMet
	})
}

// WaitFor waits until the log contains want, like [LogBuffer.WaitUntil].
func (l *LogBuffer) WaitFor(t testing.TB, want string) {
	t.Helper()
	l.WaitUntil(t, "the log to contain "+want, func(text string) bool { return strings.Contains(text, want) })
}

// Logger returns a logger that writes to the buffer in text format.
func (l *LogBuffer) Logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// IdlePipe returns the path of a FIFO that has a writer but never receives any
// data, so that reading from it blocks until the test ends.
func IdlePipe(t testing.TB) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	// Opening a FIFO write-only would block until it has a reader.
	writer, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { writer.Close() })
	return path
}

// KeepStartingProcesses runs one short process after another until the test ends. Each child has a
// copy of the test's file descriptors until it calls exec, so a closed socket can stay open briefly.
func KeepStartingProcesses(t testing.TB) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		for t.Context().Err() == nil {
			if err := exec.Command("true").Run(); err != nil {
				t.Error(err)
				return
			}
		}
	})
}

// WriteFile creates a file with the given name and content in a new temporary
// directory, and returns its path.
func WriteFile(t *testing.T, name, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}
