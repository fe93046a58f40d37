package cluster_test

import (
	"context"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestTracker_DiscoversAllMembersFromOneEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[1:2], DiscoverMembers: true})
		waitForMembers(t, tracker, 3)

		view := tracker.View()
		if view.ClusterID != 100 || len(view.VoterIDs) != 3 {
			t.Fatalf("got cluster %d with voters %v, want cluster 100 with three voters", view.ClusterID, view.VoterIDs)
		}
		for i, m := range view.Members {
			if m.ID != quorum.MemberID(i+1) || m.URL != c.Members[i].URL {
				t.Errorf("Members[%d] has ID %d and URL %s, want %d and %s", i, m.ID, m.URL, i+1, c.Members[i].URL)
			}
			resp := readTestKey(t.Context(), m)
			if resp.Err != nil || !resp.Conn.Alive() {
				t.Errorf("read from Members[%d] = %+v, want a valid response", i, resp)
			}
		}
	})
}

// On a kubeadm control-plane node, the configured endpoint is
// https://127.0.0.1:2379 while the member advertises the node's address. The
// member ID in the responses shows that both addresses are the same member.
func TestTracker_CountsMemberWithTwoAddressesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The IPv4-mapped IPv6 form of an address reaches the same listener.
		aliasOf := func(fake *etcdtest.Member) string {
			host, port, _ := strings.Cut(fake.Addr(), ":")
			return "[::ffff:" + host + "]:" + port
		}
		c := etcdtest.Start(t, 3, 7)
		var list []*pb.Member
		for _, fake := range c.Members {
			alias := "http://" + aliasOf(fake)
			list = append(list, &pb.Member{ID: uint64(fake.ID), ClientURLs: []string{alias, fake.URL}})
		}
		for _, fake := range c.Members {
			fake.Update(func(m *etcdtest.Member) { m.MemberListOverride = list })
		}

		alias := endpoint.Endpoint{Scheme: "http", Address: aliasOf(c.Members[1])}
		for _, endpoints := range [][]endpoint.Endpoint{
			c.Endpoints()[:1], c.Endpoints(), append(c.Endpoints(), alias),
		} {
			tracker, _ := startTracker(t, cluster.Config{Endpoints: endpoints, DiscoverMembers: true})
			waitForMembers(t, tracker, 3)
			view := tracker.View()
			assert.Len(t, view.MemberIDs, 3, "endpoints %q", endpoints)
			assert.Len(t, view.VoterIDs, 3, "endpoints %q", endpoints)
			assert.Equal(t, c.Members[0].URL, view.Members[0].URL, "endpoints %q", endpoints)
		}
	})
}

func TestTracker_WithoutDiscoveryUsesOnlyConfiguredEndpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:2]})
		waitForFirstView(t, tracker)

		// The third member must still count as a voter, or the quorum would be wrong.
		view := tracker.View()
		if len(view.VoterIDs) != 3 {
			t.Errorf("got %d voters, want 3", len(view.VoterIDs))
		}
		if resp := readTestKey(t.Context(), view.Member(3)); resp.Err == nil {
			t.Errorf("read from the unconfigured member = %+v, want an error", resp)
		}
		if p := tracker.MemberProblem(3); p.Cause != cluster.CauseNoAddress || p.URL != c.Members[2].URL {
			t.Errorf("MemberProblem(3) = %+v, want CauseNoAddress at %s", p, c.Members[2].URL)
		}
		assert.Contains(t, tracker.MemberProblem(3).Message, "discovery is turned off")
		assert.Zero(t, view.Member(3).RoundTripTime())
		if p := tracker.MemberProblem(2); p.Cause != "" {
			t.Errorf("MemberProblem(2) = %+v, want none", p)
		}
	})
}

func TestResponse_ConnLostOnlyIfMemberDiesDuringRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 2)

		crashOnRead(c.Members[0])
		if resp := readTestKey(t.Context(), tracker.View().Members[0]); resp.Err == nil || !resp.ConnLost {
			t.Fatalf("read that crashed the member = %+v, want an error with ConnLost", resp)
		}
		waitFor(t, "a read of the stopped member to fail without ConnLost", func() bool {
			resp := readTestKey(t.Context(), tracker.View().Members[0])
			return resp.Err != nil && !resp.ConnLost
		})
	})
}

