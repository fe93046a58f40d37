package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// TestServe_StartsBeforeMembers checks that Parallax starts while all members
// are down, and serves clients once they are up. Only syntax errors, and errors
// in the files and addresses that clients need, may prevent startup. Everything
// else is logged and retried (the fault isolation guarantee in
// docs/design/guarantees.md).
func TestServe_StartsBeforeMembers(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	require.NoError(t, c.StopAll())
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, SkipReadyWait: true})
	waitForLogLine(t, p, "listening for clients")
	if _, err := memberIDOfNewConn(t, p); err == nil {
		t.Error("a client was served without any member")
	}
	waitForLogLine(t, p, "no etcd endpoint is reachable")

	// This client connects before the members are up, and has to reconnect on
	// its own.
	client := harness.Connect(t, p.ClientURL)
	require.NoError(t, c.StartAll(t.Context()))
	require.NoError(t, p.WaitReady(t.Context()))
	harness.WaitForMembers(t, p, 3)
	if _, err := client.Put(t.Context(), "/later", "v"); err != nil {
		t.Errorf("the client that connected before the members started failed: %v", err)
	}
}

// TestServe_StartsWithLittleCPU checks that Parallax becomes ready within 300
// ms of CPU time if the members are up. CPU time, unlike wall time, does not
// depend on how busy the machine is.
func TestServe_StartsWithLittleCPU(t *testing.T) {
	const limit = 300 * time.Millisecond
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	if spent, err := process.CPU(p.PID()); err != nil || spent > limit {
		t.Errorf("startup took %v of CPU time, error %v", spent, err)
	}
}

// TestServe_ReloadsConfigAndPausesShadow checks that SIGHUP reloads the rate
// limits from the configuration file, that an invalid file changes nothing, and
// that the pause file stops the shadow's reads without affecting clients.
func TestServe_ReloadsConfigAndPausesShadow(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	dir := t.TempDir()
	configFile := filepath.Join(dir, "parallax.yaml")
	pauseFile := filepath.Join(dir, "pause")
	write := func(path, content string) {
		t.Helper()
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	}
	write(configFile, "shadow-max-reads-per-second: 0\n")
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, PauseFile: pauseFile,
		Flags: []string{"--config=" + configFile, "--scan-interval=0"}})
	harness.WaitForMembers(t, p, 3)
	client := harness.Connect(t, p.ClientURL)

	// waitForPutOutcome writes until ten more puts have been counted with the
	// given outcome. For sampled puts, it also waits until the shadow has read
	// from a member.
	waitForPutOutcome := func(outcome string) {
		t.Helper()
		calls := func() float64 {
			return harness.SumMetric(t, p, "parallax_shadow_client_requests_total", `operation="write"`,
				fmt.Sprintf("decision=%q", outcome))
		}
		reads := func() float64 {
			return harness.SumMetric(t, p, parallax.MemberRequestsMetric, parallax.SamplerLabel)
		}
		callsBefore := calls()
		readsBefore := reads()
		harness.Eventually(t, "puts to be "+outcome, func() bool {
			_, err := client.Put(t.Context(), "/reload", "v")
			require.NoError(t, err)
			return calls() >= callsBefore+10 && (outcome != "sampled" || reads() > readsBefore)
		})
	}
	reloadConfig := func(content, wantLog string) {
		t.Helper()
		write(configFile, content)
		require.NoError(t, p.Signal(syscall.SIGHUP))
		waitForLogLine(t, p, wantLog)
	}

	waitForPutOutcome("paused")
	reloadConfig("shadow-max-reads-per-second: 50\n", "configuration reloaded")
	waitForPutOutcome("sampled")
	reloadConfig("shadow-max-reads-per-second: -1\n", "failed to reload the configuration")
	reloadConfig("no-such-option: 1\n", "no-such-option")
	waitForPutOutcome("sampled")

	require.NoError(t, p.SetShadowPaused(t.Context(), true))
	waitForPutOutcome("paused")
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	waitForPutOutcome("sampled")

	// The rate limit is reloaded, and the log reports that max-connections
	// requires a restart.
	reloadConfig("shadow-max-reads-per-second: 0\nmax-connections: 7\n", "max-connections")
	waitForPutOutcome("paused")
	harness.AssertNoDivergence(t, p)
}
