package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	noWaitFlag = "--wait-for-majority=false"
	resetFlag  = "--reset-watches"
	skippedKey = loadPrefix + "skipped"
)

// TestReset_HealsCaches makes a member skip a write at a random moment, while it sends
// events of three HTTP/2 frames each to the caches. Without the wait, those caches become wrong.
func TestReset_HealsCaches(t *testing.T) {
	t.Parallel()
	runs := harness.NewSubtests(t, 3)
	defer runs.Wait()
	for i := range testSize(3, 100) {
		usesTLS := i%2 == 1
		runs.Go(fmt.Sprintf("run=%d,tls=%t", i, usesTLS), func(t *testing.T) {
			c := cluster.StartT(t, cluster.Options{TLS: usesTLS})
			m := c.Members[0]
			flags := append(c.ClientFlags(), failoverFlag, resetFlag, noWaitFlag)
			p := startGatewayProxy(t, c, []string{m.ClientURL}, flags...)
			waitForScans(t, p, 1)
			l := startCaches(t, c, p, m)

			wait.Sleep(t.Context(), rand.N(time.Second))
			skipWrite(t, m)
			waitForReloads(t, l, 1)
			waitForResponses(t, l, 30)
			if harm := finishLoad(t, l); harm.StaleEntries > 0 {
				t.Errorf("%d cache entries are stale", harm.StaleEntries)
			}
		})
	}
}

func TestReset_CachesStayStaleIfTurnedOff(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	m := c.Members[0]
	p := startPaused(t, m, resetFlag+"=false")
	l := startCaches(t, c, p, m)

	// A cache that had received no later event would resume before the skipped write.
	skipWrite(t, m)
	waitForResponses(t, l, 30)
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	assertCacheState(t, p, report.CachesStale)
	if harm := finishLoad(t, l); harm.StaleEntries == 0 || harm.CanceledWatches > 0 {
		t.Error("want stale cache entries, and no canceled watch")
	}
	assertResets(t, p, 0)
}

// TestReset_EndsOnlyWatches has one client on the divergent member, and one on another.
// Only the former may lose a request, when its connection is closed.
func TestReset_EndsOnlyWatches(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.WaitTimeout)
	defer cancel()
	c := startPatientCluster(t)
	p := startVerified(t, c.Endpoints(), resetFlag, "--log-format=json")
	moved, bystander := connectToMember(t, p, c.Members[0]), connectToMember(t, p, c.Members[1])
	checks := []func(){holdLockAndWatch(ctx, t, moved, "/moved"), holdLockAndWatch(ctx, t, bystander, "/bystander")}
	writer := harness.NewStrictClients(t)
	writer.Go(func(int) error {
		_, err := bystander.Put(ctx, "/written", "v")
		return err
	})

	skipWrite(t, c.Members[0])
	for _, check := range checks {
		check()
	}
	assertClientsUnaffected(t, writer)
	assertCacheState(t, p, report.CachesReset)

	// Both streams have now described a finding and a drain.
	waitForLogLine(t, p, "draining client connections")
	assertOneTypePerField(t, p)
}

// holdLockAndWatch returns a function that waits for a reset to end the watch, and then
// verifies that the lease is still being renewed and the lock is still held.
func holdLockAndWatch(ctx context.Context, t *testing.T, client *clientv3.Client, name string) (check func()) {
	t.Helper()
	session, err := concurrency.NewSession(client, concurrency.WithContext(ctx), concurrency.WithTTL(15))
	require.NoError(t, err)
	mutex := concurrency.NewMutex(session, name)
	require.NoError(t, mutex.Lock(ctx))
	watch := client.Watch(ctx, "/quiet", clientv3.WithCreatedNotify())
	<-watch

	return func() {
		if resp := <-watch; !errors.Is(resp.Err(), rpctypes.ErrCompacted) {
			t.Fatalf("%s: the watch ended with %v, want the compaction error", name, resp.Err())
		}
		// This subscribes to the renewals that the session is already sending.
		renewals, err := client.KeepAlive(ctx, session.Lease())
		require.NoError(t, err)
		if <-renewals == nil || session.Ctx().Err() != nil {
			t.Errorf("%s: the lease is no longer renewed", name)
		}
		if resp, err := client.Txn(ctx).If(mutex.IsOwner()).Commit(); err != nil || !resp.Succeeded {
			t.Errorf("%s: the lock is no longer held (error %v)", name, err)
		}
	}
}