func TestTracker_DoesNotReadThroughLoadBalancer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		balancer := startLoadBalancer(t, c.Members)
		tracker, log := startTracker(t, cluster.Config{Endpoints: []endpoint.Endpoint{balancer}, DiscoverMembers: true})
		waitFor(t, "three members at their own URLs", func() bool {
			n := 0
			for _, m := range tracker.View().Members {
				if m.URL != balancer.String() {
					n++
				}
			}
			return n == 3
		})

		if problems := tracker.Problems(); len(problems) > 0 || log.Count("load balancer") > 0 {
			t.Errorf("got problems %v although all members were found; log:\n%s", problems, log.String())
		}
		if connAt(tracker, balancer) != nil {
			t.Error("the load balancer is used as a member")
		}
		if reason := tracker.ExclusionReason(balancer); reason != routing.ReasonNone {
			t.Errorf("exclusion reason = %v, want the load balancer to stay in rotation", reason)
		}
	})
}

// Helm charts make each member advertise a Service in addition to its own URL.
func TestTracker_DoesNotWarnAboutAdvertisedServiceURL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		const unreachableService = "http://127.0.0.1:1"
		services := []string{startLoadBalancer(t, c.Members).String(), unreachableService}
		var list []*pb.Member
		for i, url := range c.URLs() {
			list = append(list, &pb.Member{
				ID: uint64(i + 1), Name: url, ClientURLs: append([]string{url}, services...),
			})
		}
		for _, fake := range c.Members {
			fake.Update(func(m *etcdtest.Member) { m.MemberListOverride = list })
		}
		tracker, log := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true})
		waitFor(t, "several probe rounds", func() bool {
			return numCalls(c.Members[2], pb.Maintenance_Status_FullMethodName) > 15
		})
		if problems := tracker.Problems(); len(problems) > 0 || log.Count("load balancer") > 0 {
			t.Errorf("got problems %v although all members were found; log:\n%s", problems, log.String())
		}
	})
}

func TestTracker_IgnoresKineAndForeignEndpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		kine := etcdtest.Start(t, 1, 7).Members[0]
		kine.Update(func(m *etcdtest.Member) { m.ID, m.ClusterID = 0, 0 })
		foreign := etcdtest.Start(t, 1, 7).Members[0]
		foreign.Update(func(m *etcdtest.Member) { m.ID, m.ClusterID = 9, 200 })
		cfg := cluster.Config{Endpoints: append(c.Endpoints(), kine.Endpoint(), foreign.Endpoint())}
		tracker, log := startTracker(t, cfg)
		waitForMembers(t, tracker, 3)

		waitFor(t, "one warning about each endpoint", func() bool {
			return log.Count("may be kine") == 1 && log.Count("the other endpoints belong to cluster") == 1
		})
		for _, m := range tracker.View().Members {
			if m.URL == kine.URL || m.URL == foreign.URL {
				t.Errorf("%s is used as a member of the cluster", m.URL)
			}
		}
	})
}

func TestTracker_ExcludesUnhealthyEndpointsFromRotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 4, 7)
		c.Members[1].Update(func(m *etcdtest.Member) { m.IsLearner = true })
		c.Members[2].Update(func(m *etcdtest.Member) { m.LeaderID = 0 })
		c.Members[3].Update(func(m *etcdtest.Member) {
			m.StatusErr = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
		})
		healthy := c.Members[0]
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), ProbeInterval: 20 * time.Millisecond})
		if reason := tracker.ExclusionReason(healthy.Endpoint()); reason != routing.ReasonUnidentified {
			t.Errorf("exclusion reason before the first probe = %v, want %v", reason, routing.ReasonUnidentified)
		}

		runUntilCleanup(t, tracker)
		for i, want := range []routing.ExclusionReason{
			routing.ReasonNone, routing.ReasonNotVoter, routing.ReasonUnhealthy, routing.ReasonUnidentified,
		} {
			waitForExclusionReason(t, tracker, c.Members[i], want)
		}
		// The last member is also unidentified before its first probe.
		waitFor(t, "all members to be reachable", func() bool { return tracker.NumReachable() == 4 })

		healthy.Stop()
		waitFor(t, "the stopped member to leave the rotation", func() bool {
			return tracker.ExclusionReason(healthy.Endpoint()) != routing.ReasonNone
		})
		healthy.Listen(t, healthy.Addr())
		waitForExclusionReason(t, tracker, healthy, routing.ReasonNone)
	})
}

