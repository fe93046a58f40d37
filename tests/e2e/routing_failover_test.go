package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// failoverFlag also gives a test a preferred member, as on a kubeadm node. Without it,
// all members rank the same, because all are on this host.
const failoverFlag = "--failover-to-discovered"

// TestFailover_LocalMember runs its cases together, because both mostly wait.
func TestFailover_LocalMember(t *testing.T) {
	t.Parallel()
	cases := harness.NewSubtests(t, 2)
	defer cases.Wait()
	cases.Go("requests leave before watches", testRequestsLeaveBeforeWatches)
	cases.Go("requests return after a rolling restart", testRequestsReturn)
}

func testRequestsLeaveBeforeWatches(t *testing.T) {
	c, local, peerLink := startWithPeerLink(t, binary.Etcd36)
	populateKeys(t, c, "/first/", 1, 1)
	p := startVerified(t, []string{local.ClientURL}, failoverFlag)
	l := startLoad(t, p, c.OtherMembers(local)[0], load.ConditionalOptions{Clients: 2, Caches: 2, WritesPerSecond: 4})
	client := connectToMember(t, p, local)
	requireClients(t, p, local)

	stalledAt := time.Now()
	peerLink.Set(netfault.Conditions{Blackhole: true})
	waitForRequestsToLeave(t, client, local)
	waitForResponses(t, l, 10)
	if numProxiedConns(t, p, local) == 0 && time.Since(stalledAt) < stalledGrace {
		t.Error("the watches left together with the requests")
	}
	harness.Eventually(t, "the watches to leave", func() bool { return numProxiedConns(t, p, local) == 0 })
	harm := finishLoad(t, l)
	assert.Zero(t, harm.LostWrites, "lost writes")
	assert.Zero(t, harm.StaleEntries, "stale entries")
	assert.Zero(t, harm.CanceledWatches, "canceled watches")
	harness.AssertNoDivergence(t, p)
}

func testRequestsReturn(t *testing.T) {
	// The minute starts over whenever a busy host makes the member miss two probes.
	ctx, cancel := context.WithTimeout(t.Context(), 3*harness.WaitTimeout)
	defer cancel()
	c := startPatientCluster(t)
	local := c.Members[0]
	p := startVerified(t, []string{local.ClientURL}, failoverFlag)
	client := connectToMember(t, p, local)
	for _, m := range c.OtherMembers(local) {
		require.NoError(t, m.Restart(ctx))
	}
	require.NoError(t, local.Stop())
	require.NoError(t, c.WaitReady(ctx))
	waitForRequestsToLeave(t, client, local)

	watch := client.Watch(ctx, "/watched", clientv3.WithCreatedNotify())
	watchedID := (<-watch).Header.MemberId
	l := startLoad(t, p, c.Members[1], load.ConditionalOptions{
		Clients: 3, Caches: 3, Leases: 3, WritesPerSecond: 20, Timeout: harness.RequestTimeout,
	})
	require.NoError(t, local.Start(ctx))
	require.NoError(t, wait.Until(ctx, "requests to return", func() error {
		id, err := servingMemberID(ctx, client)
		if err == nil && id != local.ID {
			return fmt.Errorf("they are served by member %x", id)
		}
		return err
	}))
	waitForResponses(t, l, 200) // more than a drained connection would last for

	_, err := client.Put(ctx, "/watched", "v")
	require.NoError(t, err)
	if resp := <-watch; len(resp.Events) != 1 || resp.Header.MemberId != watchedID {
		t.Errorf("the watch received %v, want one event from member %d", resp, watchedID)
	}
	harm := finishLoad(t, l)
	assert.Zero(t, harm.FailedRequests, "failed requests")
	assert.Zero(t, harm.CanceledWatches, "canceled watches")
	assert.Zero(t, harm.LostLeases, "lost leases")
	assert.Zero(t, harm.StaleEntries, "stale entries")
	if _, ok := harm.LastServed[local.ID]; !ok {
		t.Error("the clients with leases have not returned")
	}
}

