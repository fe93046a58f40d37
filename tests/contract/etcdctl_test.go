package contract

import (
	"bytes"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// etcdctlCases covers the RPCs that only etcdctl uses in this suite: locks,
// defragmentation and snapshots.
func etcdctlCases() []contractCase { return []contractCase{{name: "etcdctl", run: testEtcdctl}} }

func testEtcdctl(t *testing.T, r *route) *transcript {
	tr := new(transcript)
	path, err := binary.Etcdctl(t.Context())
	require.NoError(t, err)
	k := uniqueKey(t, "etcdctl")
	file := filepath.Join(t.TempDir(), "snapshot.db")

	for _, args := range [][]string{
		{"put", k, "value"},
		{"get", k},
		{"get", k, "--rev=1000000"},
		{"del", k},
		{"endpoint", "status", "--write-out=fields"},
		{"endpoint", "health"},
		{"lock", k, "echo", "locked"},
		{"defrag"},
		{"snapshot", "save", file},
	} {
		stdout, stderr, state := runEtcdctl(t, path, r, args)
		clean := strings.NewReplacer(k, "KEY", r.url, "ENDPOINT", file, "FILE").Replace
		switch {
		case args[0] == "endpoint" && args[1] == "status":
			// Keep only the fields that other test cases do not change.
			var kept []string
			for line := range strings.Lines(stdout) {
				if strings.Contains(line, "ID") || strings.Contains(line, "Version") ||
					strings.Contains(line, "Leader") {
					kept = append(kept, line)
				}
			}
			stdout = strings.Join(kept, "")
		case args[0] == "endpoint", args[0] == "defrag":
			stdout, _, _ = strings.Cut(stdout, "took") // drop the duration
		case args[0] == "snapshot":
			stderr = "" // a log with timestamps
		}

		// Keep only the last line. The log line that precedes an error contains
		// a timestamp and a memory address.
		stderr = stderr[strings.LastIndex(strings.TrimRight(stderr, "\n"), "\n")+1:]
		tr.record("%v: %s %q %q", args[0], state, clean(stdout), clean(stderr))
	}

	all := strings.Join(tr.lines, "\n")
	assert.Equal(t, 8, strings.Count(all, "exit status 0"), all)
	assert.Contains(t, all, "future revision")
	assert.Contains(t, all, "is healthy")
	return tr
}

// runEtcdctl runs etcdctl against the route, and returns its output and a
// description of its exit status.
func runEtcdctl(t *testing.T, path string, r *route, args []string) (stdout, stderr, state string) {
	t.Helper()

	// Pdeathsig kills the child when the thread that forked it exits, so keep
	// that thread alive. See tests/framework/process.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(testContext(t), path,
		slices.Concat([]string{"--endpoints=" + r.url, "--command-timeout=1m"}, r.etcdctlFlags, args)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	_ = cmd.Run() // reported through ProcessState
	return out.String(), errs.String(), cmd.ProcessState.String()
}