func TestTracker_KeepsUnreachableMemberInView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		cfg := cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true}
		c.Members[2].Stop() // before it is ever reached
		tracker, log := startTracker(t, cfg)
		waitForMembers(t, tracker, 3)

		waitForLogOnce(t, log, "the endpoint is unreachable")
		if resp := readTestKey(t.Context(), tracker.View().Member(3)); resp.Err == nil {
			t.Error("read from a stopped member succeeded")
		}
	})
}

// The bounded load guarantee allows one shadow request in flight per member.
func TestMember_AllowsOneRequestInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 2)

		var inFlight, maxInFlight atomic.Int64
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				n := inFlight.Add(1)
				for {
					if old := maxInFlight.Load(); n <= old || maxInFlight.CompareAndSwap(old, n) {
						break
					}
				}
				runtime.Gosched()
				inFlight.Add(-1)
				return &pb.RangeResponse{}, nil
			}
		})
		var wg sync.WaitGroup
		for range 50 {
			wg.Go(func() {
				release, err := tracker.View().Members[0].AcquireRequestSlot(t.Context())
				if err != nil {
					t.Error(err)
					return
				}
				defer release()
				readTestKey(t.Context(), tracker.View().Members[0])
			})
		}
		wg.Wait()
		if n := maxInFlight.Load(); n != 1 {
			t.Errorf("%d reads were in flight concurrently, want 1", n)
		}

		// A caller that is waiting for the slot returns when its context ends.
		release, err := tracker.View().Members[0].AcquireRequestSlot(t.Context())
		require.NoError(t, err)
		defer release()
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		if _, err := tracker.View().Members[0].AcquireRequestSlot(ctx); err == nil {
			t.Error("AcquireRequestSlot succeeded while the slot was held")
		}
	})
}

func TestTracker_ReportsWhenAllMembersAreUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		registry := prometheus.NewRegistry()
		tracker, log := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), Metrics: cluster.NewMetrics(registry)})
		numUp := func() (sum float64) {
			for _, value := range metricByMember(t, registry, "parallax_member_up") {
				sum += value
			}
			return sum
		}
		waitFor(t, "three members to be up", func() bool { return numUp() == 3 })

		for _, fake := range c.Members {
			fake.Stop()
		}
		waitFor(t, "no member to be up", func() bool { return numUp() == 0 })
		waitFor(t, "a warning about each member", func() bool { return log.Count("the endpoint is unreachable") == 3 })
		if members, reachable := len(tracker.View().Members), tracker.NumReachable(); members != 3 || reachable != 0 {
			t.Errorf("got %d members of which %d are reachable, want 3 and 0", members, reachable)
		}
	})
}

