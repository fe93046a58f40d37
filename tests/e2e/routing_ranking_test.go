package e2e

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// droppedKey is the key that one member loses in the tests of the ranking.
const droppedKey = "/dropped"

// TestRanking_PrefersSlowMembersToDivergentOne makes both correct members fail their probes.
// A new client must wait for them, because the third would let it create a key that exists.
func TestRanking_PrefersSlowMembersToDivergentOne(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	divergent := pickFollower(t, c)
	dropKey(t, c, divergent)
	endpoints := []string{divergent.ClientURL}
	var links []*netfault.Link
	for _, m := range c.OtherMembers(divergent) {
		link := startLink(t, m.ClientURL)
		links, endpoints = append(links, link), append(endpoints, "http://"+link.Address)
	}
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Flags: []string{"--discover-members=false"}})
	waitForRoutingState(t, p, divergent, "divergent")

	for _, link := range links {
		link.Set(netfault.Conditions{Delay: 1200 * time.Millisecond})
	}
	harness.Eventually(t, "the correct members to be unhealthy", func() bool {
		return isUnhealthy(t, p, endpoints[1]) && isUnhealthy(t, p, endpoints[2])
	})

	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	resp, err := harness.Connect(t, p.ClientURL).Txn(ctx).
		If(clientv3.Compare(clientv3.CreateRevision(droppedKey), "=", 0)).
		Then(clientv3.OpPut(droppedKey, "again")).
		Commit()
	require.NoError(t, err)
	if resp.Succeeded {
		t.Errorf("member %x acknowledged the creation of an existing key", resp.Header.MemberId)
	}
}

// TestRanking_AvoidsRestartedMemberDuringTie restarts the preferred member without a key
// while another is down, so that no majority can say which of the remaining two is wrong.
func TestRanking_AvoidsRestartedMemberDuringTie(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	local, correct, down := c.Members[0], c.Members[1], c.Members[2]
	require.NoError(t, c.MoveLeader(t.Context(), correct))
	p := startVerified(t, []string{local.ClientURL}, failoverFlag)
	waitForMonitorPolls(t, p) // the monitor checks the members

	require.NoError(t, down.Kill())
	dropKey(t, c, local)
	waitForEvent(t, p, parallax.IncidentEvent.IsFinding)

	// Without a tie, a member that cannot be checked regains its rank after ten probes.
	numProbes := func() float64 {
		return parallax.Sum(harness.MemberMetrics(t, c, local), "grpc_server_handled_total", `grpc_method="Check"`)
	}
	target := numProbes() + 13
	harness.Eventually(t, "more probes", func() bool { return numProbes() >= target })

	// A busy host can make the correct member unhealthy for a moment.
	harness.Eventually(t, "new clients to see the key", func() bool { return newClientsSeeKey(t, p) })
}

// TestRanking_PrefersMembersToLoadBalancer configures only a load balancer, which sends a
// third of its connections to a divergent member.
func TestRanking_PrefersMembersToLoadBalancer(t *testing.T) {
	t.Parallel()
	path := testutil.RequireProgram(t, "haproxy")
	c := startPatientCluster(t)
	divergent := pickFollower(t, c)
	dropKey(t, c, divergent)
	balancer, err := haproxy.Start(t.Context(), path, c.Endpoints())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, balancer.Kill()) })

	p := parallax.StartT(t, parallax.Options{Endpoints: []string{balancer.ClientURL}, Flags: []string{failoverFlag}})
	waitForStatus(t, p, divergent.Name+" divergent")
	harness.Eventually(t, "new clients to avoid "+divergent.Name, func() bool { return newClientsSeeKey(t, p) })
}

// dropKey writes droppedKey, and restarts m without it.
func dropKey(t *testing.T, c *cluster.Cluster, m *cluster.Member) {
	t.Helper()
	_, err := c.Put(t.Context(), droppedKey, "v")
	require.NoError(t, err)
	harness.EditDB(t, c, m, func(db string) error { return fault.DeleteKey(db, droppedKey) })
}

// newClientsSeeKey reports whether twenty new clients in a row can read droppedKey.
func newClientsSeeKey(t *testing.T, p *parallax.Process) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	for range 20 {
		client := harness.Connect(t, p.ClientURL)
		resp, err := client.Get(ctx, droppedKey)
		_ = client.Close()
		if err != nil || resp.Count == 0 {
			return false
		}
	}
	return true
}
