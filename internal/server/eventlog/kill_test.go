package eventlog

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// If childDirEnvVar is set, the test binary runs appendUntilKilled on that data
// directory instead of running tests.
const childDirEnvVar = "PARALLAX_EVENTLOG_CHILD"

// appendUntilKilled appends lines in a child process, and prints the sequence
// number of each line that is published as synced.
func appendUntilKilled(dir string) {
	l := New(Options{Dir: dir, Schema: testSchema})
	go func() { _ = l.Run(context.Background()) }()

	for n := 0; ; n++ {
		seq := l.Append(recordEncoder(strings.Repeat("x", n%7*100)), nil)
		// The "synced" field is present only in lines that are not synced.
		if lines, _, _ := l.Since(seq - 1); !strings.Contains(string(lines[0]), "synced") {
			fmt.Println(seq)
		}
	}
}

// A child process is killed with SIGKILL at random times. The file must then
// hold a complete line that is at least as new as any that was published as
// synced, and no sequence number may be assigned twice.
func TestLog_SyncedLinesSurviveSIGKILL(t *testing.T) {
	const numKills = 5
	dir := t.TempDir()
	var lastSyncedSeq int64
	totalLines := 0

	for range numKills {
		cmd := exec.CommandContext(t.Context(), os.Args[0])
		cmd.Env = append(os.Environ(), childDirEnvVar+"="+dir)
		stdout, err := cmd.StdoutPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}

		killAfterLines := 1 + rand.IntN(20)
		numLines := 0
		for scanner := bufio.NewScanner(stdout); scanner.Scan(); numLines++ {
			var seq int64
			if _, err := fmt.Sscan(scanner.Text(), &seq); err != nil {
				continue // the child was killed while printing
			}
			if seq <= lastSyncedSeq {
				t.Fatalf("sequence number %d was assigned after %d", seq, lastSyncedSeq)
			}
			lastSyncedSeq = seq
			if numLines == killAfterLines {
				time.AfterFunc(time.Duration(rand.IntN(3000))*time.Microsecond, func() { _ = cmd.Process.Kill() })
			}
		}
		if err := cmd.Wait(); err == nil || !strings.Contains(err.Error(), "killed") {
			t.Fatalf("the child exited before it was killed: %v", err)
		}
		totalLines += numLines

		storage := dirStorage{dir: dir + "/divergence-log"}
		content, err := storage.acquire()
		if err != nil {
			t.Fatal(err)
		}
		storage.release()
		saved, err := decodeStateFile(content, testSchema)
		if err != nil {
			t.Fatal(err)
		}
		if saved.seq < lastSyncedSeq {
			t.Fatalf("line %d was published as synced, but the saved line is %d", lastSyncedSeq, saved.seq)
		}
		lastSyncedSeq = saved.seq
	}
	t.Logf("%d lines, %d kills", totalLines, numKills)
}
