package main

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// runAsDemoEnvVar names the environment variable that makes the test binary run
// the demo instead of the tests.
const runAsDemoEnvVar = "PARALLAXTEST_DEMO"

func TestMain(m *testing.M) {
	if os.Getenv(runAsDemoEnvVar) != "" {
		main()
	}
	goleak.VerifyTestMain(m)
}

// successLineRE matches the last line of a successful demo.
var successLineRE = regexp.MustCompile(`(?m)^demo: Parallax named the key and the member in \d+ ms\n\z`)

// keepFlag is what "make demo KEEP=1" passes.
const keepFlag = "--keep=bin/demo"

// With --keep, etcd and Parallax keep running after the demo exits, and the commands in
// docs/rehearsals.md work. CI covers the demo without --keep by running "make demo".
func TestDemo_KeptClusterSupportsRehearsals(t *testing.T) {
	testutil.RequireProgram(t, "curl")
	d := startDemo(t, keepFlag)
	r := rehearsal{T: t, dir: d.cmd.Dir}
	defer d.assertCleanedUp(t)
	defer r.run(r.block("make demo-stop"), "")

	out, code := d.wait(t)
	if code != 0 || !successLineRE.MatchString(out) {
		t.Fatalf("got exit code %d and last line %q, want a successful run", code, lastLine(out))
	}
	if strings.Contains(out, "\x1b") {
		t.Error("the output contains color escape sequences, although it is not a terminal")
	}
	for _, want := range []string{
		"is healthy",
		checkoutKey + ": the key is missing on m2",
		"  drained  ",
		`Acknowledged writes lost +\d+ of \d+ +0 of [1-9]\d*\n`,
		`Stale cache entries +[1-9]\d* +0\n`,
	} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("the output does not match %q", want)
		}
	}
	if n := len(d.leftoverPIDs(t)); n != 4 {
		t.Errorf("%d processes are running, want 3 members and Parallax", n)
	}
	commandLine, err := os.ReadFile(filepath.Join(d.cmd.Dir, "bin/demo/parallax.cmdline"))
	require.NoError(t, err)
	require.NotRegexp(t, "wait-for-majority|reset-watches|failover-to-discovered", string(commandLine),
		"the demo must show what the defaults do")

	r.run(runAsDemoEnvVar+"=1 "+d.cmd.Path+" "+keepFlag, "stop the previous demo")
	r.rehearseAlert()
	r.assertCheckIsShort()
	r.rehearseRepair()
	r.rehearseFailover()
}

func TestCheckHarm_FailsIfParallaxLetsHarmThrough(t *testing.T) {
	for want, change := range map[string]func(*demo){
		"writes were lost":           func(d *demo) { d.proxied.harm.LostWrites = 1 },
		"entries are stale":          func(d *demo) { d.proxied.harm.StaleEntries = 1 },
		"the measurement has failed": func(d *demo) { d.direct.harm.StaleEntries = 0 },
	} {
		var d demo
		d.direct.harm.LostWrites, d.direct.harm.StaleEntries = 1, 1
		require.NoError(t, d.checkHarm())
		change(&d)
		require.ErrorContains(t, d.checkHarm(), want)
	}
}

func TestDemo_CleansUpAfterInterrupt(t *testing.T) {
	for _, args := range [][]string{nil, {keepFlag}} {
		d := startDemo(t, args...)
		d.waitForLinePrefix(t, "3. ")
		require.NoError(t, d.cmd.Process.Signal(os.Interrupt))

		out, code := d.wait(t)
		if want := "demo: interrupt signal received"; code != 1 || lastLine(out) != want {
			t.Errorf("got exit code %d and last line %q, want 1 and %q", code, lastLine(out), want)
		}
		d.assertCleanedUp(t)
	}
}

// If Parallax does not report the divergence in time, the demo fails and prints
// Parallax's log. The test forces this with a detection timeout of one
// microsecond.
func TestDemo_FailsIfDivergenceIsNotDetectedInTime(t *testing.T) {
	file, err := os.CreateTemp(t.TempDir(), "out")
	require.NoError(t, err)
	defer file.Close()

	code := runDemo(t.Context(), options{detectionTimeout: time.Microsecond}, newTerminal(file))
	out, err := os.ReadFile(file.Name())
	require.NoError(t, err)

	want := "demo: the divergence was not detected within 1µs"
	if code != 1 || !strings.HasPrefix(lastLine(string(out)), want) {
		t.Errorf("got exit code %d and last line %q, want 1 and prefix %q", code, lastLine(string(out)), want)
	}
	if !bytes.Contains(out, []byte("listening for clients")) {
		t.Error("the output does not include Parallax's log")
	}
}

