package robustness

import (
	"context"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/linearizability"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// minOperations is the number of operations that a workload must complete
	// for the linearizability check to be meaningful.
	minOperations = 300

	// faultPhaseDuration is how long a test injects faults, unless DURATION is set.
	faultPhaseDuration = 15 * time.Second

	// progressTimeout limits how long a test waits for enough operations.
	progressTimeout = time.Minute
)

// Clients keep etcd's linearizability and watch guarantees when they connect
// through Parallax, even while members and Parallax itself are killed, paused
// and restarted (the transparency guarantee in docs/design/guarantees.md). As a
// control, a second workload connects directly to the members during the same
// faults.
func TestProxy_LinearizableUnderProcessFaults(t *testing.T) {
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, ExtraFlags: []string{"--snapshot-count=200"}})
			// Use a fixed address, so that clients can reconnect after Parallax
			// restarts.
			ip, err := parallax.FreeIP()
			require.NoError(t, err)
			injector := &faultInjector{
				t:       t,
				cluster: c,
				parallaxOpts: parallax.Options{
					Endpoints: c.Endpoints(),
					Race:      true,
					IP:        ip,
					// Compare far more often than by default, to give a false positive more chances.
					Flags: []string{"--shadow-max-reads-per-second=1000", "--scan-interval=10s"},
				},
				faultCounts: make(map[string]int),
			}
			injector.startParallax()

			start := time.Now()
			proxied := startWorkload(t, "/proxied/", injector.parallax.ClientURL)
			direct := startWorkload(t, "/direct/", c.Endpoints()...)
			duration := testutil.Duration(faultPhaseDuration)
			for time.Since(start) < duration {
				injector.injectRandomFault()
			}
			// On a slow machine, the clients need some time between the faults.
			numCompleted := func() int { return min(proxied.NumCompleted(), direct.NumCompleted()) }
			for numCompleted() < minOperations {
				injector.injectRandomFault()
				target := numCompleted() + minOperations/10
				harness.Eventually(t, "clients to make progress", func() bool { return numCompleted() >= target })
			}

			require.NoError(t, c.WaitReady(t.Context()))
			for name, workload := range map[string]*linearizability.Workload{"direct": direct, "proxied": proxied} {
				report := workload.Stop()
				t.Logf("%s: %v", name, report)
				if report.Violation != nil {
					t.Errorf("%s: %v", name, report.Violation)
				}
				if report.Completed < minOperations {
					t.Errorf("%s: %d operations completed, want at least %d", name, report.Completed, minOperations)
				}
			}
			injector.stopAndCheckParallax()
			t.Logf("ran for %v with faults %v", time.Since(start).Round(time.Second), injector.faultCounts)
		})
	}
}

// Clients of Parallax keep etcd's guarantees while one member after another is
// paused, wiped, moved to another address, or restored as a separate cluster,
// and --endpoints stays unchanged. There is no control workload, because
// clients that connect directly would read and write in two different clusters.
func TestProxy_LinearizableUnderMemberDisruptions(t *testing.T) {
	const minDisruptions = 4 // one of each kind
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	workload := startWorkload(t, "/proxied/", p.ClientURL)

	waitForProgress := func(state string) error {
		t.Log(state)
		ctx, cancel := context.WithTimeout(t.Context(), progressTimeout)
		defer cancel()
		target := workload.NumCompleted() + minOperations/minDisruptions
		return wait.Until(ctx, "clients to make progress", func() error {
			if n := workload.NumCompleted(); n < target {
				return fmt.Errorf("%d of %d operations completed", n, target)
			}
			return nil
		})
	}
	start := time.Now()
	numDisruptions := 0
	for numDisruptions < minDisruptions || time.Since(start) < testutil.Duration(faultPhaseDuration) {
		require.NoError(t, c.Disrupt(t.Context(), numDisruptions, waitForProgress))
		numDisruptions++
	}

	report := workload.Stop()
	t.Logf("%d disruptions in %v: %v", numDisruptions, time.Since(start).Round(time.Second), report)
	if report.Violation != nil {
		t.Error(report.Violation)
	}
	harness.AssertNoDivergence(t, p)
}

