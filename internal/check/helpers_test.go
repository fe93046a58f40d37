package check

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// methods holds a flag for each way of reading the members' data.
var methods = []string{"--read-keys=false", "--read-keys"}

// A checkRun is the outcome of one invocation of "parallax check".
type checkRun struct {
	exitCode int
	stdout   string
	// stderr and elapsed are recorded only for a simulated cluster.
	stderr  string
	elapsed time.Duration
}

// testSystem has no environment variables, and reaches the members of package etcdtest.
var testSystem = etcdclient.System{Dial: etcdtest.Dial}

// runCommand runs a command on testSystem, and discards its stderr.
func runCommand(t *testing.T, newCommand clitest.Constructor[etcdclient.System], args ...string) (int, string) {
	t.Helper()
	var stdout strings.Builder
	err := clitest.Execute(t.Context(), newCommand(testSystem, &stdout, io.Discard), args...)
	return clitest.ExitCode(err), stdout.String()
}

// runCheck runs "parallax check" with the given arguments.
func runCheck(t *testing.T, args ...string) checkRun {
	t.Helper()
	exitCode, stdout := runCommand(t, Command, args...)
	return checkRun{exitCode: exitCode, stdout: stdout}
}

// runCheckSnapshot runs "parallax check-snapshot" with the given arguments.
func runCheckSnapshot(t *testing.T, args ...string) checkRun {
	t.Helper()
	exitCode, stdout := runCommand(t, SnapshotCommand, args...)
	return checkRun{exitCode: exitCode, stdout: stdout}
}

// expect verifies the exit code, and that stdout contains every substring.
func (r checkRun) expect(t *testing.T, wantExitCode int, wantSubstrings ...string) {
	t.Helper()
	if r.exitCode != wantExitCode {
		t.Errorf("exit code = %d, want %d:\n%s%s", r.exitCode, wantExitCode, r.stderr, r.stdout)
	}
	for _, want := range wantSubstrings {
		if !strings.Contains(r.stdout, want) {
			t.Errorf("output does not contain %q:\n%s%s", want, r.stderr, r.stdout)
		}
	}
}

// expectNotInOutput verifies that stdout contains none of the substrings.
func (r checkRun) expectNotInOutput(t *testing.T, substrings ...string) {
	t.Helper()
	for _, unwanted := range substrings {
		if strings.Contains(r.stdout, unwanted) {
			t.Errorf("output unexpectedly contains %q:\n%s", unwanted, r.stdout)
		}
	}
}

// expectUsageError verifies that the command exited with code 2 and no output.
func (r checkRun) expectUsageError(t *testing.T) {
	t.Helper()
	if r.exitCode != 2 || r.stdout != "" {
		t.Errorf("got exit code %d and output %q, want 2 and no output", r.exitCode, r.stdout)
	}
}

// decodeReport parses the output of a run with --output=json.
func (r checkRun) decodeReport(t *testing.T) *report.Report {
	t.Helper()
	return reporttest.Decode(t, r.stdout)
}

// expectFacts verifies the exit code of a run with --output=json, and that its
// report has the given facts (see [reporttest.Facts]). It returns the report.
func (r checkRun) expectFacts(t *testing.T, wantExitCode int, facts ...string) *report.Report {
	t.Helper()
	r.expect(t, wantExitCode)
	decoded := r.decodeReport(t)
	reporttest.ExpectFacts(t, decoded, facts...)
	return decoded
}
