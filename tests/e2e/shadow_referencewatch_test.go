package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// referenceWatchFlags enables the reference watch, and disables the full scan so
// that it cannot find a divergent key first.
func referenceWatchFlags(more ...string) []string {
	return append([]string{parallax.WatchCompletenessFlag, "--scan-interval=0"}, more...)
}

func waitForReferenceWatch(t *testing.T, p *parallax.Process, wantUp bool) {
	t.Helper()
	harness.Eventually(t, fmt.Sprint("the reference watch to be up: ", wantUp), func() bool {
		return (harness.SumMetric(t, p, "parallax_reference_watch_revision") > 0) == wantUp
	})
}

func numReferenceChecks(t *testing.T, p *parallax.Process, labels ...string) float64 {
	t.Helper()
	return harness.SumMetric(t, p, "parallax_shadow_comparisons_total", append(labels, `trigger="reference_watch"`)...)
}

// requireDirectWritesChecked writes directly to the cluster until the reference
// watch has caused another comparison.
func requireDirectWritesChecked(t *testing.T, c *cluster.Cluster, p *parallax.Process) {
	t.Helper()
	target, _ := c.Put(t.Context(), "/direct", "v")
	before := numReferenceChecks(t, p)
	harness.Eventually(t, "a direct write to be checked", func() bool {
		_, _ = c.Put(t.Context(), "/direct", "v") // it fails during an election
		return harness.SumMetric(t, p, "parallax_reference_watch_revision") > float64(target) &&
			numReferenceChecks(t, p) > before
	})
}

// startPacedWriters puts 1,000 values of 1 KiB per second, or as many as the
// host can sustain. It returns the number of writes that have been started.
func startPacedWriters(t *testing.T, client *clientv3.Client) (numWrites *atomic.Int64, stop func()) {
	// On a busy host, all pending writes complete together. They must be a small
	// part of a batch, or their events and responses end up in different batches.
	const numWriters = 20
	value := strings.Repeat("v", 1<<10)
	numWrites = new(atomic.Int64)
	writers := load.Start(t.Context())
	writers.Timeout = 0
	t.Cleanup(writers.Stop)
	for i := range numWriters {
		var ticks <-chan time.Time
		writers.Go(0, func(ctx context.Context, n int) error {
			if n == 0 {
				wait.Sleep(ctx, time.Duration(i)*time.Millisecond) // spreads the writes evenly
				ticks = time.Tick(numWriters * time.Millisecond)
			}
			<-ticks
			_, err := client.Put(ctx, numberedKey("/load/", int(numWrites.Add(1)%5000)), value)
			return err
		})
	}
	return numWrites, writers.Stop
}

// Each case rewrites a key with ignore_value, which makes the member that holds
// a corrupt value store a divergent record at a new revision.
func TestReferenceWatch_ReportsUnproxiedDivergentWrite(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name          string
		isLoadProxied bool
	}{
		{"direct write among proxied writes", true},
		{"direct write among direct writes", false},
	}
	c := startDivergentCluster(t, len(cases))
	for i, tc := range cases {
		t.Run(tc.name, func(t *testing.T) {
			startedAt := time.Now()
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: referenceWatchFlags()})
			waitForReferenceWatch(t, p, true)
			client := c.Client()
			if tc.isLoadProxied {
				client = harness.Connect(t, p.ClientURL)
			}
			numWrites, stopWriters := startPacedWriters(t, client)
			loadStartedAt := time.Now()
			harness.Eventually(t, "the initial bursts to be used up", func() bool { return numWrites.Load() > 3000 })

			key := divergentKey(i)
			requireWriteReported(t, p, key, numWrites, func() {
				_, err := c.Client().Put(t.Context(), key, "", clientv3.WithIgnoreValue())
				require.NoError(t, err)
			})
			t.Logf("%.0f writes per second", float64(numWrites.Load())/time.Since(loadStartedAt).Seconds())
			stopWriters()
			checkWritesCountedOnce(t, p, tc.isLoadProxied)

			id := fmt.Sprintf(`member_id="%x"`, c.Members[0].ID)
			numReads := harness.SumMetric(t, p, parallax.MemberRequestsMetric, parallax.SamplerLabel, id)
			if limit := shadowReadLimit * (time.Since(startedAt).Seconds() + 1); numReads > limit {
				t.Errorf("a member received %v reads, want at most %.0f", numReads, limit)
			}
		})
	}
}