// startWorkload starts a workload that is closed when the test finishes.
func startWorkload(t *testing.T, prefix string, endpoints ...string) *linearizability.Workload {
	t.Helper()
	opts := linearizability.Options{Endpoints: endpoints, Prefix: prefix}
	w, err := linearizability.Start(context.WithoutCancel(t.Context()), opts)
	require.NoError(t, err)
	t.Cleanup(func() { _ = w.Close() })
	return w
}

// A faultInjector kills, pauses and restarts etcd members and Parallax at
// random.
type faultInjector struct {
	t            *testing.T
	cluster      *cluster.Cluster
	parallaxOpts parallax.Options
	parallax     *parallax.Process // the current instance
	faultCounts  map[string]int    // the number of injected faults, by kind
}

func (f *faultInjector) startParallax() {
	f.t.Helper()
	p, err := parallax.Start(f.t.Context(), f.parallaxOpts)
	require.NoError(f.t, err)
	f.parallax = p
	f.t.Cleanup(func() { _ = p.Close() })
}

// stopAndCheckParallax stops the current Parallax instance, and checks that it
// neither crashed nor reported a divergence.
func (f *faultInjector) stopAndCheckParallax() {
	f.t.Helper()
	if err := f.parallax.Close(); err != nil {
		f.t.Error(err)
	}
	harness.AssertNoDivergence(f.t, f.parallax)
}

// injectRandomFault injects one fault, undoes it, and sleeps for a random time.
func (f *faultInjector) injectRandomFault() {
	ctx := f.t.Context()
	m := f.cluster.Members[rand.IntN(len(f.cluster.Members))]
	kinds := []string{
		"kill a member", "kill a quorum", "kill Parallax", "restart Parallax",
		"pause a member", "pause Parallax", "move the leader", "compact",
	}
	kind := kinds[rand.IntN(len(kinds))]
	f.faultCounts[kind]++

	switch kind {
	case "kill a member":
		f.killAndRelaunch(m)
	case "kill a quorum":
		f.killAndRelaunch(f.cluster.Members[:2]...)
	case "kill Parallax":
		require.NoError(f.t, f.parallax.Kill())
		f.stopAndCheckParallax()
		f.startParallax()
	case "restart Parallax":
		f.stopAndCheckParallax()
		f.startParallax()
	case "pause a member":
		require.NoError(f.t, m.Pause())
		sleepUpToMillis(1500)
		require.NoError(f.t, m.Resume())
	case "pause Parallax":
		require.NoError(f.t, f.parallax.Signal(syscall.SIGSTOP))
		sleepUpToMillis(1500)
		require.NoError(f.t, f.parallax.Signal(syscall.SIGCONT))
	case "move the leader":
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		_ = f.cluster.MoveLeader(ctx, m) // a failed transfer is harmless
	case "compact":
		if status, err := m.Status(ctx); err == nil {
			_, _ = m.Client().Compact(ctx, status.Header.Revision-int64(rand.IntN(50)))
		}
	}
	sleepUpToMillis(700)
}

func (f *faultInjector) killAndRelaunch(members ...*cluster.Member) {
	for _, m := range members {
		require.NoError(f.t, m.Kill())
	}
	sleepUpToMillis(700)
	for _, m := range members {
		require.NoError(f.t, m.Launch(f.t.Context()))
	}
}

// sleepUpToMillis sleeps for a random time of less than maxMillis milliseconds.
// It determines how long a fault lasts, and is not a way to wait for a
// condition.
func sleepUpToMillis(maxMillis int) {
	time.Sleep(time.Duration(rand.IntN(maxMillis)) * time.Millisecond)
}
