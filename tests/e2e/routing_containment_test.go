package e2e

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestContainment_LosesNoWriteAfterSkippedWrite reproduces etcd issue 18667. From then
// on, the member returns wrong revisions, so it alone would accept the second update
// of a key. The drain moves its clients away, and until then the wait for a majority
// withholds its wrong responses, so the test does not show that the drain alone is enough.
// The test is not parallel, because other tests could delay the drain and make the wait
// fail open.
func TestContainment_LosesNoWriteAfterSkippedWrite(t *testing.T) {
	const numClients = 180
	secondsPerUpdate := testSize(4, 2)
	c := startPatientCluster(t)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	l := startLoad(t, p, c.OtherMembers(m)[0],
		load.ConditionalOptions{Clients: numClients, WritesPerSecond: numClients / secondsPerUpdate})
	waitForResponses(t, l, numClients)
	requireClients(t, p, m)

	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", "/skipped", "v"))
	faultAt := time.Now()
	harness.Eventually(t, "the member's connections to close", func() bool { return numProxiedConns(t, p, m) == 0 })
	closedAt := time.Now()
	waitForResponses(t, l, 2*numClients)

	harm := finishLoad(t, l)
	last := harm.LastServed[m.ID]
	t.Logf("the member's last response came %v after the fault", last.ResponseAt.Sub(faultAt))
	if harm.LostWrites > 0 {
		t.Errorf("%d acknowledged writes are lost", harm.LostWrites)
	}
	if last.RequestAt.After(closedAt) {
		t.Errorf("the member served a request that began %v after the close", last.RequestAt.Sub(closedAt))
	}
}

// TestContainment_DrainsMemberAfterReboot restarts Parallax together with a member that
// loses five revisions. The raft snapshots that built the cluster must not prevent the drain.
func TestContainment_DrainsMemberAfterReboot(t *testing.T) {
	t.Parallel()
	c := startGrownCluster(t)
	m, stateDirFlag := c.Members[2], "--state-dir="+t.TempDir()
	p := startVerified(t, c.Endpoints(), stateDirFlag)
	putNumberedKeys(t, c, loadPrefix, 5)
	require.NoError(t, p.Close())
	require.NoError(t, m.Stop())
	require.NoError(t, fault.DropLatestRevisions(m.DBPath(), 5))
	require.NoError(t, m.Start(t.Context()))

	for _, tc := range []struct {
		name  string
		flags []string
	}{
		{"same instance", []string{stateDirFlag}},
		{"new instance", nil},
		{"no scan", []string{"--scan-interval=0"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: tc.flags})
			waitForStatus(t, p, m.Name+" divergent")
			waitForOnlyDrain(t, p, m)

			l := startLoad(t, p, c.Members[0], load.ConditionalOptions{Clients: 12, ListsPerSecond: 50})
			waitForResponses(t, l, 24)
			if harm := finishLoad(t, l); harm.WrongReads > 0 {
				t.Errorf("%d of %d reads are wrong", harm.WrongReads, harm.Reads)
			}
		})
	}
}

// startGrownCluster builds a cluster as "kubeadm join" does, so that m1 sends a raft
// snapshot to each of the other two members.
func startGrownCluster(t *testing.T) *cluster.Cluster {
	t.Helper()
	// The strict check would delay each new member by five seconds.
	c := cluster.StartT(t, cluster.Options{Size: 1,
		ExtraFlags: append(shortLogFlags(binary.Etcd36), "--strict-reconfig-check=false")})
	truncateLog(t, c)
	for range 2 {
		require.NoError(t, c.MoveLeader(t.Context(), c.Members[0]))
		m, err := c.Add(t.Context(), true)
		require.NoError(t, err)
		require.NoError(t, c.Promote(t.Context(), m))
	}
	return c
}

// TestContainment_LogsLostKeysWhileGapGrows has a short lull in the load every two seconds. To name the
// keys, the scan has to find a round trip without a write, and a steady load has one only by accident.
func TestContainment_LogsLostKeysWhileGapGrows(t *testing.T) {
	g := startGrowingGap(t, 100)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var lulls sync.WaitGroup
	lulls.Go(func() {
		for ctx.Err() == nil {
			g.load.Suspend()
			wait.Sleep(ctx, 100*time.Millisecond)
			g.load.Resume()
			wait.Sleep(ctx, 2*time.Second)
		}
	})

	for i := range numLostKeys {
		assertKeyReported(t, g.parallax, numberedKey(lostPrefix, i), divergence.MissingKey, g.member)
	}
	cancel()
	lulls.Wait()
	g.finish(t)
}

