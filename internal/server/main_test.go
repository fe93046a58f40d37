package server

import (
	"context"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testTimeout is generous because the host may be heavily loaded.
const testTimeout = time.Minute

var waitFor = testutil.Eventually

// configFromFlags returns the configuration for the given flags of the serve
// command, with an empty environment.
func configFromFlags(t *testing.T, args ...string) *config.Config {
	t.Helper()
	flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
	config.RegisterFlags(flags)
	require.NoError(t, flags.Parse(args))
	cfg, err := config.Load(flags, nil)
	require.NoError(t, err)
	return cfg
}

// startServer runs a server with the given flags until the test ends. Its
// client and admin listeners use free loopback ports.
func startServer(t *testing.T, args ...string) (divergenceLog *testutil.LogBuffer, clientAddr, adminAddr string) {
	t.Helper()
	args = append(args, "--listen-admin-urls=http://127.0.0.1:0", "--listen-client-urls=http://127.0.0.1:0")
	cfg := configFromFlags(t, args...)

	var log testutil.LogBuffer
	divergenceLog = new(testutil.LogBuffer)
	stderr := NewAsyncWriter(&log)
	ctx, cancel := context.WithCancel(context.Background())
	s, err := newServer(ctx, cfg, divergenceLog, stderr)
	require.NoError(t, err)

	runErr := make(chan error, 1)
	go func() {
		defer log.End()
		runErr <- s.run(ctx, func() (*config.Config, error) { return cfg, nil }, nil)
	}()
	t.Cleanup(func() {
		cancel()
		if err := <-runErr; err != nil {
			t.Error(err)
		}
		stderr.Close(testTimeout)
		servetest.CheckEvents(t, divergenceLog.String())
		if t.Failed() {
			t.Logf("operational log: %.20000s", log.String())
		}
	})

	clientAddr = servetest.WaitForAddress(t, &log, servetest.ClientListenerLog)
	adminAddr = servetest.WaitForAddress(t, &log, servetest.AdminListenerLog)
	return divergenceLog, clientAddr, adminAddr
}