// TestReset_RestoredDrainResetsNothing restarts Parallax during an incident. Caches stay correct,
// because their clients do not fall back on the divergent member even if the other endpoint fails.
func TestReset_RestoredDrainResetsNothing(t *testing.T) {
	t.Parallel()
	c := startDivergentCluster(t, 1)
	healthy, divergent := c.Members[0], c.Members[1]
	link := startLink(t, healthy.ClientURL)
	opts := parallax.Options{
		Endpoints: []string{"http://" + link.Address, divergent.ClientURL},
		Flags:     []string{resetFlag, "--state-dir=" + t.TempDir()},
	}
	p := parallax.StartT(t, opts)
	assertResets(t, p, 1)
	require.NoError(t, p.Close())

	p = parallax.StartT(t, opts)
	harness.Eventually(t, "the healthy member to be in rotation", func() bool {
		label := fmt.Sprintf("etcd_endpoint=%q", opts.Endpoints[0])
		return harness.SumMetric(t, p, "parallax_member_up") == 3 &&
			harness.SumMetric(t, p, outOfRotationMetric, label) == 0
	})

	l := startLoad(t, p, healthy, load.ConditionalOptions{Caches: 1})
	waitForEvent(t, p, parallax.IncidentEvent.IsFinding)
	waitForMonitorPolls(t, p)

	// Only the discovered third member is left.
	link.Set(netfault.Conditions{Reject: true})
	harness.Eventually(t, "a client to reach the third member", func() bool {
		id, _ := memberIDOfNewConn(t, p)
		require.NotEqual(t, divergent.ID, id)
		return id == c.Members[2].ID
	})
	assertResets(t, p, 0)
	if l.HasReloaded(1) {
		t.Error("the cache reloaded after the restart")
	}
}

func TestReset_RepeatsOnceWhenClusterPassesMember(t *testing.T) {
	t.Parallel()
	const lead = 10
	c := startPatientCluster(t)
	m := c.Members[0]
	p := startPaused(t, m, resetFlag)
	l := startLoad(t, p, c.Members[1], load.ConditionalOptions{Caches: 1})

	// Only m applies these writes, of which the first makes up for the skipped one.
	skipWrite(t, m)
	for i := range lead + 1 {
		_, err := m.Client().Txn(t.Context()).
			If(clientv3.Compare(clientv3.Version(skippedKey), "=", 0)).
			Then(clientv3.OpPut(numberedKey(loadPrefix, i), "v")).
			Commit()
		require.NoError(t, err)
	}
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	waitForReloads(t, l, 1)
	waitForMonitorPolls(t, p)

	// The member applies the following writes too, and so stays ahead.
	putNumberedKeys(t, c, "/level/", lead)
	waitForMonitorPolls(t, p)
	assertResets(t, p, 1)
	if !harness.StatusReport(t, p).Incident.Drain.IsResetPending {
		t.Error("the status does not say that another reset is pending")
	}

	putNumberedKeys(t, c, "/beyond/", 1)
	waitForReloads(t, l, 2)
	putNumberedKeys(t, c, "/later/", 2*lead)
	waitForMonitorPolls(t, p)
	assertResets(t, p, 2)
	if harm := finishLoad(t, l); harm.StaleEntries > 0 || harm.CanceledWatches != 2 {
		t.Error("want no stale cache entry, and two canceled watches")
	}
}

