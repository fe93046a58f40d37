package cluster_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// startOriginalAndClone starts two three-member clusters that have the same
// IDs, revision and raft indexes.
func startOriginalAndClone(t *testing.T) (original, clone *etcdtest.Cluster) {
	original, clone = etcdtest.Start(t, 3, 7), etcdtest.Start(t, 3, 7)
	for _, fake := range slices.Concat(original.Members, clone.Members) {
		fake.Update(advanceRaftLog)
	}
	return original, clone
}

// advanceRaftLog simulates 50 more committed and applied log entries.
func advanceRaftLog(m *etcdtest.Member) {
	m.RaftIndex += 50
	m.AppliedIndex += 50
}

// isReportedAsClone reports whether the tracker has found that ep belongs to a
// second cluster with the same IDs.
func isReportedAsClone(tracker *cluster.Tracker, ep endpoint.Endpoint) bool {
	p := tracker.EndpointProblem(ep)
	return p.Cause == cluster.CauseForeignCluster && strings.Contains(p.Message, "two clusters with the same IDs")
}

// readsFromCluster returns a condition that is true while the tracker reaches
// all three members at the URLs of c.
func readsFromCluster(tracker *cluster.Tracker, c *etcdtest.Cluster) func() bool {
	return func() bool {
		members := tracker.View().Members
		return len(members) == 3 && !slices.ContainsFunc(members, func(m *cluster.Member) bool {
			return m.Liveness() < cluster.Responding || !slices.Contains(c.URLs(), m.URL)
		})
	}
}

// A backup that is restored while the original is running has the same IDs. The
// members of the two clusters must not be compared with each other. Without
// proof of a second raft log, the endpoint is just another address of a member.
func TestTracker_DetectsClonedCluster(t *testing.T) {
	for name, tt := range map[string]struct {
		// changeClone is applied to each member of the clone. If it is nil, two
		// members of the original are stopped instead.
		changeClone func(m *etcdtest.Member)
		wantClones  int
	}{
		"shorter log":        {func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 4, 4 }, 1},
		"longer log":         {func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 60, 60 }, 1},
		"different revision": {func(m *etcdtest.Member) { m.Revision = 9 }, 1},
		"identical so far":   {func(*etcdtest.Member) {}, 0},
		"original stopped":   {nil, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				original, clone := startOriginalAndClone(t)
				for i, fake := range clone.Members {
					if tt.changeClone != nil {
						fake.Update(tt.changeClone)
					} else if i > 0 {
						original.Members[i].Stop()
					}
				}
				tracker, _ := startTracker(t, cluster.Config{
					Endpoints:       []endpoint.Endpoint{original.Members[0].Endpoint(), clone.Members[1].Endpoint()},
					DiscoverMembers: true,
				})
				waitForFirstView(t, tracker)

				members := tracker.View().Members
				numClones := 0
				for _, ep := range tracker.Endpoints() {
					if isReportedAsClone(tracker, ep) {
						numClones++
						waitFor(t, "clients to avoid the clone", func() bool {
							return tracker.ExclusionReason(ep) == routing.ReasonForeignCluster
						})
					}
				}
				if numClones != tt.wantClones {
					t.Errorf("%d endpoints are reported as clones, want %d", numClones, tt.wantClones)
				}
				if tt.wantClones == 0 {
					return
				}

				if len(members) == 0 {
					t.Error("the view has no members")
				}
				for _, m := range members {
					if !slices.Contains(original.URLs(), m.URL) {
						t.Errorf("member %d is read at %q, outside the cluster of the first endpoint", m.ID, m.URL)
					}
				}
			})
		})
	}
}

// If the first clone check is inconclusive, it is repeated on the same
// connection.
func TestTracker_RetriesInconclusiveCloneCheck(t *testing.T) {
	for name, tt := range map[string]struct {
		hideClone, revealClone func(original, clone *etcdtest.Cluster)
	}{
		"original is busy": {
			func(original, clone *etcdtest.Cluster) {
				clone.Members[1].Update(advanceRaftLog)
				original.Members[1].Update(func(m *etcdtest.Member) { m.HangStatus = true })
			},
			func(original, _ *etcdtest.Cluster) {
				original.Members[1].Update(func(m *etcdtest.Member) { m.HangStatus = false })
			},
		},
		"original is down": {
			func(original, clone *etcdtest.Cluster) {
				clone.Members[1].Update(advanceRaftLog)
				original.Members[1].Stop()
			},
			func(original, _ *etcdtest.Cluster) { original.Members[1].Listen(t, original.Members[1].Addr()) },
		},
		"clone receives writes later": {
			func(*etcdtest.Cluster, *etcdtest.Cluster) {},
			func(_, clone *etcdtest.Cluster) { clone.Members[1].Update(advanceRaftLog) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				original, clone := startOriginalAndClone(t)
				tt.hideClone(original, clone)
				cloneEndpoint := clone.Members[1].Endpoint()
				tracker, _ := startTracker(t, cluster.Config{
					Endpoints:       []endpoint.Endpoint{original.Members[0].Endpoint(), cloneEndpoint},
					DiscoverMembers: true,
				})
				waitForFirstView(t, tracker)
				if isReportedAsClone(tracker, cloneEndpoint) {
					t.Error("the endpoint is reported as a clone without proof")
				}

				tt.revealClone(original, clone)
				waitFor(t, "the clone to be detected", func() bool { return isReportedAsClone(tracker, cloneEndpoint) })
				waitFor(t, "reads to use the original", readsFromCluster(tracker, original))
			})
		})
	}
}