// A listed member without a usable URL is part of the view. It has a problem
// that is logged once, and all requests to it fail.
func TestTracker_KeepsMemberWithoutUsableURLInView(t *testing.T) {
	for name, tt := range map[string]struct {
		// clientURLs returns the URLs that the second member advertises.
		clientURLs  func(t *testing.T, c *etcdtest.Cluster) []string
		wantCause   cluster.Cause
		wantMessage string
	}{
		"URL of another member": {
			func(_ *testing.T, c *etcdtest.Cluster) []string { return c.URLs()[:1] },
			cluster.CauseNoAddress, "b advertises this URL, but requests to it reach a",
		},
		"load balancer": {
			func(t *testing.T, c *etcdtest.Cluster) []string {
				return []string{startLoadBalancer(t, c.Members).String()}
			},
			cluster.CauseUnsupportedEndpoint, "a load balancer",
		},
		"URL of another cluster": {
			func(t *testing.T, _ *etcdtest.Cluster) []string {
				other := etcdtest.Start(t, 1, 7)
				other.Members[0].Update(func(m *etcdtest.Member) { m.ClusterID = 200 })
				return other.URLs()
			},
			cluster.CauseForeignCluster, "the other endpoints belong to cluster",
		},
		"Unix socket": {
			func(*testing.T, *etcdtest.Cluster) []string { return []string{"unix:///run/etcd"} },
			cluster.CauseNoAddress, "client URL is invalid",
		},
		"no URL": {
			func(*testing.T, *etcdtest.Cluster) []string { return nil },
			cluster.CauseNoAddress, "does not advertise a client URL",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 2, 7)
				urls := tt.clientURLs(t, c)
				for _, fake := range c.Members {
					fake.Update(func(m *etcdtest.Member) {
						m.MemberListOverride = []*pb.Member{
							{ID: 1, Name: "a", ClientURLs: c.URLs()[:1]},
							{ID: 2, Name: "b", ClientURLs: urls},
						}
					})
				}
				tracker, log := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true})
				waitForFirstView(t, tracker)

				m := tracker.View().Member(2)
				if m == nil {
					t.Fatal("the listed member is missing from the view")
				}
				require.Error(t, m.Status(t.Context()).Err, "the member must be unreachable")
				assert.Nil(t, m.Conn())
				assert.Less(t, m.Liveness(), cluster.Responding, "probe: %+v", m.LastProbe())
				p := tracker.MemberProblem(2)
				if p.Cause != tt.wantCause || !strings.Contains(p.String(), tt.wantMessage) {
					t.Errorf("MemberProblem(2) = %+v, want kind %q and message %q", p, tt.wantCause, tt.wantMessage)
				}

				before := numCalls(c.Members[0], pb.Maintenance_Status_FullMethodName)
				waitFor(t, "more probe rounds", func() bool {
					return numCalls(c.Members[0], pb.Maintenance_Status_FullMethodName) > before+5
				})
				if n := log.Count("reason="); n != 1 {
					t.Errorf("the problem was logged %d times, want once:\n%s", n, log.String())
				}
			})
		})
	}
}

// After three of five members have failed permanently, the operator needs to
// compare the survivors in order to choose which of them to keep.
func TestTracker_FindsMembersWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 5, 7)
		for _, fake := range c.Members[:2] {
			fake.Update(func(m *etcdtest.Member) {
				m.LeaderID = 0
				m.FailLinearizableList = true
			})
		}
		for _, fake := range c.Members[2:] {
			fake.Stop()
		}
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:2], DiscoverMembers: true})
		waitForMembers(t, tracker, 5)

		view := tracker.View()
		if len(view.MemberIDs) != 5 || len(view.VoterIDs) != 0 {
			t.Errorf("got members %v and voters %v, want five members and unknown voters",
				view.MemberIDs, view.VoterIDs)
		}
		if resp := view.Members[0].Status(t.Context()); resp.Err != nil {
			t.Error(resp.Err)
		}
	})
}

// A member that advertises its Pod's IP address has another client URL after each restart.
func TestTracker_ForgetsFormerAddressesOfVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true})
		moving := c.Members[2]
		host, _, _ := net.SplitHostPort(moving.Addr())
		for range 3 {
			moving.Stop()
			moving.Listen(t, host+":0")
			waitFor(t, "the new address to be used", func() bool { return connAt(tracker, moving.Endpoint()) != nil })
		}
		waitFor(t, "only the new address to be pinned", func() bool {
			pinned := tracker.RoutingDecision().Pin.Voters[2].Addresses
			return slices.Equal(pinned, []endpoint.Endpoint{moving.Endpoint()})
		})
		waitFor(t, "the former addresses to be forgotten", func() bool { return len(tracker.Problems()) == 0 })
	})
}
