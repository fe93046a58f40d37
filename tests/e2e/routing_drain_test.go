package e2e

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestDrain_MovesClientsOffHungMember pauses a member with SIGSTOP. Clients of
// the other members must be unaffected, and new connections must avoid it.
// After three failed probes its own clients are moved, with their watches, and
// the member is used again once it resumes (the fault isolation guarantee in
// docs/design/guarantees.md).
func TestDrain_MovesClientsOffHungMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	hung := pickFollower(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	waitForEvenRouting(t, p, len(c.Members))

	healthyClients := harness.NewStrictClients(t)
	var stuckClients []*clientv3.Client
	for range 6 {
		client := harness.Connect(t, p.ClientURL)
		id, err := servingMemberID(t.Context(), client)
		require.NoError(t, err)
		if id == hung.ID {
			stuckClients = append(stuckClients, client)
			continue
		}
		healthyClients.Go(func(int) error {
			// kube-apiserver uses this timeout for its health checks.
			ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
			defer cancel()
			_, err := client.Get(ctx, "/served")
			return err
		})
	}
	if len(stuckClients) != 2 {
		t.Fatalf("%d of 6 connections go to the member, want 2", len(stuckClients))
	}
	watch := stuckClients[0].Watch(t.Context(), "/watched", clientv3.WithCreatedNotify())
	<-watch

	pausedAt := time.Now()
	require.NoError(t, hung.Pause())
	waitForRoutingState(t, p, hung, "unhealthy")
	if !newConnsAvoidMember(t, p, hung) {
		t.Error("new connections go to the hung member")
	}
	harness.Eventually(t, "the hung member's connections to close", func() bool {
		return numProxiedConns(t, p, hung) == 0
	})
	if took := time.Since(pausedAt); took < 2*time.Second {
		t.Errorf("the connections were closed after %v, when the member might only have been slow", took)
	}
	for _, client := range stuckClients {
		harness.Eventually(t, "the client to be served by another member", func() bool {
			id, err := servingMemberID(t.Context(), client)
			return err == nil && id != hung.ID
		})
	}

	_, err := c.Put(t.Context(), "/watched", "while one hangs")
	require.NoError(t, err)
	if r := <-watch; r.Err() != nil || len(r.Events) != 1 {
		t.Errorf("the moved watch received %v, want one event", r)
	}
	healthyClients.WaitForRounds(t, 100)
	healthyClients.Stop(t)
	if n := harness.SumMetric(t, p, "parallax_proxy_connections_drained_total"); n != 2 {
		t.Errorf("%v connections were moved, want 2", n)
	}

	require.NoError(t, hung.Resume())
	harness.Eventually(t, "new connections to reach the resumed member", func() bool {
		id, err := memberIDOfNewConn(t, p)
		return err == nil && id == hung.ID
	})
	harness.AssertNoDivergence(t, p)
}

// TestDrain_MovesClientsOffDivergentMember checks that the clients of a
// divergent member are moved to other members with at most one failed request
// and one reset each, and that the member receives new connections after its repair.
func TestDrain_MovesClientsOffDivergentMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	_, err := c.Put(t.Context(), "/odd", "v")
	require.NoError(t, err)
	divergent := pickFollower(t, c)
	corruptValue(t, c, divergent, "/odd")
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
		Flags: []string{"--scan-interval=0"}})
	waitForEvenRouting(t, p, len(c.Members))
	clients := harness.StartCheckingClients(t, p.ClientURL, "/checked", 6)
	if n := numProxiedConns(t, p, divergent); n != 2 {
		t.Errorf("the member has %v connections of 6, want 2", n)
	}

	clients.AllowDisconnects(2)
	clients.AllowResets(2)
	reader := harness.Connect(t, p.ClientURL)
	harness.Eventually(t, "the key to be compared", func() bool {
		_, err := reader.Get(t.Context(), "/odd")
		return err == nil && harness.SumMetric(t, p, "parallax_member_divergent") > 0
	})
	waitForOnlyDrain(t, p, divergent)
	harness.Eventually(t, "the member to be drained", func() bool { return numProxiedConns(t, p, divergent) == 0 })
	if !newConnsAvoidMember(t, p, divergent) {
		t.Error("new connections go to the divergent member")
	}
	harness.Eventually(t, "the reset to have ended its watches", func() bool {
		drain := harness.StatusReport(t, p).Incident.Drain
		return drain != nil && !drain.IsResetPending
	})
	clients.WaitForRounds(t, 20)
	clients.Stop(t)

	_, err = reader.Put(t.Context(), "/odd", "mended") // overwrites the key on all members
	require.NoError(t, err)
	waitForRoutingState(t, p, divergent, inRotation)
	if newConnsAvoidMember(t, p, divergent) {
		t.Error("new connections still avoid the repaired member")
	}
}

