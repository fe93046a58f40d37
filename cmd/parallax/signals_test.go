package main

import (
	"context"
	"io"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// The first SIGTERM starts a graceful shutdown, which waits for a pending call.
// A second SIGTERM must terminate the process immediately.
func TestServe_SecondSIGTERMTerminatesImmediately(t *testing.T) {
	c := etcdtest.Start(t, 1, 10)
	callStarted := make(chan struct{})
	c.Members[0].Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
			close(callStarted)
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
	p := startServeProcess(t, endpointsFlag(c), "--shadow=false", "--shutdown-timeout=10m")
	kv := servetest.NewKVClient(t, p.clientAddr)
	go func() { _, _ = kv.Range(t.Context(), newReadRequest("a")) }()
	<-callStarted

	sendSIGTERM := func() error { return p.Process.Signal(syscall.SIGTERM) }
	require.NoError(t, sendSIGTERM())
	p.waitForLog(t, "shutting down")
	waitFor(t, "the process to exit", func() bool { return sendSIGTERM() != nil })
	if err := <-p.exit; err.Error() != "signal: terminated" {
		t.Errorf("Wait() = %v, want termination by the signal", err)
	}
}

// SIGTERM, which cancels the context, must stop serve even while it is blocked
// reading its configuration, here from a pipe that is never written to.
func TestServe_StopsWhileReadingConfig(t *testing.T) {
	pipe := testutil.IdlePipe(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	var stderr strings.Builder
	code := command.Run(ctx, []string{"serve", "--config", pipe}, nil, io.Discard, &stderr)
	if code != command.ExitFailure || !strings.Contains(stderr.String(), "startup was interrupted") {
		t.Errorf("exit code = %d, want %d and an explanation: %s", code, command.ExitFailure, stderr.String())
	}
}
