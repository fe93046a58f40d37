package cluster_test

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
)

// startWithoutUser starts three members that require a user, and a tracker that
// has none.
func startWithoutUser(t *testing.T) (*membertest.Cluster, *cluster.Tracker) {
	c := membertest.Start(t, 3, 7)
	enableAuth(c)
	tracker := cluster.NewTracker(shortProxyConfig(c))
	runUntilCleanup(t, tracker)
	waitUntilPreferred(t, tracker, c.Members...)
	return c, tracker
}

func TestProbeRead_DrainsStalledMemberWithoutUser(t *testing.T) {
	t.Parallel()
	c, tracker := startWithoutUser(t)
	fake := c.Members[1]
	fake.Update(func(m *membertest.Member) { m.HangLinearizableReads = true })
	waitForDrain(t, tracker, fake)
	waitForExclusionReason(t, tracker, fake, routing.ReasonStalled)

	fake.Update(func(m *membertest.Member) { m.HangLinearizableReads = false })
	waitUntilPreferred(t, tracker, c.Members...)
}

func TestProbeRead_DoesNotDrainSlowMajority(t *testing.T) {
	t.Parallel()
	c, tracker := startWithoutUser(t)
	for _, fake := range c.Members[:2] {
		fake.Update(func(m *membertest.Member) { m.HangLinearizableReads = true })
	}
	before := numCalls(c.Members[0], pb.KV_Range_FullMethodName)
	waitFor(t, "more probes", func() bool {
		if draining := tracker.RoutingDecision().Draining; len(draining) > 0 {
			t.Fatalf("draining %v while two members are slow", draining)
		}
		return numCalls(c.Members[0], pb.KV_Range_FullMethodName) > before+4
	})
}
