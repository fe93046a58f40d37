package cluster_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// shortSecond replaces one second in tests that would otherwise wait for ten or
// more. It is also the probe timeout, so these tests need simulated time.
const shortSecond = 250 * time.Millisecond

// waitFor waits until a condition is true, and fails the test on a timeout.
var waitFor = testutil.Eventually

// newTracker returns a tracker that also reaches fake members in simulated time. Its connections
// are wrapped as in "parallax serve", so that the race detector sees how the tracker uses the wrapper.
func newTracker(cfg cluster.Config) *cluster.Tracker {
	dial, buffers := cfg.DialContext, new(rawconn.BufferPool)
	if dial == nil {
		dial = etcdtest.Dial
	}
	cfg.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return rawconn.WrapNetConn(buffers, conn), nil
	}
	return cluster.NewTracker(cfg)
}

// startTracker runs a tracker with a short probe interval until the test ends,
// and returns it and its log.
func startTracker(t *testing.T, cfg cluster.Config) (*cluster.Tracker, *testutil.LogBuffer) {
	log := &testutil.LogBuffer{}
	cfg.Logger = log.Logger()
	cfg.ProbeInterval = 20 * time.Millisecond
	tracker := newTracker(cfg)
	runUntilCleanup(t, tracker)
	return tracker, log
}

// runUntilCleanup calls tracker.Run in a goroutine that ends with the test.
func runUntilCleanup(t *testing.T, tracker *cluster.Tracker) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(ctx) })
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
}

// waitForMembers waits until the tracker's view has exactly n members.
func waitForMembers(t *testing.T, tracker *cluster.Tracker, n int) {
	t.Helper()
	waitFor(t, fmt.Sprintf("a view with %d members", n), func() bool { return len(tracker.View().Members) == n })
}

// waitForFirstView waits until the tracker has published a view.
func waitForFirstView(t *testing.T, tracker *cluster.Tracker) {
	t.Helper()
	waitFor(t, "the first view", func() bool { return tracker.View().ClusterID != 0 })
}

// waitForLogOnce waits until text appears exactly once in log.
func waitForLogOnce(t *testing.T, log *testutil.LogBuffer, text string) {
	t.Helper()
	waitFor(t, fmt.Sprintf("%q to be logged once", text), func() bool { return log.Count(text) == 1 })
}

// waitForExclusionReason waits until the member's endpoint is out of rotation
// for the given reason, or is in rotation if want is routing.ReasonNone.
func waitForExclusionReason(
	t *testing.T, tracker *cluster.Tracker, fake *etcdtest.Member, want routing.ExclusionReason,
) {
	t.Helper()
	waitFor(t, fake.URL+" to have exclusion reason "+want.String(), func() bool {
		return tracker.ExclusionReason(fake.Endpoint()) == want
	})
}

// waitForMemberListCalls waits until each member has received n more MemberList
// requests.
func waitForMemberListCalls(t *testing.T, members []*etcdtest.Member, n int) {
	t.Helper()
	for _, fake := range members {
		before := numCalls(fake, pb.Cluster_MemberList_FullMethodName)
		waitFor(t, "more MemberList requests", func() bool {
			return numCalls(fake, pb.Cluster_MemberList_FullMethodName) >= before+n
		})
	}
}

// numCalls returns how many requests for a gRPC method the member has received.
func numCalls(fake *etcdtest.Member, method string) (n int) {
	fake.Update(func(m *etcdtest.Member) { n = m.CallCounts[method] })
	return n
}

// readTestKey reads the key "a" from m at revision 7, which is the revision of
// most test clusters.
func readTestKey(ctx context.Context, m *cluster.Member) cluster.Response[*pb.RangeResponse] {
	return m.PinnedRange(ctx, []byte("a"), nil, 7, 0)
}

// connAt returns the connection of the member at ep, or nil.
func connAt(tracker *cluster.Tracker, ep endpoint.Endpoint) *cluster.Conn {
	if m := tracker.View().MemberAt(ep); m != nil {
		return m.Conn()
	}
	return nil
}

// newSteppedTracker returns a tracker that has probed c once, and does so again only
// when the test calls RunProbeRound. Its requests do not time out.
func newSteppedTracker(t *testing.T, c *etcdtest.Cluster) *cluster.Tracker {
	cfg := cluster.Config{Endpoints: c.Endpoints(), DialTimeout: time.Minute}
	cfg.SetTimeUnit(time.Minute)
	tracker := newTracker(cfg)
	tracker.RunProbeRound(t)
	return tracker
}

// startLoadBalancer starts a round-robin TCP load balancer in front of the
// members and returns its endpoint.
func startLoadBalancer(t *testing.T, members []*etcdtest.Member) endpoint.Endpoint {
	listener := etcdtest.Listen(t, "tcp", "127.0.0.1:0")
	copyAndClose := func(dst, src net.Conn) {
		_, _ = io.Copy(dst, src)
		_ = dst.Close()
		_ = src.Close()
	}

	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 0; ; i++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			backend, err := etcdtest.Dial(t.Context(), "tcp", members[i%len(members)].Addr())
			if err != nil {
				_ = client.Close()
				continue
			}
			wg.Go(func() { copyAndClose(backend, client) })
			wg.Go(func() { copyAndClose(client, backend) })
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		for _, fake := range members {
			fake.Stop()
		}
		wg.Wait()
	})
	return endpoint.Endpoint{Scheme: "http", Address: listener.Addr().String()}
}

// crashOnRead makes the member stop in the middle of its next Range request, as
// etcd does when a record is in its index but missing from its backend.
func crashOnRead(fake *etcdtest.Member) {
	fake.Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
			go m.Stop()
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
}

// runRounds runs n rounds of probes, each after a second of simulated time.
func runRounds(t *testing.T, tracker *cluster.Tracker, n int) {
	for range n {
		time.Sleep(time.Second)
		tracker.RunProbeRound(t)
	}
}

// ignoreRoutes is a Config.OnRoutes that makes the tracker behave as it does in a proxy.
func ignoreRoutes(endpoint.Routes) {}

// These faults are arguments for etcdtest.Member.Update.
func noFault(*etcdtest.Member)         {}
func becomeLearner(m *etcdtest.Member) { m.IsLearner = true }
func loseLeader(m *etcdtest.Member)    { m.LeaderID = 0 }
func hangStatus(m *etcdtest.Member)    { m.HangStatus = true }
func denyStatus(m *etcdtest.Member)    { m.StatusErr = rpctypes.ErrGRPCPermissionDenied }
func changeCluster(m *etcdtest.Member) { m.ClusterID, m.Revision = 200, 1 }
func failMemberList(m *etcdtest.Member) {
	m.MethodErrors = map[string]error{pb.Cluster_MemberList_FullMethodName: rpctypes.ErrGRPCTimeout}
}

// mutateStatus applies change to each of the member's Status responses.
func mutateStatus(fake *etcdtest.Member, change func(*pb.StatusResponse)) {
	fake.Update(func(m *etcdtest.Member) {
		m.MutateResponse = func(resp any) {
			if s, ok := resp.(*pb.StatusResponse); ok {
				change(s)
			}
		}
	})
}
