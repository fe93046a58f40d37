package eventlog

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A failingWriter rejects all writes while shouldFail is set.
type failingWriter struct {
	strings.Builder
	shouldFail atomic.Bool
}

func (w *failingWriter) Write(b []byte) (int, error) {
	if w.shouldFail.Load() {
		return 0, errNoSpace
	}
	return w.Builder.Write(b)
}

// StreamTo writes each line of this process exactly once, even across a long
// output failure, and skips the line that was recovered from disk.
func TestStreamTo_WritesEachNewLineOnce(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		saveTextAndExit(t, disk, "old")
		advanceTime(time.Second)
		l := startLogOnFakeDisk(t, disk)
		synctest.Wait()

		w := &failingWriter{}
		var reported []string
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- l.StreamTo(ctx, w, func(err error) { reported = append(reported, fmt.Sprint(err)) }) }()

		l.appendText("a")
		synctest.Wait()
		w.shouldFail.Store(true)
		l.appendText("b")
		l.appendText("c")
		advanceTime(time.Hour)
		w.shouldFail.Store(false)
		advanceTime(time.Minute)
		l.appendText("d")
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}

		var got []string
		for line := range strings.Lines(w.String()) {
			got = append(got, recordText(t, []byte(line)))
		}
		if want := []string{"a", "b", "c", "d"}; !slices.Equal(got, want) {
			t.Errorf("got lines %q, want %q", got, want)
		}
		if len(reported) != 2 || reported[1] != "<nil>" {
			t.Errorf("onError received %q, want one error followed by nil", reported)
		}
		l.cancel()
	})
}

// A blockingWriter simulates a full pipe. Each write blocks until it receives
// from unblock.
type blockingWriter struct{ unblock chan struct{} }

func (w blockingWriter) Write(b []byte) (int, error) {
	<-w.unblock
	return len(b), nil
}

// A full pipe is reported as an error, and does not prevent shutdown.
func TestStreamTo_BlockedOutputDoesNotPreventShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(Options{})
		w := blockingWriter{make(chan struct{})}
		reported := make(chan error, 10)

		for _, blockedAtShutdown := range []bool{false, true} {
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan error, 1)
			go func() { done <- l.StreamTo(ctx, w, func(err error) { reported <- err }) }()

			l.Append(func(int64, bool) []byte { return []byte("{}\n") }, nil)
			advanceTime(10 * time.Second)
			if len(reported) != 1 || !errors.Is(<-reported, errOutputBlocked) {
				t.Error("the blocked output was not reported exactly once")
			}
			if !blockedAtShutdown {
				w.unblock <- struct{}{}
				if err := <-reported; err != nil {
					t.Error(err)
				}
			}

			start := time.Now()
			cancel()
			err := <-done
			elapsed := time.Since(start)
			if errors.Is(err, errOutputBlocked) != blockedAtShutdown || elapsed > 2*time.Second {
				t.Errorf("blocked at shutdown: %t; StreamTo returned %v after %v", blockedAtShutdown, err, elapsed)
			}
		}
		close(w.unblock)
	})
}

// If the output file cannot be opened, that is reported before any line is
// written, both at startup and after log rotation.
func TestReopenOutput_ReportsOpenErrorImmediately(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "logs")
	synctest.Test(t, func(t *testing.T) {
		l := New(Options{})
		file := &OutputFile{Path: filepath.Join(dir, "log")}
		reported := make(chan error, 10)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- l.StreamTo(ctx, file, func(err error) { reported <- err }) }()

		for range 2 {
			l.ReopenOutput()
			if err := <-reported; !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("onError received %v, want fs.ErrNotExist", err)
			}

			if err := os.Mkdir(dir, 0o700); err != nil {
				t.Fatal(err)
			}
			if err := <-reported; err != nil {
				t.Error(err)
			}
			if err := os.RemoveAll(dir); err != nil {
				t.Fatal(err)
			}
		}

		cancel()
		if err := errors.Join(<-done, file.Close()); err != nil {
			t.Error(err)
		}
	})
}

// streamedTexts returns the texts of the lines that are waiting for the output.
func (l *runningLog) streamedTexts() []string {
	l.t.Helper()
	ctx, cancel := context.WithCancel(l.t.Context())
	cancel()
	var w strings.Builder
	if err := l.StreamTo(ctx, &w, func(error) {}); err != nil {
		l.t.Fatal(err)
	}
	var texts []string
	for line := range strings.Lines(w.String()) {
		texts = append(texts, recordText(l.t, []byte(line)))
	}
	return texts
}

func TestStreamTo_WritesStreamOnlyLinesInOrder(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLogOnFakeDisk(t, disk)
		l.AppendStreamOnly(recordEncoder("a"))
		l.appendText("b")
		l.AppendStreamOnly(recordEncoder("c"))
		if got, want := l.streamedTexts(), []string{"a", "b", "c"}; !slices.Equal(got, want) {
			t.Errorf("got lines %q, want %q", got, want)
		}

		_, _, more := l.takeLinesForStream(0)
		l.AppendStreamOnly(recordEncoder("d"))
		if !isClosed(more) {
			t.Error("a stream-only line does not wake up the output")
		}
		l.cancel()
	})
}

// However many stream-only lines there are, the last ordinary line must remain
// in memory, reach the output, and be recovered by the next process.
func TestAppendStreamOnly_NeverDisplacesOtherLines(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLog(t, Options{Dir: "/data", storage: &fakeStorage{fakeDisk: disk}, maxBufferedBytes: 500})
		l.appendText("incident")
		for range 2 * maxStreamOnlyLines {
			l.AppendStreamOnly(recordEncoder("violation"))
		}
		l.assertPublished("incident")
		if got := l.streamedTexts(); len(got) != 1+maxStreamOnlyLines || got[0] != "incident" {
			t.Errorf("got %d lines starting with %q, want the incident and %d more",
				len(got), got[0], maxStreamOnlyLines)
		}
		if err := l.stop(); err != nil {
			t.Error(err)
		}

		restarted := startLogOnFakeDisk(t, disk)
		synctest.Wait()
		restarted.assertRecovered("incident")
		restarted.cancel()
	})
}