// requireWriteReported calls write, and waits until the reference watch has led to
// a finding on key. Sampling is best effort, so a write that is not reported in
// time is repeated, but only if Parallax has counted a missed sample meanwhile.
func requireWriteReported(t *testing.T, p *parallax.Process, key string, numWrites *atomic.Int64, write func()) {
	t.Helper()
	// The limit of 2 s is measured in writes, which slow down with the host.
	const maxWrites = 2000
	isReported := func() bool {
		return len(p.DivergentKeys()[key].Divergent) > 0 && numReferenceChecks(t, p, `verdict="divergent"`) > 0
	}
	harness.Eventually(t, key+" to be found through the reference watch", func() bool {
		missedBefore := numMissedSamples(t, p)
		write()
		limit := numWrites.Load() + maxWrites
		harness.Eventually(t, "a finding or further writes", func() bool {
			return isReported() || numWrites.Load() > limit
		})
		if isReported() {
			return true
		}
		if numMissedSamples(t, p) == missedBefore {
			t.Fatalf("%s was not reported within %d writes, although no sample was missed", key, maxWrites)
		}
		t.Logf("repeating the write; %s", p.MetricsSummary())
		return false
	})
}

// numMissedSamples counts the events and keys that p has not compared because it
// or a member was too slow.
func numMissedSamples(t *testing.T, p *parallax.Process) float64 {
	t.Helper()
	const dropped = "parallax_shadow_samples_dropped_total"
	m := harness.Metrics(t, p)
	return parallax.Sum(m, dropped) - parallax.Sum(m, dropped, `reason="recently_verified"`) +
		parallax.Sum(m, "parallax_shadow_client_requests_total", `decision="rate_limited"`) +
		parallax.Sum(m, "parallax_shadow_comparisons_total", `verdict="inconclusive"`)
}

// checkWritesCountedOnce verifies that the reference watch has neither repeated
// the comparisons of proxied writes nor contributed to the verified share.
func checkWritesCountedOnce(t *testing.T, p *parallax.Process, isLoadProxied bool) {
	t.Helper()
	m := harness.Metrics(t, p)
	var (
		offered  = parallax.Sum(m, "parallax_shadow_client_requests_total", `operation="write"`)
		captured = parallax.Sum(m, "parallax_shadow_client_requests_total", `operation="write"`, `decision="sampled"`)
		verified = parallax.Sum(m, "parallax_shadow_verified_writes_total")
		repeated = parallax.Sum(m, "parallax_shadow_comparisons_total", `trigger="reference_watch"`) -
			(offered - captured)
	)
	t.Logf("proxied writes: %v, captured: %v, verified: %v; other comparisons from the reference watch: %v",
		offered, captured, verified, repeated)
	if !isLoadProxied {
		assert.Zero(t, offered+verified, "direct writes were counted in the verified share")
		return
	}
	assert.NotZero(t, verified, "no write was verified")
	assert.LessOrEqual(t, verified, captured, "more writes were verified than captured")
	// On a busy host, some responses reach the proxy long after their events.
	assert.LessOrEqual(t, repeated, captured/4, "proxied writes were checked twice")
}

func TestReferenceWatch_SurvivesMemberFailuresInObserver(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints(), NoClientListener: true, Flags: referenceWatchFlags(),
	})
	waitForReferenceWatch(t, p, true)
	requireDirectWritesChecked(t, c, p)

	// The watch starts on the leader.
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	require.NoError(t, leader.Kill())
	requireDirectWritesChecked(t, c, p)

	require.NoError(t, c.StopAll())
	waitForReferenceWatch(t, p, false)
	require.NoError(t, c.StartAll(t.Context()))
	requireDirectWritesChecked(t, c, p)
	harness.Eventually(t, "the members to serve exactly one watch", func() bool {
		var numWatches float64
		for _, m := range c.Members {
			numWatches += parallax.Sum(harness.MemberMetrics(t, c, m), "etcd_debugging_mvcc_watcher_total")
		}
		return numWatches == 1
	})
	harness.AssertNoDivergence(t, p)
}

