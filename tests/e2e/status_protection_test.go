package e2e

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestStatus_ClaimsOnlyRealProtection(t *testing.T) {
	t.Parallel()
	path := testutil.RequireProgram(t, "haproxy")
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	startBalanced := func(flags ...string) *parallax.Process {
		balancer, err := haproxy.Start(t.Context(), path, c.Endpoints())
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, balancer.Kill()) })
		return parallax.StartT(t, parallax.Options{Endpoints: []string{balancer.ClientURL}, Flags: flags})
	}
	withFailover := startBalanced(failoverFlag)
	longLived := map[*parallax.Process]*clientv3.Client{withFailover: connectToMember(t, withFailover, m)}
	balanced, undrained := startBalanced(), startVerified(t, c.Endpoints(), "--drain-divergent=false")
	longLived[balanced] = connectToMember(t, balanced, m)
	t.Run("before the divergence", func(t *testing.T) {
		waitForStatus(t, balanced, string(report.CodeLoadBalancer))
		waitForStatusText(t, undrained, `Clients: DEGRADED\..* --drain-divergent is off`)
	})
	skipWrite(t, m)

	t.Run("--drain-divergent", func(t *testing.T) {
		waitForStatus(t, undrained, m.Name+" divergent")
		harness.Eventually(t, "a wrong read", func() bool {
			return missesSkippedKey(t, connectToMember(t, undrained, m))
		})
		text := waitForStatusText(t, undrained, `Clients: AT RISK\..* lose writes, because --drain-divergent`)
		if regexp.MustCompile(`were\s+(reset|closed)|\n` + m.Name + ` .*drained`).MatchString(text) {
			t.Errorf("the status claims a drain:\n%s", text)
		}
	})
	for name, p := range map[string]*parallax.Process{"a load balancer": balanced, failoverFlag: withFailover} {
		t.Run(name, func(t *testing.T) {
			waitForStatus(t, p, m.Name+" divergent")
			harness.Eventually(t, "the status and the client to agree on the drain", func() bool {
				isDrained := harness.StatusReport(t, p).Member(m.HexID()).Routing == report.RoutingDrained
				return isDrained && !missesSkippedKey(t, longLived[p])
			})
		})
	}
}

func missesSkippedKey(t *testing.T, client *clientv3.Client) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	resp, err := client.Get(ctx, skippedKey)
	require.NoError(t, err)
	return resp.Count == 0
}

// TestStatus_KeepsDrainAfterMajorityIsLost sends the transaction of etcd issue 18667 directly to
// two members. The second is the member to which the drain has moved a client.
func TestStatus_KeepsDrainAfterMajorityIsLost(t *testing.T) {
	t.Parallel()
	for name, secondKey := range map[string]string{"same key": skippedKey, "other key": "/second"} {
		for _, hasLoad := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s,load=%t", name, hasLoad), func(t *testing.T) {
				t.Parallel()
				testLostMajority(t, secondKey, hasLoad)
			})
		}
	}
}

func testLostMajority(t *testing.T, secondKey string, hasLoad bool) {
	c := startPatientCluster(t)
	first := pickFollower(t, c)
	p := startVerified(t, c.Endpoints())
	if hasLoad {
		traffic, writer := load.Start(t.Context()), harness.Connect(t, p.ClientURL)
		defer traffic.Stop()
		traffic.Go(50*time.Millisecond, load.Put(writer, "/load/", 20))
	}
	client := connectToMember(t, p, first)
	skipWrite(t, first)
	waitForOnlyDrain(t, p, first)
	var second int
	harness.Eventually(t, "requests to leave "+first.Name, func() bool {
		id, err := servingMemberID(t.Context(), client)
		second = slices.IndexFunc(c.Members, func(m *cluster.Member) bool { return m.ID == id })
		return err == nil && id != first.ID
	})
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), c.Members[second].Client(), "/read", secondKey, "v"))

	// The two members now make the same changes, so the third is right but must not serve.
	waitForStatusText(t, p, `Clients: NOT SERVED`)
	waitForMonitorPolls(t, p) // later comparisons must not reverse the verdict
	r := harness.StatusReport(t, p)
	assert.Equal(t, report.SafetyNotServed, r.Monitoring.Clients.Safety)
	assert.Equal(t, report.RoutingDrained, r.Member(first.HexID()).Routing)
	for _, m := range c.OtherMembers(first) {
		if m == c.Members[second] {
			assert.NotEqual(t, report.MemberOK, r.Member(m.HexID()).Status, "the second member")
		} else {
			assert.NotEqual(t, report.MemberDivergent, r.Member(m.HexID()).Status, "the member that never differed")
		}
	}

	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	_, err := client.Put(ctx, "/new", "v")
	assert.Error(t, err, "a write was acknowledged")
}

// TestHistory_KeepsEarliestKeyAfterLeaseEnds ends a lease to which old keys are attached
// only on the divergent member.
func TestHistory_KeepsEarliestKeyAfterLeaseEnds(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	direct := c.OtherMembers(m)[0].Client()
	lease, err := direct.Grant(t.Context(), 3600)
	require.NoError(t, err)
	withLease := clientv3.WithLease(lease.ID)
	_, err = direct.Txn(t.Context()).
		Then(clientv3.OpPut("/detached", "v", withLease), clientv3.OpPut("/attached", "v")).
		Commit()
	require.NoError(t, err)
	populateKeys(t, c, "/later/", 1, 1)
	p := startVerified(t, c.Endpoints())
	skipWrite(t, m)
	waitForStatusText(t, p, `First key `+skippedKey)
	// A deletion leaves no record, so only a scan during the incident shows that it came later.
	harness.Eventually(t, "a scan during the incident", func() bool {
		r := harness.StatusReport(t, p)
		return r.Monitoring.FullScan.AllKeysVerifiedSince.After(r.Incident.OpenedAt.Time)
	})
	waitForMonitorPolls(t, p)

	_, err = direct.Txn(t.Context()).
		If(clientv3.Compare(clientv3.Version(skippedKey), ">", 0)).
		Then(clientv3.OpPut("/detached", "v")).
		Else(clientv3.OpPut("/attached", "v", withLease)).
		Commit()
	require.NoError(t, err)
	_, err = direct.Revoke(t.Context(), lease.ID)
	require.NoError(t, err)
	for _, key := range []string{"/detached", "/attached"} {
		assertKeyReported(t, p, key, divergence.MissingKey, m)
	}
	if got := harness.StatusReport(t, p).Incident.EarliestKey; got != skippedKey {
		t.Errorf("the earliest key is %s, want %s", got, skippedKey)
	}
}
