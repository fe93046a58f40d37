package main

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// If the reader of stdout exits, the divergence log cannot be written, but
// clients must still be served.
func TestServe_SurvivesClosedStdout(t *testing.T) {
	fifo := filepath.Join(t.TempDir(), "fifo")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}

	// Descriptor 3 is a temporary reader, without which opening would block.
	redirectToClosedPipe := "exec 3<>" + fifo + " 1>" + fifo + " 3<&-"
	p := startServeProcessAfter(t, redirectToClosedPipe, endpointsFlag(servetest.StartDivergentCluster(t, "/a")))
	p.waitForLog(t, "failed to write the divergence log")

	kv := servetest.NewKVClient(t, p.clientAddr)
	if _, err := kv.Range(t.Context(), newReadRequest("/a"), grpc.WaitForReady(true)); err != nil {
		t.Error(err)
	}
}

// If stdout is a full pipe that is no longer read, a metric must report that,
// and the process must still shut down cleanly.
func TestServe_SurvivesBlockedStdout(t *testing.T) {
	t.Parallel()
	fifo := filepath.Join(t.TempDir(), "fifo")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}
	pipe, err := os.OpenFile(fifo, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { closeQuietly(pipe) })
	const pipeCapacity = 64 << 10
	if _, err := pipe.Write(make([]byte, pipeCapacity)); err != nil {
		t.Fatal(err)
	}

	// The cleanup of the process checks that it exits with code 0.
	p := startServeProcessAfter(t, "exec 1>"+fifo,
		endpointsFlag(servetest.StartDivergentCluster(t, "/a")), "--data-dir="+t.TempDir())
	logUnusable := regexp.MustCompile(`parallax_divergence_log_writable.* 0\n`)
	waitFor(t, "the divergence log to be reported as unusable", func() bool {
		return logUnusable.MatchString(p.scrapeMetrics(t))
	})
}

// If stdout is closed early, as in "parallax check | head", a command must exit
// with the code for its result and must not print an error about the pipe.
func TestCommands_IgnoreClosedStdout(t *testing.T) {
	t.Parallel()
	clusterFlags := "--wait=1m " + endpointsFlag(servetest.StartDivergentCluster(t, "/a", "/b"))
	binary := linkParallaxBinary(t)

	for command, want := range map[string]int{
		"check " + clusterFlags:                  cli.ExitDivergent,
		"check --output=json " + clusterFlags:    cli.ExitDivergent,
		"diagnose --duration=1s " + clusterFlags: cli.ExitDivergent,
		"runbook":                                command.ExitOK,
		"runbook collect":                        command.ExitOK,
		"help serve":                             command.ExitOK,
		"config print":                           command.ExitOK,
		"version --output=json":                  command.ExitOK,
		"completion bash":                        command.ExitOK,
	} {
		reader, writer, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		closeQuietly(reader)

		var stderr strings.Builder
		cmd := exec.Command(binary, strings.Fields(command)...)
		cmd.Dir = filepath.Dir(binary)
		cmd.Stdout, cmd.Stderr = writer, &stderr
		_ = cmd.Run() // the exit code is checked below
		closeQuietly(writer)
		if err := testkit.CheckNoCrash([]byte(stderr.String())); err != nil {
			t.Errorf("%s: %v", command, err)
		}

		code := cmd.ProcessState.ExitCode()
		if code == cli.ExitInconclusive && strings.HasPrefix(command, "diagnose") {
			// One second may be too short for a result on a loaded host.
			code = want
		}
		if code != want || strings.Contains(stderr.String(), "pipe") {
			t.Errorf("%s: %v, want exit code %d: %s", command, cmd.ProcessState, want, stderr.String())
		}
	}
}

// A capturedTerminal has the file descriptor of a terminal, but writes to a
// buffer so that the test can inspect the output.
type capturedTerminal struct {
	strings.Builder
	*os.File
}

func (c *capturedTerminal) Write(b []byte) (int, error) { return c.Builder.Write(b) }

// The runbook command must detect the width of the terminal even though run
// wraps stdout in another writer.
func TestRunbook_WrapsToTerminalWidth(t *testing.T) {
	terminal, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		testkit.MissingPrerequisite(t, "pseudo-terminal: %v", err)
	}
	defer terminal.Close()
	if err := unix.IoctlSetWinsize(int(terminal.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 40}); err != nil {
		t.Fatal(err)
	}

	stdout := &capturedTerminal{File: terminal}
	code := command.Run(t.Context(), []string{"runbook", "apply"}, nil, stdout, io.Discard)
	if code != command.ExitOK || !strings.Contains(stdout.String(), "\nMeaning: All members received the same\n") {
		t.Errorf("exit code %d; want 0 and output that is wrapped at 40 columns:\n%s", code, stdout.String())
	}
}
