package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestServe_PrintsEventsOnceOnTerminal(t *testing.T) {
	t.Parallel()
	terminal, screen := openTerminal(t)
	serveUntil(t, terminal, terminal, screen, "/second")
	_, err := terminal.WriteString("end of test")
	require.NoError(t, err)
	waitFor(t, "the remaining output", func() bool { return screen.Count("end of test") > 0 })

	assert.NotContains(t, screen.String(), `"event":`)
	assert.Contains(t, screen.String(), "next_command=")
	for _, key := range []string{"/first", "/second"} {
		assert.Contains(t, screen.String(), "key="+key)
		// The summary is different if the key was reported before the majority was known.
		assert.LessOrEqual(t, screen.Count(key+` summary="the key is missing on C"`), 1, screen.String())
	}
}

func TestServe_KeepsJSONUnlessTextLogSharesTerminal(t *testing.T) {
	t.Parallel()
	const event = `"key":"/second","revision"`
	t.Run("stdout is a pipe", func(t *testing.T) {
		terminal, _ := openTerminal(t)
		reader, writer, err := os.Pipe()
		require.NoError(t, err)
		serveUntil(t, writer, terminal, collectOutput(t, reader, writer), event)
	})
	t.Run("stderr is redirected", func(t *testing.T) {
		terminal, screen := openTerminal(t)
		serveUntil(t, terminal, io.Discard, screen, event)
	})
	t.Run("the log format is JSON", func(t *testing.T) {
		terminal, screen := openTerminal(t)
		serveUntil(t, terminal, terminal, screen, event, "--log-format=json")
	})
}

// serveUntil runs a proxy for a cluster with two divergent keys, until output contains want.
func serveUntil(t *testing.T, stdout, stderr io.Writer, output *testutil.LogBuffer, want string, flags ...string) {
	t.Helper()
	args := append([]string{
		"serve", "--listen-admin-urls=", "--listen-client-urls=http://127.0.0.1:0",
		endpointsFlag(etcdtest.StartDivergent(t, "/first", "/second")),
	}, flags...)
	ctx, cancel := context.WithCancel(t.Context())
	exitCode := make(chan int)
	go func() { exitCode <- command.Run(ctx, args, nil, stdout, stderr) }()
	defer func() {
		cancel()
		assert.Equal(t, command.ExitOK, <-exitCode)
	}()
	waitFor(t, want, func() bool { return output.Count(want) > 0 })
}

// openTerminal returns a pseudo-terminal, and a buffer that receives what is written to it.
func openTerminal(t *testing.T) (*os.File, *testutil.LogBuffer) {
	t.Helper()
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	number, err := unix.IoctlGetUint32(int(master.Fd()), unix.TIOCGPTN)
	require.NoError(t, err)
	require.NoError(t, unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0))
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	return terminal, collectOutput(t, master, terminal)
}

// collectOutput copies from reader to the returned buffer. It closes both files when the test ends.
func collectOutput(t *testing.T, reader, writer *os.File) *testutil.LogBuffer {
	output, done := new(testutil.LogBuffer), make(chan struct{})
	go func() {
		defer close(done)
		_, _ = io.Copy(output, reader) // a terminal ends with EIO
	}()
	t.Cleanup(func() {
		closeQuietly(writer)
		<-done
		closeQuietly(reader)
	})
	return output
}
