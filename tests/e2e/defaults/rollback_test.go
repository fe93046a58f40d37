package defaults

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	switchMessage = "switched to another cluster"

	// A watch that has received this many events, at ten a second, has outlasted the delay with which
	// a reset begins.
	eventsToOutlastDelay = 40
)

// A rollback is a cluster that has a backup, some later writes, and a proxy whose client has cached them.
type rollback struct {
	cluster *cluster.Cluster
	proxy   *parallax.Process
	cache   *cache
	backup  string
}

func prepareRollback(t *testing.T) rollback {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{})
	putKeys := func(name string) {
		for i := range 50 {
			_, err := c.Put(t.Context(), fmt.Sprint(prefix, name, i), "v")
			require.NoError(t, err)
		}
		require.NoError(t, c.WaitApplied(t.Context()))
	}
	r := rollback{cluster: c, backup: filepath.Join(t.TempDir(), "backup.db")}
	putKeys("kept")
	require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), r.backup))
	putKeys("lost")

	r.proxy = startProxy(t, parallax.Options{Endpoints: c.Endpoints()})
	r.cache = startCache(t, harness.Connect(t, r.proxy.ClientURL), cacheHabits{})

	// Parallax notices only the loss of writes that are older than its checkpoint. Without --state-dir,
	// nothing shows that checkpoint, so count the probes from which Parallax takes it.
	countProbes := func() float64 {
		samples := harness.MemberMetrics(t, c, c.Members[0])
		return parallax.Sum(samples, "grpc_server_handled_total", `grpc_method="Status"`)
	}
	target := countProbes() + 4
	harness.Eventually(t, "more probes", func() bool { return countProbes() >= target })
	return r
}

func (r rollback) waitForViolation(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "the rollback to be reported", func() bool { return len(r.proxy.Violations()) > 0 })
}

// assertCacheIsCured waits for the cache to list again, and compares it with the cluster.
func (r rollback) assertCacheIsCured(t *testing.T) {
	t.Helper()
	got := r.cache.waitFor(t, "list again", hasListedAgain)
	want, err := r.cluster.Client().Get(t.Context(), prefix, clientv3.WithPrefix(), clientv3.WithRev(got.revision))
	require.NoError(t, err)
	assert.Equal(t, valuesOf(want), got.values)
}

// TestRollback_ResetsWatches restores a backup without --bump-revision. The cluster keeps its IDs, and etcd
// lets a watch wait for a revision that lies in the future again.
func TestRollback_ResetsWatches(t *testing.T) {
	t.Parallel()
	r := prepareRollback(t)
	require.NoError(t, r.cluster.RestoreSnapshot(t.Context(), r.backup))
	r.assertCacheIsCured(t)
	keepWriting(t, r.cluster.Members[0], prefix+"tick", 10)

	// watchAfterGets returns the error of a watch whose client has read the given range and 600 other keys.
	watchAfterGets := func(t *testing.T, listed string) error {
		ctx, client := testContext(t), harness.Connect(t, r.proxy.ClientURL)
		list, err := client.Get(ctx, listed, clientv3.WithPrefix())
		require.NoError(t, err)
		for i := range 600 {
			_, err := client.Get(ctx, fmt.Sprint("/other/", i), clientv3.WithSerializable())
			require.NoError(t, err)
		}

		watch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(list.Header.Revision+1))
		for range 5 {
			resp, isOpen := <-watch
			require.True(t, isOpen, "the watch has ended without an error")
			if resp.Err() != nil {
				return resp.Err()
			}
		}
		return nil
	}
	t.Run("a list counts after hundreds of gets", func(t *testing.T) { assert.NoError(t, watchAfterGets(t, prefix)) })
	t.Run("a list of other keys does not count", func(t *testing.T) {
		assert.ErrorIs(t, watchAfterGets(t, "/other/"), rpctypes.ErrCompacted)
	})
	assert.Equal(t, 1, countEvents(r.proxy, divergencelog.WatchesReset), "resets")
}

// TestRollback_BeginsOneReset restores with new IDs, which causes both a switch and a violation.
func TestRollback_BeginsOneReset(t *testing.T) {
	t.Parallel()
	r := prepareRollback(t)
	require.NoError(t, r.cluster.RestoreSnapshot(t.Context(), r.backup, "--initial-cluster-token=restored"))
	waitForLog(t, r.proxy, switchMessage)
	assert.Regexp(t, switchMessage+".*restored from a snapshot", string(r.proxy.Log()))
	r.waitForViolation(t)
	r.assertCacheIsCured(t)

	keepWriting(t, r.cluster.Members[0], prefix+"tick", 10)
	assert.Equal(t, 2, r.cache.waitForEvents(t, eventsToOutlastDelay).lists, "lists")
	assert.Equal(t, 1, countEvents(r.proxy, divergencelog.WatchesReset), "resets")

	ctx, client := testContext(t), harness.Connect(t, r.proxy.ClientURL)
	harness.Eventually(t, "a new connection to be served", func() bool {
		_, err := client.Get(ctx, prefix+"tick")
		return err == nil
	})
}

// TestRollback_SparesClientThatStartsAfterRunbookRestore has a client that takes its revision from a write,
// so that no list can exempt its watch.
func TestRollback_SparesClientThatStartsAfterRunbookRestore(t *testing.T) {
	t.Parallel()
	r := prepareRollback(t)
	flags := cluster.RunbookRestoreFlags(r.cache.current().revision)
	require.NoError(t, r.cluster.RestoreSnapshot(t.Context(), r.backup, flags...))
	waitForLog(t, r.proxy, switchMessage)

	ctx, client := testContext(t), harness.Connect(t, r.proxy.ClientURL)
	var written *clientv3.PutResponse
	harness.Eventually(t, "a write", func() bool {
		var err error
		written, err = client.Put(ctx, "/started", "v")
		return err == nil
	})
	watch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(written.Header.Revision+1))
	fresh := startCache(t, harness.Connect(t, r.proxy.ClientURL), cacheHabits{})
	r.waitForViolation(t)
	r.assertCacheIsCured(t)

	keepWriting(t, r.cluster.Members[0], prefix+"tick", 10)
	for numEvents := 0; numEvents < eventsToOutlastDelay; {
		resp, isOpen := <-watch
		require.NoError(t, resp.Err())
		require.True(t, isOpen, "the watch has ended")
		numEvents += len(resp.Events)
	}
	assert.Zero(t, fresh.current().errors, "errors of a new cache")
	assert.Equal(t, 1, countEvents(r.proxy, divergencelog.WatchesReset), "resets")
}

// TestForcedCluster_ResetsNobody starts a member that has every write with --force-new-cluster.
func TestForcedCluster_ResetsNobody(t *testing.T) {
	t.Parallel()
	r := prepareRollback(t)
	survivor := r.cluster.Members[0]
	for _, m := range r.cluster.OtherMembers(survivor) {
		require.NoError(t, m.Kill())
	}
	require.NoError(t, survivor.Stop()) // after a kill, its log might not say that the last write is committed
	survivor.Flags = []string{"--force-new-cluster"}
	require.NoError(t, survivor.Start(t.Context()))
	waitForLog(t, r.proxy, switchMessage)

	keepWriting(t, survivor, prefix+"tick", 10)
	assert.Zero(t, r.cache.waitForEvents(t, eventsToOutlastDelay).errors, "errors of the cache")
	assert.Zero(t, countEvents(r.proxy, divergencelog.WatchesReset), "resets")
}
