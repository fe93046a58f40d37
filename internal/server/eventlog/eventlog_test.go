package eventlog

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

var errNoSpace = &os.PathError{Op: "write", Path: "/data", Err: syscall.ENOSPC}

// runWithFakeDisk runs a test with a fake clock and an empty fake disk.
func runWithFakeDisk(t *testing.T, test func(t *testing.T, disk *fakeDisk)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, &fakeDisk{}) })
}

// saveTextAndExit runs a log that persists one line and then shuts down.
func saveTextAndExit(t *testing.T, disk *fakeDisk, text string) {
	l := startLogOnFakeDisk(t, disk)
	l.appendText(text)
	_ = l.stop()
}

func TestLog_RecoversNewestLineAfterRestart(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLogOnFakeDisk(t, disk)
		first, second := l.appendText("a"), l.appendText("b")
		if now := time.Now().UnixMilli(); first != now || second != first+1 {
			t.Errorf("got sequence numbers %d and %d, want %d and %d", first, second, now, now+1)
		}
		l.assertPublished("a b")
		l.assertRecovered()
		if err := l.stop(); err != nil {
			t.Error(err)
		}

		restarted := startLogOnFakeDisk(t, disk)
		synctest.Wait()
		restarted.assertRecovered("b")
		restarted.assertPublished("b")
		restarted.appendText("c")
		restarted.assertPublished("b c")
		restarted.assertReportedErrors()
		restarted.cancel()
	})
}

func TestLog_EvictsOldLinesFromMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := startLog(t, Options{maxBufferedBytes: 500})
		for n := range 20 {
			l.appendText(fmt.Sprint("line", n))
		}
		if got := l.publishedTexts(); !strings.HasSuffix(got, "line18 line19") || strings.Contains(got, "line5 ") {
			t.Errorf("published lines are %q, want only the most recent ones", got)
		}
		l.assertReportedErrors()
		l.cancel()
	})
}

// A full disk must not delay lines. The newest one is saved as soon as there is
// space again.
func TestLog_FullDiskDoesNotDelayLines(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLogOnFakeDisk(t, disk)
		l.appendText("a")

		disk.setFault(failWrites(errNoSpace))
		start := time.Now()
		l.appendText("b")
		l.appendText("c")
		l.assertPublished("a b! c!")
		if elapsed := time.Since(start); elapsed > 0 {
			t.Errorf("Append blocked for %v, want 0", elapsed)
		}
		if err := l.Err(); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("Err() = %v, want ENOSPC", err)
		}

		disk.setFault(nil)
		advanceTime(time.Minute)
		l.assertPublished("a b c")
		l.assertReportedErrors("no space left", "<nil>")

		l.kill()
		restarted := startLogOnFakeDisk(t, disk)
		synctest.Wait()
		restarted.assertPublished("c")
		restarted.assertRecovered("c")
		restarted.cancel()
	})
}

// A hung disk delays the first line by the sync timeout, and later lines not at
// all.
func TestLog_HungDiskDelaysOnlyFirstLine(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLogOnFakeDisk(t, disk)
		l.appendText("a")

		resume := disk.hang()
		start := time.Now()
		l.appendText("b")
		if elapsed := time.Since(start); elapsed != syncTimeout {
			t.Errorf("first Append blocked for %v, want %v", elapsed, syncTimeout)
		}
		l.appendText("c")
		if elapsed := time.Since(start); elapsed != syncTimeout {
			t.Errorf("two Appends blocked for %v in total, want %v", elapsed, syncTimeout)
		}
		l.assertPublished("a b! c!")

		resume()
		advanceTime(time.Second)
		l.assertPublished("a b c")
		l.assertReportedErrors("timed out", "<nil>")
		l.cancel()
	})
}

// A line that is appended before the saved line can be recovered ends up after
// it.
func TestLog_RecoversSavedLineAfterDiskHangsAtStartup(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		saveTextAndExit(t, disk, "a")
		resume := disk.hang()
		advanceTime(time.Second)

		l := startLogOnFakeDisk(t, disk)
		l.appendText("b")
		l.assertPublished("b!")
		l.assertRecovered()

		resume()
		advanceTime(time.Second)
		l.assertPublished("a b")
		l.assertRecovered("a")
		l.cancel()
	})
}

func TestLog_RecoversFromReadOnlyDisk(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		saveTextAndExit(t, disk, "a")
		disk.setFault(failWrites(syscall.EROFS))
		advanceTime(time.Second)

		l := startLogOnFakeDisk(t, disk)
		l.appendText("b")
		l.assertPublished("a b!")
		l.assertRecovered("a")
		synctest.Wait()
		l.assertReportedErrors("read-only")
		l.cancel()
	})
}

func TestLog_RetriesWithExponentialBackoff(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		l := startLogOnFakeDisk(t, disk)
		l.appendText("a")

		attempts := 0
		disk.setFault(func(string) error {
			attempts++
			return syscall.EIO
		})
		l.appendText("b")
		advanceTime(2 * time.Minute)

		// The delay doubles from 0.5 to 32 seconds.
		if attempts < 5 || attempts > 10 {
			t.Errorf("got %d attempts in two minutes, want 5 to 10", attempts)
		}
		l.assertReportedErrors("input/output error")
		l.cancel()
	})
}