// TestReset_SkipsInstanceThatHasNotUsedMember runs three instances, of which none has
// a connection to the member when it diverges. One has had a connection earlier, and one
// admits remote clients, which may have used the member through another instance.
func TestReset_SkipsInstanceThatHasNotUsedMember(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	m := c.Members[2]
	used := startVerified(t, c.Endpoints(), resetFlag)
	unused := startVerified(t, c.Endpoints()[:2], resetFlag, failoverFlag)
	exposed := startVerified(t, c.Endpoints(), resetFlag, "--listen-client-urls=http://0.0.0.0:0")
	for _, p := range []*parallax.Process{used, unused, exposed} {
		waitForLogLine(t, p, "full scan found all members consistent") // up to a second after the status
	}
	l := startLoad(t, unused, c.Members[0], load.ConditionalOptions{Caches: 1, WritesPerSecond: 10})
	require.NoError(t, connectToMember(t, used, m).ActiveConnection().Close())
	harness.Eventually(t, "the connection to close", func() bool { return numProxiedConns(t, used, m) == 0 })

	skipWrite(t, m)
	assertCacheState(t, used, report.CachesReset)
	assertCacheState(t, exposed, report.CachesReset)
	assertCacheState(t, unused, report.CachesUnaffected)
	waitForMonitorPolls(t, unused)
	assertResets(t, unused, 0)
	if harm := finishLoad(t, l); harm.StaleEntries > 0 || harm.CanceledWatches > 0 {
		t.Error("want no stale cache entry, and no canceled watch")
	}
}

// skipWrite writes skippedKey on all members but m.
func skipWrite(t *testing.T, m *cluster.Member) {
	t.Helper()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", skippedKey, "v"))
}

// startPaused starts an instance that prefers m, and pauses its comparisons.
func startPaused(t *testing.T, m *cluster.Member, flags ...string) *parallax.Process {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{m.ClientURL},
		Flags: append(flags, failoverFlag), PauseFile: filepath.Join(t.TempDir(), "paused")})
	harness.WaitForMembers(t, p, 3)
	require.NoError(t, p.SetShadowPaused(t.Context(), true))
	return p
}

// startCaches starts a load with large values and two caches, of which m serves at least one.
func startCaches(t *testing.T, c *cluster.Cluster, p *parallax.Process, m *cluster.Member) (l *load.Conditional) {
	t.Helper()
	harness.Eventually(t, "a cache to reach "+m.Name, func() bool {
		if l != nil {
			l.Stop()
		}
		l = startLoad(t, p, c.OtherMembers(m)[0], load.ConditionalOptions{
			TLS: c.ClientTLS(), Clients: 2, Caches: 2, Keys: 20, WritesPerSecond: 30, ValueSize: 40 << 10,
			Timeout: harness.RequestTimeout,
		})
		return numProxiedConns(t, p, m) > 0
	})
	return l
}

func waitForReloads(t *testing.T, l *load.Conditional, n int64) {
	t.Helper()
	harness.Eventually(t, fmt.Sprint("reload ", n, " of every cache"), func() bool { return l.HasReloaded(n) })
}

// assertCacheState waits for a drain, and verifies what the status says about the caches.
func assertCacheState(t *testing.T, p *parallax.Process, want report.CacheState) {
	t.Helper()
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool { return e.Type == divergencelog.Drained })
	if drain := harness.StatusReport(t, p).Incident.Drain; drain == nil || drain.Caches != want {
		t.Errorf("the status has the drain %+v, want caches that are %s", drain, want)
	}
}

// assertResets waits until p has logged want resets, and verifies that there are no more.
func assertResets(t *testing.T, p *parallax.Process, want int) {
	t.Helper()
	var got int
	harness.Eventually(t, "a reset to be logged", func() bool {
		got = 0
		for _, r := range p.Records() {
			if r.Decode().Type == divergencelog.WatchesReset {
				got++
			}
		}
		return got >= want
	})
	if got != want {
		t.Errorf("the log has %d resets, want %d", got, want)
	}
}