// TestProbe_DetectsStalledMember stalls a member that has a leader and responds to Status.
func TestProbe_DetectsStalledMember(t *testing.T) {
	t.Parallel()
	for _, version := range binary.AllEtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c, m, peerLink := startWithPeerLink(t, version)
			enableAuth(t, c)
			clients := make(map[string]*clientv3.Client)
			for name, flags := range map[string][]string{
				"with credentials":    {"--user=" + cluster.RootUser + ":" + cluster.RootPassword},
				"without credentials": nil,
			} {
				p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: flags})
				harness.Eventually(t, "a connection to "+m.Name, func() bool {
					clients[name] = connectAsRoot(t, p.ClientURL)
					id, err := servingMemberID(t.Context(), clients[name])
					return err == nil && id == m.ID
				})
			}

			peerLink.Set(netfault.Conditions{Blackhole: true})
			for name, client := range clients {
				t.Run(name, func(t *testing.T) { waitForRequestsToLeave(t, client, m) })
			}
			if harness.MemberMetrics(t, c, m)["etcd_server_has_leader"] != 1 {
				t.Error("the member has lost its leader, so the linearizable read was not needed")
			}
		})
	}
}

// BenchmarkProbe_MovesUnderOverload saturates all members with lists, and reports how
// many connections are moved in a minute. That number depends on the host.
func BenchmarkProbe_MovesUnderOverload(b *testing.B) {
	const numClients, readersPerClient, duration = 60, 5, time.Minute
	c := startPatientCluster(b)
	populateKeys(b, c, "/listed/", 10_000, 10)
	p := startVerified(b, c.Endpoints())
	l := startLoad(b, p, c.Members[0], load.ConditionalOptions{Clients: 6, Caches: 6, WritesPerSecond: 10})

	readers := load.Start(b.Context())
	readers.Timeout = harness.RequestTimeout
	defer readers.Stop()
	for range numClients {
		client := harness.Connect(b, p.ClientURL)
		for range readersPerClient {
			// The member reads and sorts all keys, but the client has little to do.
			readers.Go(0, func(ctx context.Context, _ int) error {
				_, err := client.Get(ctx, "/listed/", clientv3.WithLastRev()...)
				return err
			})
		}
	}
	wait.Sleep(b.Context(), duration)
	readers.Finish()

	moved := harness.SumMetric(b, p, "parallax_proxy_connections_drained_total")
	b.ReportMetric(moved, "moves")
	b.Logf("%v connections of %d clients were moved in %v; %d lists took %v on average, and %d failed",
		moved, numClients+6, duration,
		readers.Succeeded.Load(), numClients*readersPerClient*duration/time.Duration(max(1, readers.Succeeded.Load())),
		readers.Failed.Load())
	for _, action := range []string{"redirect", "close_when_idle", "close"} {
		b.Logf("%s: %d times", action, strings.Count(string(p.Log()), "action="+action))
	}
	waitForResponses(b, l, 10)
	if harm := finishLoad(b, l); harm.LostWrites > 0 || harm.StaleEntries > 0 {
		b.Error("want no lost write or stale cache entry")
	}
	harness.AssertNoDivergence(b, p)
}

// TestFailover_FollowsMembersToNewAddresses replaces all members. An instance without the
// flag must warn while it still has one of them.
func TestFailover_FollowsMembersToNewAddresses(t *testing.T) {
	t.Parallel()
	// The strict check would delay each membership change by five seconds.
	c := cluster.StartT(t, cluster.Options{ExtraFlags: []string{"--strict-reconfig-check=false"}})
	populateKeys(t, c, "/first/", 1, 1)
	p, static := startVerified(t, c.Endpoints(), failoverFlag), startVerified(t, c.Endpoints())
	var l *load.Conditional
	for i, old := range slices.Clone(c.Members) {
		added, err := c.Add(t.Context(), false)
		require.NoError(t, err)
		if i == 0 {
			c.Client().SetEndpoints(added.ClientURL)
			require.NoError(t, c.MoveLeader(t.Context(), added))
			l = startLoad(t, p, added, load.ConditionalOptions{Clients: 3, Caches: 3, Leases: 3, WritesPerSecond: 20})
		}
		harness.WaitForMembers(t, p, len(c.Members))
		if i == 2 {
			waitForStatus(t, static, string(report.CodeNoFailover))
			connectToMember(t, static, old)
		} else if harness.StatusReport(t, static).HasNotice(report.CodeNoFailover) {
			t.Errorf("the status warns although %d configured members remain", 3-i)
		}
		require.NoError(t, c.Remove(t.Context(), old))
		waitForResponses(t, l, 20)
	}

	if harm := finishLoad(t, l); harm.LostWrites+harm.LostLeases+harm.CanceledWatches+harm.StaleEntries > 0 {
		t.Error("want no lost write, lost lease, canceled watch or stale cache entry")
	}
	if r := harness.StatusReport(t, p); r.HasNotice(report.CodeNoFailover) {
		t.Errorf("the status warns despite %s: %v", failoverFlag, r.Warnings)
	}
	harness.AssertNoDivergence(t, p)
}