// A demoProcess is a demo that runs as a child process of the test.
type demoProcess struct {
	cmd    *exec.Cmd
	stdout *bufio.Reader
	output strings.Builder // everything that has been read from stdout so far

	// tempDir is the demo's TMPDIR. The processes that the demo starts inherit
	// that variable, which lets the test find them in /proc.
	tempDir string
}

func startDemo(t *testing.T, args ...string) *demoProcess {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 3*runTimeout)
	t.Cleanup(cancel)

	d := &demoProcess{tempDir: t.TempDir()}
	d.cmd = exec.CommandContext(ctx, os.Args[0], args...)
	d.cmd.Dir = t.TempDir()
	d.cmd.Env = append(os.Environ(), runAsDemoEnvVar+"=1", "TMPDIR="+d.tempDir)
	d.cmd.Cancel = func() error { return d.cmd.Process.Signal(syscall.SIGTERM) }
	d.cmd.Stderr = os.Stderr
	stdout, err := d.cmd.StdoutPipe()
	require.NoError(t, err)
	d.stdout = bufio.NewReader(stdout)

	require.NoError(t, d.cmd.Start())
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("output of demo %v:\n%s", args, d.output.String())
		}
	})
	return d
}

// waitForLinePrefix reads the demo's output up to the first line that starts
// with prefix.
func (d *demoProcess) waitForLinePrefix(t *testing.T, prefix string) {
	t.Helper()
	for {
		line, err := d.stdout.ReadString('\n')
		d.output.WriteString(line)
		require.NoError(t, err, "no output line starts with %q", prefix)
		if strings.HasPrefix(line, prefix) {
			return
		}
	}
}

// wait waits for the demo to exit, and returns its complete output and its exit
// code.
func (d *demoProcess) wait(t *testing.T) (out string, exitCode int) {
	t.Helper()
	if _, err := io.Copy(&d.output, d.stdout); err != nil {
		t.Error(err)
	}
	_ = d.cmd.Wait() // the caller checks the exit code
	return d.output.String(), d.cmd.ProcessState.ExitCode()
}

// leftoverPIDs returns the IDs of the processes that the demo started and that
// are still running.
func (d *demoProcess) leftoverPIDs(t *testing.T) []string {
	t.Helper()
	environFiles, err := filepath.Glob("/proc/[0-9]*/environ")
	if err != nil || len(environFiles) == 0 {
		t.Fatalf("no processes found in /proc: %v", err)
	}

	var pids []string
	for _, file := range environFiles {
		environ, _ := os.ReadFile(file) // empty for a zombie process
		// A process that democtl has started has no environment.
		dir, _ := os.Readlink(filepath.Join(filepath.Dir(file), "cwd"))
		if bytes.Contains(environ, []byte("TMPDIR="+d.tempDir+"\x00")) || strings.HasPrefix(dir, d.cmd.Dir) {
			pids = append(pids, filepath.Base(filepath.Dir(file)))
		}
	}
	return pids
}

// killLeftoverProcesses kills any processes that the demo left running, so that
// they do not affect later tests.
func (d *demoProcess) killLeftoverProcesses(t *testing.T) {
	if pids := d.leftoverPIDs(t); len(pids) > 0 {
		// Ignore errors, because a process may have exited in the meantime.
		_ = exec.Command("kill", append([]string{"-9"}, pids...)...).Run()
	}
}

// assertCleanedUp checks that none of the demo's processes or temporary files
// remain.
func (d *demoProcess) assertCleanedUp(t *testing.T) {
	t.Helper()
	// SIGKILL is delivered asynchronously, so give killed processes some time
	// to exit.
	deadline := time.Now().Add(10 * time.Second)
	for len(d.leftoverPIDs(t)) > 0 && time.Now().Before(deadline) {
		time.Sleep(10 * time.Millisecond)
	}

	if pids := d.leftoverPIDs(t); len(pids) > 0 {
		d.killLeftoverProcesses(t)
		t.Errorf("processes are still running: %v", pids)
	}
	if entries, err := os.ReadDir(d.tempDir); err != nil || len(entries) > 0 {
		t.Errorf("temporary files were not removed: %v, %v", entries, err)
	}
	if _, err := os.Stat(filepath.Join(d.cmd.Dir, "bin/demo")); err == nil {
		t.Error("bin/demo was not removed")
	}
}

func lastLine(out string) string {
	lines := strings.Split(strings.TrimRight(out, "\n"), "\n")
	return lines[len(lines)-1]
}