// TestContainment_NamesMemberWhileGapGrows writes so often that the members are
// rarely seen at the same raft index.
func TestContainment_NamesMemberWhileGapGrows(t *testing.T) {
	g := startGrowingGap(t, testSize(300, 500))
	named, endpoints := g.member.Name+" divergent", "--endpoints="+strings.Join(g.endpoints, ",")

	harness.ExpectReport(t, []string{"check", endpoints}, 1, named)
	out, code := harness.RunParallax(t, "repair", "remove", "--manual", "--dry-run", "--member="+g.member.Name,
		"--repair-dir="+t.TempDir(), endpoints)
	if code != 0 {
		t.Errorf("repair: exit code %d, want 0\n%s", code, out)
	}
	waitForStatus(t, g.parallax, named)
	g.finish(t)
}

// These describe the keys that the member of a growingGap has lost.
const (
	lostPrefix  = "/lost/"
	numLostKeys = 20
)

// A growingGap is a cluster under conditional load, in which one member has restarted
// without its last writes. That member rejects nearly every update, and so falls
// further behind with each. Its tests are not parallel, because a saturated host
// would add far more latency than they intend.
type growingGap struct {
	member    *cluster.Member
	endpoints []string // reach the members with a round trip of 20 ms
	parallax  *parallax.Process
	load      *load.Conditional
}

func startGrowingGap(t *testing.T, writesPerSecond int) *growingGap {
	t.Helper()
	c := startPatientCluster(t)
	g := &growingGap{member: pickFollower(t, c)}
	for _, url := range c.Endpoints() {
		g.endpoints = append(g.endpoints, startDelayProxy(t, url, 20*time.Millisecond))
	}
	g.parallax = startVerified(t, g.endpoints)
	putNumberedKeys(t, c, lostPrefix, numLostKeys)
	require.NoError(t, g.member.Stop())
	require.NoError(t, fault.DropLatestRevisions(g.member.DBPath(), numLostKeys))

	// The load starts first, so that Parallax never sees the gap on an idle cluster.
	g.load = startLoad(t, g.parallax, c.OtherMembers(g.member)[0], load.ConditionalOptions{
		Clients: 20, Keys: 100, WritesPerSecond: writesPerSecond, Caches: 1, CompactInterval: 30 * time.Second,
	})
	waitForResponses(t, g.load, 200)
	require.NoError(t, g.member.Start(t.Context()))
	return g
}

// finish verifies that the member is drained, that no other has been blamed, and that
// the clients have seen only correct data.
func (g *growingGap) finish(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "the member to be drained", func() bool {
		return harness.SumMetric(t, g.parallax, outOfRotationMetric, `reason="divergent"`) > 0
	})
	for range 2 * len(g.endpoints) {
		harness.Eventually(t, "a new connection to be served", func() bool {
			id, err := memberIDOfNewConn(t, g.parallax)
			if id == g.member.ID {
				t.Error("a new connection went to the divergent member")
			}
			return err == nil
		})
	}
	if harm := finishLoad(t, g.load); harm.LostWrites > 0 || harm.StaleEntries > 0 {
		t.Errorf("%d writes are lost, and %d cache entries are stale", harm.LostWrites, harm.StaleEntries)
	}
	for _, r := range g.parallax.Records() {
		if names := r.Decode().DivergentMemberNames(); names != "" && names != g.member.Name {
			t.Fatalf("a correct member was called divergent: %s", r.Raw)
		}
	}
}

// TestContainment_ChecksRestartedMemberBeforeUse restarts a member without one key, at
// the same revision. Sampling cannot see a key that a list omits, and the scan has
// many other keys to compare first.
func TestContainment_ChecksRestartedMemberBeforeUse(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	populateKeys(t, c, "/cold/", 30_000, 10)
	populateKeys(t, c, loadPrefix, 500, 10)
	p := startVerified(t, c.Endpoints())
	m, key := pickFollower(t, c), numberedKey(loadPrefix, 250)
	l := startLoad(t, p, c.OtherMembers(m)[0], load.ConditionalOptions{ListsPerSecond: 20, ListOnNewConnection: true})

	harness.EditDB(t, c, m, func(db string) error { return fault.DeleteKey(db, key) })
	assertKeyReported(t, p, key, divergence.MissingKey, m)
	waitForOnlyDrain(t, p, m)
	waitForResponses(t, l, 20)
	if harm := finishLoad(t, l); harm.WrongReads > 0 {
		t.Errorf("%d of %d lists are wrong", harm.WrongReads, harm.Reads)
	}
}

// putNumberedKeys writes n keys, each in its own revision, and waits until all members
// have applied them.
func putNumberedKeys(t *testing.T, c *cluster.Cluster, prefix string, n int) {
	t.Helper()
	for i := range n {
		_, err := c.Client().Put(t.Context(), numberedKey(prefix, i), "v")
		require.NoError(t, err)
	}
	require.NoError(t, c.WaitApplied(t.Context()))
}