func TestReferenceWatch_ExplainsMissingPermissionAndRenewsToken(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, Size: 1})
			ctx, client := t.Context(), c.Client()
			read := clientv3.PermissionType(clientv3.PermRead)
			_, err := client.RoleAdd(ctx, "reader")
			require.NoError(t, err)
			_, err = client.RoleGrantPermission(ctx, "reader", "/a", "/b", read)
			require.NoError(t, err)
			_, err = client.UserAdd(ctx, "parallax", "secret")
			require.NoError(t, err)
			_, err = client.UserGrantRole(ctx, "parallax", "reader")
			require.NoError(t, err)
			require.NoError(t, c.EnableAuth(ctx))
			passwordFile := filepath.Join(t.TempDir(), "password")
			require.NoError(t, os.WriteFile(passwordFile, []byte("secret"), 0o600))

			p := parallax.StartT(t, parallax.Options{
				Endpoints: c.Endpoints(),
				Flags:     referenceWatchFlags("--user=parallax", "--password-file="+passwordFile),
				PauseFile: filepath.Join(t.TempDir(), "pause"),
			})
			waitForLogLine(t, p, "denied permission to watch all keys", "etcdctl role grant-permission")

			// This is the permission that the command in the log line grants.
			_, err = client.RoleGrantPermission(ctx, "reader", "\x00", "\x00", read)
			require.NoError(t, err)
			waitForReferenceWatch(t, p, true)

			// Changing a password invalidates the user's tokens.
			_, err = client.UserChangePassword(ctx, "parallax", "secret")
			require.NoError(t, err)
			revision, err := c.Put(ctx, "/key", "v")
			require.NoError(t, err)
			harness.Eventually(t, "the write to be received", func() bool {
				return harness.SumMetric(t, p, "parallax_reference_watch_revision") == float64(revision)
			})
			require.NoError(t, p.SetShadowPaused(ctx, true))
			waitForReferenceWatch(t, p, false)
			require.NoError(t, p.SetShadowPaused(ctx, false))
			waitForReferenceWatch(t, p, true)
		})
	}
}

// After the restore, the revisions at which the reference watch received /old
// are reused for /new. A watch of /old must not be reported for missing them.
func TestReferenceWatch_ForgetsHistoryAfterRestore(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1})
	ctx, backup := t.Context(), t.TempDir()
	require.NoError(t, c.Backup(ctx, backup))
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: referenceWatchFlags()})
	waitForReferenceWatch(t, p, true)
	put := func(key string, n int) (revision int64) {
		for range n {
			var err error
			revision, err = c.Put(ctx, key, "v")
			require.NoError(t, err)
		}
		return revision
	}
	revision := put("/old", 5)
	harness.Eventually(t, "the writes to be received", func() bool {
		return harness.SumMetric(t, p, "parallax_reference_watch_revision") == float64(revision)
	})

	require.NoError(t, c.Restore(ctx, backup))
	put("/new", 10)
	revision = put("/old", 1)
	harness.Eventually(t, "the reference watch to be created again", func() bool {
		return harness.SumMetric(t, p, "parallax_reference_watch_revision") == float64(revision)
	})

	// The guarantee checks continue for longer than a violation is withheld.
	harness.Connect(t, p.ClientURL).Watch(ctx, "/old", clientv3.WithRev(2))
	traffic := load.Start(ctx)
	defer traffic.Stop()
	traffic.Go(50*time.Millisecond, func(ctx context.Context, _ int) error {
		_, err := c.Put(ctx, "/old", "v")
		return err
	})
	harness.Eventually(t, "the client's watch to be checked", func() bool {
		return harness.SumMetric(t, p, parallax.GuaranteeChecksMetric, `guarantee="watch_completeness"`) > 100
	})
	if err := parallax.CheckNoViolations(harness.Metrics(t, p), parallax.Durability); err != nil {
		t.Error(err)
	}
}