func TestFailover_NeverUsesDiscoveredLearner(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1})
	learner, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	link := startLink(t, c.Members[0].ClientURL)
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{"http://" + link.Address},
		Flags: []string{failoverFlag}})
	harness.WaitForMembers(t, p, 2)

	link.Set(netfault.Conditions{Reject: true})
	assertNeverServedBy(t, p, learner.ID)
	require.NoError(t, c.Promote(t.Context(), learner))
	connectToMember(t, p, learner)
}

func TestFailover_NeverUsesDiscoveredForeignCluster(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/first/", 1, 1)
	p, foreign := startVerified(t, c.Endpoints()[:1], failoverFlag), c.Members[2]
	require.NoError(t, c.Members[0].Kill())
	client := connectToMember(t, p, foreign)
	writer := load.Start(t.Context())
	defer writer.Stop()
	writer.Go(20*time.Millisecond, load.Put(client, "/written/", 1))

	wipeAndBootstrap(t, foreign)
	waitForLogLine(t, p, "endpoint="+foreign.ClientURL, "reason=foreign_cluster")
	require.NoError(t, c.Members[1].Kill())
	resp, err := foreign.Client().Get(t.Context(), "/written/")
	require.NoError(t, err)
	assertNeverServedBy(t, p, resp.Header.MemberId)
	resp, err = foreign.Client().Get(t.Context(), "/written/", clientv3.WithPrefix())
	if err != nil || resp.Count > 0 {
		t.Errorf("the foreign cluster has %v (error %v), want no keys", resp, err)
	}
}

func TestFailover_NeverDropsTLS(t *testing.T) {
	t.Parallel()
	var plaintextURL string
	c := cluster.StartT(t, cluster.Options{TLS: true, Prepare: func(m *cluster.Member) error {
		if m.Name == "m3" {
			plaintextURL = "http://" + strings.TrimSuffix(hostPort(m.ClientURL), "79") + "78"
			m.Flags = []string{
				"--listen-client-urls=" + m.ClientURL + "," + plaintextURL, "--advertise-client-urls=" + plaintextURL,
			}
		}
		return nil
	}})
	_, err := harness.Connect(t, plaintextURL).Get(t.Context(), "/k")
	require.NoError(t, err)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()[:1],
		Flags: append(c.ClientFlags(), failoverFlag, "--allow-unauthenticated-clients")})
	harness.Eventually(t, "m2 to be discovered", func() bool {
		return harness.SumMetric(t, p, "parallax_member_up", fmt.Sprintf("member_id=%q", c.Members[1].HexID())) == 1
	})

	require.NoError(t, c.Members[0].Kill())
	require.NoError(t, c.WaitReady(t.Context()))
	connectToMember(t, p, c.Members[1])
	assertNeverServedBy(t, p, c.Members[2].ID)
	require.NoError(t, c.Members[1].Kill())
	assertNeverServedBy(t, p, c.Members[2].ID)
}

// startWithPeerLink starts a cluster, and returns a follower and the link in front of
// its peer port. If that drops all data, the follower hears the leader but cannot answer,
// because a member sends its raft messages over the connections that its peers have opened.
func startWithPeerLink(t *testing.T, version string) (*cluster.Cluster, *cluster.Member, *netfault.Link) {
	t.Helper()
	links := make(map[*cluster.Member]*netfault.Link)
	c := cluster.StartT(t, cluster.Options{
		Version: version, ElectionTimeout: patientElectionTimeout, ExtraFlags: cheapLogins,
		Prepare: func(m *cluster.Member) error {
			links[m] = startLink(t, m.PeerURL)
			m.Flags = []string{"--listen-peer-urls=" + m.PeerURL}
			m.PeerURL = "http://" + links[m].Address
			return nil
		},
	})
	follower := pickFollower(t, c)
	return c, follower, links[follower]
}

func waitForRequestsToLeave(t *testing.T, client *clientv3.Client, m *cluster.Member) {
	t.Helper()
	harness.Eventually(t, "requests to leave "+m.Name, func() bool {
		id, err := servingMemberID(t.Context(), client)
		return err == nil && id != m.ID
	})
}

// assertNeverServedBy verifies that new connections fail or reach another member.
func assertNeverServedBy(t *testing.T, p *parallax.Process, memberID uint64) {
	t.Helper()
	for range 3 {
		if id, err := memberIDOfNewConn(t, p); err == nil && id == memberID {
			t.Fatalf("a client was served by member %x", id)
		}
	}
}