// TestDrain_UsesLearnerOnlyAsLastResort checks that a learner serves clients
// only while no voter is reachable, and that they are moved once a voter is
// back.
func TestDrain_UsesLearnerOnlyAsLastResort(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, Size: 1})
	voter := c.Members[0]
	learner, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	waitForRoutingState(t, p, learner, "not_voter")
	if !newConnsAvoidMember(t, p, learner) {
		t.Error("new connections go to a learner")
	}

	require.NoError(t, voter.Kill())
	waitForRoutingState(t, p, voter, "unhealthy")
	client := harness.Connect(t, p.ClientURL)
	if id, err := servingMemberID(t.Context(), client); err != nil || id != learner.ID {
		t.Fatalf("served by %x, %v; want the learner, which is the only running member", id, err)
	}

	require.NoError(t, voter.Start(t.Context()))
	harness.Eventually(t, "the client to be moved to the voter", func() bool {
		id, err := servingMemberID(t.Context(), client)
		return err == nil && id == voter.ID
	})
}

// wipeAndBootstrap deletes the data of m and restarts it as a new single-member
// cluster at the same addresses.
func wipeAndBootstrap(t *testing.T, m *cluster.Member) {
	t.Helper()
	require.NoError(t, m.BootstrapNewCluster(t.Context(), ""))
}

// TestRouting_NeverUsesForeignCluster checks that no client is routed to a
// member of another cluster, even if no other endpoint is reachable, and that
// no acknowledged write is lost to such a member.
func TestRouting_NeverUsesForeignCluster(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, inRotation)
	}

	var acknowledged []string
	writer := load.Start(t.Context())
	defer writer.Stop()

	// Each write uses a new connection.
	writer.Go(0, func(ctx context.Context, n int) error {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{p.ClientURL}, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		defer func() { _ = client.Close() }()
		if _, err = client.Put(ctx, numberedKey("/acknowledged/", n), "v"); err == nil {
			acknowledged = append(acknowledged, numberedKey("/acknowledged/", n))
		}
		return err
	})

	foreign := c.Members[2]
	wipeAndBootstrap(t, foreign)
	waitForRoutingState(t, p, foreign, "foreign_cluster")
	require.NoError(t, writer.WaitForRequests(t.Context(), 20))
	writer.Stop()

	stored, err := c.Members[0].Client().Get(t.Context(), "/acknowledged/", clientv3.WithPrefix())
	require.NoError(t, err)
	lost := slices.DeleteFunc(slices.Clone(acknowledged), func(key string) bool {
		return slices.ContainsFunc(stored.Kvs, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == key })
	})
	if len(lost) > 0 {
		t.Errorf("%d of %d acknowledged writes are lost", len(lost), len(acknowledged))
	}

	for _, m := range c.OtherMembers(foreign) {
		require.NoError(t, m.Kill())
	}
	if id, err := memberIDOfNewConn(t, p); err == nil {
		t.Errorf("a client was served by %x, although no member of its cluster is running", id)
	}
}

// TestDrain_MovesClientsOffForeignMember starts Parallax while the cluster has
// no quorum, so that it cannot determine which of two clusters the clients
// belong to. Once the quorum is back, clients that were routed to the foreign
// member must be moved.
func TestDrain_MovesClientsOffForeignMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	// Without a pin, Parallax prefers the cluster with more writes.
	populateKeys(t, c, "/data/", 10, 10)
	stopped, foreign := c.Members[0], c.Members[2]
	wipeAndBootstrap(t, foreign)
	require.NoError(t, stopped.Kill())
	// If the foreign member missed the first probe, Parallax would pin the only
	// cluster that responds.
	harness.Eventually(t, "the foreign member to become a leader", func() bool {
		status, err := foreign.Status(t.Context())
		return err == nil && status.Leader != 0
	})
	// While the remaining member still reports a leader, Parallax would pin the
	// right cluster at once.
	remaining := c.Members[1]
	harness.Eventually(t, "the remaining member to lose its leader", func() bool {
		status, err := remaining.Status(t.Context())
		return err == nil && status.Leader == 0
	})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, SkipReadyWait: true})

	harness.Eventually(t, "a client to reach the foreign member", func() bool {
		_, err := servingMemberID(t.Context(), harness.Connect(t, p.ClientURL))
		return err == nil && numProxiedConns(t, p, foreign) > 0
	})

	require.NoError(t, stopped.Launch(t.Context()))
	harness.Eventually(t, "the foreign member to be drained", func() bool {
		return numProxiedConns(t, p, foreign) == 0
	})
	foreignLabel := fmt.Sprintf("etcd_endpoint=%q", foreign.ClientURL)
	// Parallax counts a connection after it has closed it.
	harness.Eventually(t, "a connection to be counted as moved", func() bool {
		return harness.SumMetric(t, p, "parallax_proxy_connections_drained_total", foreignLabel) > 0
	})
}