// A hung member of the original must not use up the time for checking the other
// endpoints.
func TestTracker_HungMemberDoesNotDelayOtherCloneChecks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		original, clone := startOriginalAndClone(t)
		for _, fake := range clone.Members {
			fake.Update(advanceRaftLog)
		}
		original.Members[2].Update(func(m *etcdtest.Member) { m.HangStatus = true })
		tracker, _ := startTracker(t, cluster.Config{
			Endpoints: []endpoint.Endpoint{
				original.Members[0].Endpoint(), clone.Members[2].Endpoint(), clone.Members[1].Endpoint(),
			},
			DiscoverMembers: true,
		})
		waitForFirstView(t, tracker)

		if !isReportedAsClone(tracker, clone.Members[1].Endpoint()) {
			t.Error("the clone was not detected before the first view was published")
		}
	})
}

// When the operator shuts down the cluster that is being compared, the tracker
// switches to the clone. It does not switch back when the first one returns.
func TestTracker_SwitchesToCloneWhenOriginalStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		original, clone := startOriginalAndClone(t)
		clone.Members[0].Update(advanceRaftLog)
		originalEndpoint, cloneEndpoint := original.Members[1].Endpoint(), clone.Members[0].Endpoint()
		cfg := cluster.Config{Endpoints: []endpoint.Endpoint{originalEndpoint, cloneEndpoint}, DiscoverMembers: true}
		tracker, _ := startTracker(t, cfg)
		waitFor(t, "the clone to be detected", func() bool { return isReportedAsClone(tracker, cloneEndpoint) })
		waitFor(t, "reads to use the original", readsFromCluster(tracker, original))

		for _, fake := range original.Members {
			fake.Stop()
		}
		waitFor(t, "reads to use the clone", readsFromCluster(tracker, clone))
		if isReportedAsClone(tracker, cloneEndpoint) {
			t.Error("the only remaining cluster is still reported as a clone")
		}

		for _, fake := range original.Members {
			fake.Update(advanceRaftLog)
			fake.Update(advanceRaftLog)
			fake.Listen(t, fake.Addr())
		}
		waitFor(t, "the original to be reported as a clone", func() bool {
			return isReportedAsClone(tracker, originalEndpoint)
		})
		if !readsFromCluster(tracker, clone)() {
			t.Errorf("reads no longer use the clone: %+v", tracker.View().Members)
		}
	})
}

func TestTracker_ClearsCloneMarkWhenOriginalMemberTakesOverAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		original, clone := startOriginalAndClone(t)
		clone.Members[1].Update(advanceRaftLog)
		ep := clone.Members[1].Endpoint()
		tracker, _ := startTracker(t, cluster.Config{
			Endpoints:       []endpoint.Endpoint{original.Members[0].Endpoint(), ep},
			DiscoverMembers: true,
		})
		waitFor(t, "the clone to be detected", func() bool { return isReportedAsClone(tracker, ep) })

		clone.Members[1].Stop()
		original.Members[1].Stop()
		original.Members[1].Listen(t, ep.Address)
		waitFor(t, "reads to use the member's new address", readsFromCluster(tracker, original))
		waitFor(t, "the endpoint's problem to be cleared", func() bool {
			return tracker.EndpointProblem(ep).Cause == ""
		})
	})
}

// The clone check dials advertised URLs, so it must not run without discovery.
func TestTracker_SkipsCloneCheckWithoutDiscovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		original, clone := startOriginalAndClone(t)
		startTracker(t, cluster.Config{
			Endpoints: []endpoint.Endpoint{original.Members[0].Endpoint(), clone.Members[1].Endpoint()},
		})
		waitForMemberListCalls(t, original.Members[:1], 3)

		unconfigured := []*etcdtest.Member{original.Members[1], original.Members[2], clone.Members[0], clone.Members[2]}
		for _, fake := range unconfigured {
			if n := numCalls(fake, pb.Maintenance_Status_FullMethodName); n > 0 {
				t.Errorf("%s is not configured, but received %d Status requests", fake.URL, n)
			}
		}
	})
}

// The clone check carries the auth token, which any local user could collect at a loopback address.
func TestTracker_SkipsCloneCheckAtUnsafeAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.MemberListOverride = []*pb.Member{{ID: 1, ClientURLs: c.URLs()[1:]}}
		})
		cfg := cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true, Credentials: &cluster.Credentials{}}
		runRounds(t, newTracker(cfg), 1)
		assert.Zero(t, numCalls(c.Members[1], pb.Maintenance_Status_FullMethodName))
	})
}