// A damaged state file is reported once, treated as absent, and replaced.
func TestLog_ReplacesDamagedStateFile(t *testing.T) {
	valid := stateFileContent(t, 7, "a")
	for _, content := range []string{
		"",
		"{}\n",
		"\x7fELF",
		"2026-11-22 09:00:00 something else\n",
		valid[:len(valid)-10],
		valid + "{]\n\x00\x00",
		strings.Replace(valid, `}\n"`, `"`, 1),
		stateFileContent(t, 0, "a"),
		stateFileContent(t, 1<<60, "a"),
	} {
		runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
			disk.setContent([]byte(content))
			l := startLogOnFakeDisk(t, disk)
			synctest.Wait()
			l.assertPublished("")
			l.assertRecovered()

			seq := l.appendText("new")
			l.assertPublished("new")
			l.assertReportedErrors("damaged: /data/divergence-log/state.json")
			if got, _ := disk.inspect(); got != stateFileContent(t, seq, "new") {
				t.Errorf("file contains %q, want only the new entry", got)
			}
			l.cancel()
		})
	}
}

// A file that was written by another version of Parallax must not be modified.
func TestLog_DoesNotOverwriteUnrecognizedFile(t *testing.T) {
	for _, content := range []string{
		strings.ReplaceAll(stateFileContent(t, 8, "x"), "/v1", "/v2"),
		`{"line": {}, "seq": "8", "schema": "parallax.test/v2"}`,
	} {
		runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
			disk.setContent([]byte(content))
			l := startLogOnFakeDisk(t, disk)
			l.appendText("a")
			advanceTime(time.Hour)
			l.assertPublished("a!")
			l.assertReportedErrors("another version")
			if got, isLocked := disk.inspect(); got != content || isLocked {
				t.Errorf("file contains %q and is locked: %t; want %q and not locked", got, isLocked, content)
			}

			// Saving resumes when an operator moves the file away.
			disk.setContent(nil)
			advanceTime(time.Minute)
			l.assertPublished("a")
			l.cancel()
		})
	}
}

// While another process holds the data directory, a log serves its lines from
// memory and reports the conflict. It takes over when that process exits.
func TestLog_TakesOverFromPreviousProcess(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		previous := startLogOnFakeDisk(t, disk)
		previous.appendText("a")
		advanceTime(time.Second)

		replacement := startLogOnFakeDisk(t, disk)
		replacement.appendText("early")
		replacement.assertPublished("early!")
		synctest.Wait()
		replacement.assertReportedErrors("another Parallax")

		advanceTime(time.Second)
		previous.appendText("b")
		advanceTime(time.Second)
		lateSeq := replacement.appendText("late")
		_ = previous.stop()
		advanceTime(time.Second)

		// "early" is dropped, because the recovered line "b" is newer.
		replacement.assertPublished("b late")
		replacement.assertRecovered("b")
		replacement.assertReportedErrors("another Parallax", "<nil>")
		if seq := replacement.appendText("c"); seq <= lateSeq {
			t.Errorf("got sequence number %d, want more than %d", seq, lateSeq)
		}
		replacement.assertPublished("b late c")
		replacement.cancel()
	})
}

// Sequence numbers must keep increasing after the clock is set back, even for a
// line that is appended immediately after startup.
func TestLog_SequenceIncreasesAfterClockIsSetBack(t *testing.T) {
	runWithFakeDisk(t, func(t *testing.T, disk *fakeDisk) {
		futureSeq := time.Now().AddDate(100, 0, 0).UnixMilli()
		disk.setContent([]byte(stateFileContent(t, futureSeq, "a")))

		l := startLogOnFakeDisk(t, disk)
		if seq := l.appendText("b"); seq != futureSeq+1 {
			t.Errorf("got sequence number %d, want %d", seq, futureSeq+1)
		}
		l.assertPublished("a b")
		l.cancel()
	})
}

// This test uses the real file system to cover directory creation, locking,
// recovery, deletion of the directory, and file permissions.
func TestLog_RealDataDirectory(t *testing.T) {
	waitUntilSaved := func(l *runningLog) {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); l.Err() != nil; <-time.After(10 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatal(l.Err())
			}
		}
	}

	// At first, a regular file prevents the directory from being created.
	dir := filepath.Join(t.TempDir(), "data")
	if err := os.WriteFile(dir, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	l := startLog(t, Options{Dir: dir})
	l.appendText("a")
	l.assertPublished("a!")
	if err := os.Remove(dir); err != nil {
		t.Fatal(err)
	}
	waitUntilSaved(l)
	l.assertPublished("a")

	// A second log cannot acquire the directory, and names the lock holder.
	competing := startLog(t, Options{Dir: dir})
	competing.appendText("x")
	_ = competing.stop()
	competing.assertReportedErrors(fmt.Sprintf("process %d on ", os.Getpid()))
	if err := l.stop(); err != nil {
		t.Fatal(err)
	}

	restarted := startLog(t, Options{Dir: dir})
	restarted.appendText("b")
	restarted.assertRecovered("a")

	// The directory and its lock file are recreated if they are deleted.
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	restarted.appendText("c")
	waitUntilSaved(restarted)
	restarted.assertPublished("a b c")
	_ = restarted.stop()

	files, err := filepath.Glob(dir + "/*/*")
	if err != nil || len(files) != 2 {
		t.Fatalf("got files %q and error %v, want the state file and the lock file", files, err)
	}
	for _, file := range files {
		if info, err := os.Stat(file); err != nil || info.Mode() != 0o600 {
			t.Errorf("%s: got mode %v and error %v, want mode 0600", file, info.Mode(), err)
		}
	}
}
