package cluster_test

import (
	"crypto/tls"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// startAndWaitForRotation starts a tracker with all endpoints of c, waits until
// they are all in rotation, and returns the tracker and its log.
func startAndWaitForRotation(
	t *testing.T, c *etcdtest.Cluster, cfg cluster.Config,
) (*cluster.Tracker, *testutil.LogBuffer) {
	t.Helper()
	cfg.Endpoints = c.Endpoints()
	tracker, log := startTracker(t, cfg)
	for _, fake := range c.Members {
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
	}
	return tracker, log
}

// isDraining reports whether clients are being drained from the member.
func isDraining(tracker *cluster.Tracker, fake *etcdtest.Member) bool {
	return tracker.RoutingDecision().Actions[fake.Endpoint()] != endpoint.Keep
}

// waitForDrain waits until clients are being drained from the member. It
// returns the sequence of exclusion reasons that it observed while waiting.
func waitForDrain(t *testing.T, tracker *cluster.Tracker, fake *etcdtest.Member) []routing.ExclusionReason {
	t.Helper()
	var reasons []routing.ExclusionReason
	deadline := time.Now().Add(20 * time.Second)
	for {
		if reason := tracker.ExclusionReason(fake.Endpoint()); len(reasons) == 0 || reasons[len(reasons)-1] != reason {
			reasons = append(reasons, reason)
		}
		if isDraining(tracker, fake) {
			return reasons
		}
		if time.Now().After(deadline) {
			t.Fatalf("the member was not drained within 20s; exclusion reasons: %v", reasons)
		}
		time.Sleep(time.Millisecond)
	}
}

// listenWithoutResponding accepts connections at addr and never sends anything,
// as the kernel does for a process that is stopped.
func listenWithoutResponding(t *testing.T, addr string) (stop func()) {
	t.Helper()
	listener := etcdtest.Listen(t, "tcp", addr)
	var wg sync.WaitGroup
	var conns []net.Conn
	wg.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			conns = append(conns, conn)
		}
	})
	return sync.OnceFunc(func() {
		_ = listener.Close()
		wg.Wait()
		for _, conn := range conns {
			_ = conn.Close()
		}
	})
}

func TestRouting_DrainsHungMember(t *testing.T) {
	for name, useTLS := range map[string]bool{"plaintext": false, "tls": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c, _, certs := startTLSCluster(t, 2)
				if !useTLS {
					c = etcdtest.Start(t, 2, 7)
				}
				cfg := cluster.Config{TLSConfigFor: certs.configFor}
				cfg.SetTimeUnit(shortSecond)
				tracker, _ := startAndWaitForRotation(t, c, cfg)

				fake := c.Members[1]
				fake.Stop()
				stopListening := listenWithoutResponding(t, fake.Addr())
				defer stopListening()
				waitForDrain(t, tracker, fake)
				if reason := tracker.ExclusionReason(c.Members[0].Endpoint()); reason != routing.ReasonNone {
					t.Errorf("the healthy member has exclusion reason %v", reason)
				}

				stopListening()
				fake.Listen(t, fake.Addr())
				waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
			})
		})
	}
}

func TestRouting_DrainsStoppedMemberUntilItRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		cfg := cluster.Config{}
		cfg.SetTimeUnit(shortSecond)
		tracker, _ := startAndWaitForRotation(t, c, cfg)

		fake := c.Members[0]
		fake.Stop()
		waitForDrain(t, tracker, fake)
		fake.Listen(t, fake.Addr())
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
	})
}

// Short elections neither drain a member nor add up.
func TestRouting_DrainsAfterThreeFailedProbesUntilStable(t *testing.T) {
	c := etcdtest.Start(t, 2, 7)
	tracker, fake := newSteppedTracker(t, c), c.Members[1]

	// Each column is a probe. The member is in rotation (.), a fallback (f) or drained (D).
	const hasLeader = "ynnynnynnnnyyyyy"
	const wantState = ".ff.ff.ffDDffff."
	var got string
	for _, probe := range hasLeader {
		fake.Update(func(m *etcdtest.Member) {
			m.LeaderID = 0
			if probe == 'y' {
				m.LeaderID = 1
			}
		})
		tracker.RunProbeRound(t)
		switch {
		case isDraining(tracker, fake):
			got += "D"
		case tracker.ExclusionReason(fake.Endpoint()) != routing.ReasonNone:
			got += "f"
		default:
			got += "."
		}
	}
	if got != wantState {
		t.Errorf("states = %s, want %s", got, wantState)
	}
}

// Behind a service mesh, the connection stays open while a member is restored on its
// own. That must not be taken for the removal of its peers.
func TestRouting_ExcludesMemberRestoredBehindIntermediary(t *testing.T) {
	c := etcdtest.Start(t, 3, 100)
	tracker, fake := newSteppedTracker(t, c), c.Members[0]
	fake.Update(func(m *etcdtest.Member) { m.Revision, m.MemberListOverride = 90, []*pb.Member{{ID: 1}} })
	for range 2 {
		tracker.RunProbeRound(t)
		if got := refusedEndpoints(tracker.RoutingDecision().Routes); !slices.Equal(got, c.Endpoints()[:1]) {
			t.Fatalf("excluded endpoints = %v, want only %s", got, fake.URL)
		}
	}
}

func TestRouting_DrainsLearnerUntilPromoted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		tracker, _ := startAndWaitForRotation(t, c, cluster.Config{})

		fake := c.Members[1]
		fake.Update(func(m *etcdtest.Member) { m.IsLearner = true })
		waitForDrain(t, tracker, fake)
		fake.Update(func(m *etcdtest.Member) { m.IsLearner = false })
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
	})
}

// The removed member keeps running and still reports a leader.
func TestRouting_DrainsRemovedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startAndWaitForRotation(t, c, cluster.Config{})

		fake := c.Members[1]
		fake.Update(func(m *etcdtest.Member) { m.Removed = true })
		if reasons := waitForDrain(t, tracker, fake); !slices.Contains(reasons, routing.ReasonNotVoter) {
			t.Errorf("exclusion reasons = %v, want %v among them", reasons, routing.ReasonNotVoter)
		}
		fake.Update(func(m *etcdtest.Member) { m.Removed = false })
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
	})
}

func TestRouting_IgnoresRemovalReportedOnlyByMemberItself(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		fake := c.Members[0]
		cfg := cluster.Config{Endpoints: c.Endpoints()[:1]} // the second member is never probed
		tracker, _ := startTracker(t, cfg)
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)

		fake.Update(func(m *etcdtest.Member) { m.Removed = true })
		for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(time.Millisecond) {
			if reason := tracker.ExclusionReason(fake.Endpoint()); reason != routing.ReasonNone {
				t.Fatalf("exclusion reason = %v, want the member to stay in rotation", reason)
			}
		}
	})
}

// The clients of a load balancer may be connected to different members than the
// probes are.
func TestRouting_DoesNotDrainLoadBalancer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		steady, balanced := c.Members[0], c.Members[1:]
		balancer := startLoadBalancer(t, balanced)
		tracker, log := startTracker(t, cluster.Config{
			Endpoints: []endpoint.Endpoint{balancer, steady.Endpoint()},
		})
		waitForLogOnce(t, log, "load balancer")

		for _, fake := range balanced {
			fake.Update(func(m *etcdtest.Member) { m.LeaderID = 0 })
		}
		var decision routing.Decision
		waitFor(t, "the load balancer to keep failing", func() bool {
			decision = tracker.RoutingDecision()
			keepsFailing := func(e routing.Exclusion) bool {
				return e.Endpoint == balancer && e.Status.FailedProbes > 3
			}
			return slices.ContainsFunc(decision.Exclusions, keepsFailing)
		})
		if action := decision.Actions[balancer]; action != endpoint.Keep {
			t.Errorf("the action for the load balancer is %v, want its connections to be kept", action)
		}
	})
}

// A wiped member bootstraps a new cluster. It is healthy, but must not receive
// clients, even while the real members are down.
func TestRouting_ExcludesMemberOfForeignCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		wiped, wipedEndpoint := c.Members[2], c.Members[2].Endpoint()
		excluded := make(chan struct{})
		signalExcluded := sync.OnceFunc(func() { close(excluded) })
		cfg := cluster.Config{OnRoutes: func(routes endpoint.Routes) {
			if slices.Contains(refusedEndpoints(routes), wipedEndpoint) {
				signalExcluded()
			}
		}}
		tracker, log := startAndWaitForRotation(t, c, cfg)

		wiped.Update(func(m *etcdtest.Member) {
			m.ID, m.ClusterID, m.MemberListOverride = 9, 200, []*pb.Member{{ID: 9}}
		})
		<-excluded
		waitForLogOnce(t, log, "belongs to cluster c8")
		if n := tracker.NumReachable(); n != 2 {
			t.Errorf("NumReachable() = %d, want 2", n)
		}

		for _, fake := range c.Members[:2] {
			fake.Stop()
			waitFor(t, "the stopped member to leave the rotation", func() bool {
				return tracker.ExclusionReason(fake.Endpoint()) != routing.ReasonNone
			})
		}
		if reason := tracker.ExclusionReason(wipedEndpoint); reason != routing.ReasonForeignCluster {
			t.Errorf("exclusion reason while the others are down = %v, want %v", reason, routing.ReasonForeignCluster)
		}

		wiped.Update(func(m *etcdtest.Member) { m.ID, m.ClusterID, m.MemberListOverride = 3, 100, nil })
		for _, fake := range c.Members[:2] {
			fake.Listen(t, fake.Addr())
		}
		for _, fake := range c.Members {
			waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
		}
	})
}

// A member that returns after most of its peers have been replaced looks
// foreign until it has caught up with the member list.
func TestRouting_RereadsOutdatedMemberList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startAndWaitForRotation(t, c, cluster.Config{})

		fake := c.Members[2]
		fake.Update(func(m *etcdtest.Member) { m.MemberListOverride = []*pb.Member{{ID: 3}, {ID: 8}, {ID: 9}} })
		waitForExclusionReason(t, tracker, fake, routing.ReasonForeignCluster)
		fake.Update(func(m *etcdtest.Member) { m.MemberListOverride = nil })
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
	})
}

// A connection that loops back marks its endpoint as a loop. Any response from
// a member, even an error, clears the mark.
func TestRouting_ProbeResponseClearsLoopMark(t *testing.T) {
	for name, statusErr := range map[string]error{
		"successful response": nil,
		"error response":      status.Error(codes.PermissionDenied, "etcdserver: permission denied"),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, _, certs := startTLSCluster(t, 1)
				c.Members[0].Update(func(m *etcdtest.Member) { m.StatusErr = statusErr })
				cfg := cluster.Config{Endpoints: c.Endpoints()}

				var tracker *cluster.Tracker
				var numConns, numLoops, numUpdates, numUpdatesWithLoop atomic.Int64
				cfg.TLSConfigFor = func(host string, protos ...string) *tls.Config {
					// Simulate another Parallax instance that sends the probe connection and
					// the first load balancer check back here, and the rest to a member.
					if numConns.Add(1) <= 2 {
						numLoops.Add(1)
						tracker.IsSelfConnection([]byte(protos[1]))
					}
					return certs.configFor(host, protos...)
				}
				cfg.OnRoutes = func(routes endpoint.Routes) {
					numUpdates.Add(1)
					if len(refusedEndpoints(routes)) > 0 {
						numUpdatesWithLoop.Add(1)
					}
				}
				cfg.ProbeInterval = 20 * time.Millisecond
				tracker = newTracker(cfg)
				runUntilCleanup(t, tracker)

				// Each detected loop causes one update, and so does each probe.
				waitFor(t, "two probes", func() bool { return numUpdates.Load() >= numLoops.Load()+2 })
				if n := numUpdatesWithLoop.Load() - numLoops.Load(); n > 0 {
					t.Errorf("the endpoint was still marked as a loop after %d probes that received a response", n)
				}
			})
		})
	}
}

// Divergence is a property of the member ID, not of the endpoint.
func TestRouting_DrainsDivergentMemberByID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startAndWaitForRotation(t, c, cluster.Config{})

		divergent := c.Members[1]
		tracker.SetAvoidedMembers([]quorum.MemberID{divergent.ID, 77})
		for _, fake := range c.Members {
			wantReason, wantDraining := routing.ReasonNone, fake == divergent
			if wantDraining {
				wantReason = routing.ReasonDivergent
			}
			reason, draining := tracker.ExclusionReason(fake.Endpoint()), isDraining(tracker, fake)
			if reason != wantReason || draining != wantDraining {
				t.Errorf("%s: got reason %v and draining %t, want %v and %t",
					fake.URL, reason, draining, wantReason, wantDraining)
			}
		}

		divergent.Update(func(m *etcdtest.Member) { m.ID = 4 }) // a replacement at the same URL
		waitForExclusionReason(t, tracker, divergent, routing.ReasonNone)
		divergent.Update(func(m *etcdtest.Member) { m.ID = 2 })
		waitForExclusionReason(t, tracker, divergent, routing.ReasonDivergent)
		tracker.SetAvoidedMembers(nil)
		waitForExclusionReason(t, tracker, divergent, routing.ReasonNone)
	})
}

func TestRouting_KeepsDivergentMemberIfConfigured(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startAndWaitForRotation(t, c, cluster.Config{RouteToDivergentMembers: true})

		divergent := c.Members[1]
		tracker.SetAvoidedMembers([]quorum.MemberID{divergent.ID})
		if reason := tracker.ExclusionReason(divergent.Endpoint()); reason == routing.ReasonDivergent {
			t.Errorf("exclusion reason = %v, want the member to stay in rotation", reason)
		}
	})
}

func TestRouting_ExportsExclusionReasonAsMetric(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		registry := prometheus.NewRegistry()
		cfg := cluster.Config{Metrics: cluster.NewMetrics(registry)}
		earliest := time.Now().Add(-time.Second)
		tracker, _ := startAndWaitForRotation(t, c, cfg)

		// exportedReasons concatenates the reason labels of the member's nonzero
		// series.
		exportedReasons := func(fake *etcdtest.Member) (reasons string) {
			families, err := registry.Gather()
			require.NoError(t, err)
			for _, family := range families {
				if family.GetName() != "parallax_endpoint_excluded_since_timestamp_seconds" {
					continue
				}
				for _, series := range family.GetMetric() {
					value := series.GetGauge().GetValue()
					if series.GetLabel()[0].GetValue() != fake.URL || value == 0 {
						continue
					}
					if since := time.Unix(int64(value), 0); since.Before(earliest) || since.After(time.Now()) {
						t.Errorf("timestamp %v is outside the duration of the test", since)
					}
					reasons += series.GetLabel()[1].GetValue()
				}
			}
			return reasons
		}
		reasonsAre := func(first, second string) func() bool {
			return func() bool {
				return exportedReasons(c.Members[0]) == first && exportedReasons(c.Members[1]) == second
			}
		}

		waitFor(t, "no exclusions", reasonsAre("", ""))
		c.Members[1].Update(func(m *etcdtest.Member) { m.IsLearner = true })
		waitFor(t, "the second member to be excluded as a learner", reasonsAre("", "not_voter"))
		tracker.SetAvoidedMembers([]quorum.MemberID{c.Members[0].ID})
		waitFor(t, "the first member to be excluded as divergent", reasonsAre("divergent", "not_voter"))
	})
}

// refusedEndpoints returns the endpoints that get no clients, not even as a last resort.
func refusedEndpoints(routes endpoint.Routes) (refused []endpoint.Endpoint) {
	for ep, action := range routes.Actions {
		if action == endpoint.Close && !slices.Contains(slices.Concat(routes.Priority...), ep) {
			refused = append(refused, ep)
		}
	}
	return refused
}

func TestRouting_AvoidsUncheckedMemberDuringIncident(t *testing.T) {
	c := etcdtest.Start(t, 2, 7)
	tracker := newSteppedTracker(t, c)
	tracker.SetRestartChecksEnabled(true)
	tracker.MarkChecked(connAt(tracker, c.Endpoints()[0]))
	for isOpen, want := range map[bool][]endpoint.Endpoint{true: c.Endpoints()[:1], false: c.Endpoints()} {
		tracker.SetIncidentOpen(isOpen)
		for range 12 {
			tracker.RunProbeRound(t)
		}
		if got := tracker.RoutingDecision().Priority[0]; !slices.Equal(got, want) {
			t.Errorf("with an open incident %t, clients prefer %v, want %v", isOpen, got, want)
		}
	}
}

func TestRouting_DetectsLoadBalancerWithDeadBackend(t *testing.T) {
	c := etcdtest.Start(t, 3, 7)
	c.Members[1].Stop()
	_, log := startTracker(t, cluster.Config{Endpoints: []endpoint.Endpoint{startLoadBalancer(t, c.Members)}})
	waitFor(t, "the load balancer to be reported", func() bool { return log.Count("is a load balancer") > 0 })
}

func TestRouting_ExpectsCheckUnlessMemberListsOnlyItself(t *testing.T) {
	for listErr, want := range map[error]endpoint.RestartCheckState{
		nil:                     endpoint.RestartCheckImpossible,
		rpctypes.ErrGRPCTimeout: endpoint.RestartCheckPending,
	} {
		c := etcdtest.Start(t, 1, 7)
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.MethodErrors = map[string]error{pb.Cluster_MemberList_FullMethodName: listErr}
		})
		cfg := cluster.Config{Endpoints: c.Endpoints(), DiscoverMembers: true, DialTimeout: time.Minute}
		cfg.SetTimeUnit(time.Minute)
		tracker := newTracker(cfg)
		tracker.SetRestartChecksEnabled(true)
		// Without a member list, the first pin takes several probes.
		for i := 0; i < 10 && len(tracker.RoutingDecision().Pin.Voters) == 0; i++ {
			tracker.RunProbeRound(t)
		}
		decision := tracker.RoutingDecision()
		if got := decision.RestartChecks[c.Endpoints()[0]]; got != want || len(decision.Pin.Voters) != 1 {
			t.Errorf("error %v: got the state %d and the voters %v, want %d and one",
				listErr, got, decision.Pin.Voters, want)
		}
	}
}

func TestRouting_ExpectsCheckUnlessVersionsAreTooOld(t *testing.T) {
	const impossible, pending = endpoint.RestartCheckImpossible, endpoint.RestartCheckPending
	for _, tc := range []struct {
		versions []string
		want     []endpoint.RestartCheckState
	}{
		{[]string{"3.2.26", "3.3.18", "3.2.26"}, []endpoint.RestartCheckState{impossible, impossible, impossible}},
		{[]string{"3.3.18", "3.3.18", "3.4.3"}, []endpoint.RestartCheckState{impossible, impossible, impossible}},
		{[]string{"3.3.18", "3.4.3", "3.4.3"}, []endpoint.RestartCheckState{impossible, pending, pending}},
	} {
		c := etcdtest.Start(t, 3, 7)
		for i, version := range tc.versions {
			c.Members[i].Update(func(m *etcdtest.Member) { m.Version = version })
		}
		tracker := newSteppedTracker(t, c)
		tracker.SetRestartChecksEnabled(true)
		tracker.RunProbeRound(t)
		routes := tracker.RoutingDecision().Routes
		for i, ep := range c.Endpoints() {
			isBeingChecked := slices.Contains(routes.BeingChecked, ep)
			if routes.RestartChecks[ep] != tc.want[i] || isBeingChecked != (tc.want[i] == pending) {
				t.Errorf("versions %v: member %d has the state %d, want %d; being checked: %v",
					tc.versions, i, routes.RestartChecks[ep], tc.want[i], routes.BeingChecked)
			}
		}
	}
}

// Any local user can listen at a loopback address that a remote member advertises by mistake, and
// would receive the passwords of the clients that fail over to it.
func TestRouting_FailsOverToLoopbackAddressOnlyIfClusterIsLocal(t *testing.T) {
	const localPeer, remotePeer = "http://127.0.0.1:2380", "http://m3.test:2380"
	for name, tt := range map[string]struct {
		peerURL                                           string
		failover, hasRemoteEndpoint, isUnpinned, wantUsed bool
	}{
		"local member":                   {peerURL: localPeer, failover: true, wantUsed: true},
		"remote member":                  {peerURL: remotePeer, failover: true},
		"remote member before any pin":   {peerURL: remotePeer, failover: true, isUnpinned: true},
		"remote member without failover": {peerURL: remotePeer, wantUsed: true},
		"remote configured endpoint":     {peerURL: localPeer, failover: true, hasRemoteEndpoint: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 3, 1)
				c.Members[2].Update(func(m *etcdtest.Member) { m.PeerURLs = []string{tt.peerURL} })
				cfg := cluster.Config{Endpoints: c.Endpoints()[:2], DiscoverMembers: true}
				cfg.FailoverToDiscovered = tt.failover
				if tt.hasRemoteEndpoint {
					cfg.Endpoints[1].Address = "m2.test:2379"
				}
				if tt.isUnpinned { // an empty cluster is not pinned while an endpoint rejects the probes
					c.Members[1].Update(denyStatus)
				}

				tracker := newTracker(cfg)
				runRounds(t, tracker, 2)
				require.Equal(t, tt.isUnpinned, tracker.ServedClusterID() == 0)
				assert.Equal(t, tt.wantUsed, numCalls(c.Members[2], pb.Maintenance_Status_FullMethodName) > 0)
			})
		})
	}
}

func TestRouting_DrainLeadsToLoopbackAddressOnlyIfClusterIsLocal(t *testing.T) {
	for peerURL, wantUsed := range map[string]bool{"http://127.0.0.1:2380": true, "http://m3.test:2380": false} {
		t.Run(peerURL, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 3, 7)
				c.Members[2].Update(func(m *etcdtest.Member) { m.PeerURLs = []string{peerURL} })
				tracker := newTracker(cluster.Config{
					Endpoints: c.Endpoints()[:1], DiscoverMembers: true, OnRoutes: ignoreRoutes,
				})
				runRounds(t, tracker, 5)

				tracker.SetAvoidedMembers([]quorum.MemberID{1})
				routes := slices.Concat(tracker.RoutingDecision().Priority...)
				assert.Equal(t, wantUsed, slices.Contains(routes, c.Members[2].Endpoint()))
			})
		})
	}
}

func TestRestorePin_SuppliesAvoidedMembersAndSafeAddresses(t *testing.T) {
	for name, tt := range map[string]struct {
		cfg                     cluster.Config
		wantAvoided, wantDialed bool
	}{
		"discovery":        {cluster.Config{DiscoverMembers: true}, true, true},
		"no discovery":     {cluster.Config{}, true, false},
		"no draining":      {cluster.Config{RouteToDivergentMembers: true}, false, false},
		"password was set": {cluster.Config{DiscoverMembers: true, Credentials: &cluster.Credentials{}}, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 2, 7)
				c.Members[0].Stop()
				configured, discovered := c.Endpoints()[:1], c.Endpoints()[1:]
				tt.cfg.Endpoints = configured
				tracker := newTracker(tt.cfg)
				tracker.RestorePin(routing.ClusterPin{
					ClusterID: c.ID, AvoidedIDs: []quorum.MemberID{1},
					Voters: []routing.Voter{{ID: 1, Addresses: configured}, {ID: 2, Addresses: discovered}},
				})
				assert.Equal(t, c.ID, tracker.ServedClusterID())
				assert.Equal(t, configured, tracker.RoutingDecision().Pin.ConfiguredEndpoints)
				assert.Equal(t, tt.wantAvoided, tracker.ExclusionReason(configured[0]) == routing.ReasonDivergent)

				runRounds(t, tracker, 1)
				assert.Equal(t, tt.wantDialed, tracker.EndpointLiveness(discovered[0]) == cluster.Responding)
			})
		})
	}
}

// Without its member list, a wiped member that has kept its IDs would pass for a pinned voter.
func TestRouting_WipedMemberStaysForeignUntilAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, wiped := newSteppedTracker(t, c), c.Members[2]
		member := tracker.View().Member(3)
		wiped.Update(func(m *etcdtest.Member) { m.Revision, m.MemberListOverride = 1, []*pb.Member{{ID: 3}} })
		for _, fault := range []func(*etcdtest.Member){noFault, failMemberList} {
			wiped.Update(fault)
			wiped.Restart(t)
			runRounds(t, tracker, 1)
			require.Equal(t, routing.ReasonForeignCluster, tracker.ExclusionReason(wiped.Endpoint()))
			assert.Equal(t, cluster.CauseForeignCluster, tracker.MemberProblem(3).Cause)
			assert.Nil(t, member.Conn(), "an earlier view must not read from the member")
			assert.Nil(t, tracker.View().MemberAt(wiped.Endpoint()))
		}

		refusal := tracker.RoutingDecision().Exclusions[0].ClusterSwitchRefusal
		tracker.SetAcceptClusterFlagValue(refusal.AcceptClusterToken)
		runRounds(t, tracker, 1)
		assert.Equal(t, [][]endpoint.Endpoint{{wiped.Endpoint()}}, tracker.RoutingDecision().Priority)
	})
}

// Logins and leases let the raft index catch up with the revision, which hides the restore.
func TestRouting_RemembersRestoreUntilMemberRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		fake := c.Members[0]
		fake.Update(func(m *etcdtest.Member) { m.RaftIndex, m.LeaderID = 4, 0 })
		tracker := newSteppedTracker(t, c)
		observed := func() routing.EndpointStatus { return tracker.RoutingDecision().Exclusions[0].Status }

		fake.Update(func(m *etcdtest.Member) { m.RaftIndex = 9 })
		runRounds(t, tracker, 1)
		assert.True(t, observed().WasRestored)
		assert.True(t, observed().IsLocal)
		want := routing.Cluster{ID: c.ID, VoterIDs: []uint64{1}, Revision: 7, CommitIndex: 9}
		assert.Equal(t, want, observed().Cluster())

		fake.Restart(t)
		runRounds(t, tracker, 1)
		assert.False(t, observed().WasRestored)
		assert.Equal(t, time.Now(), observed().ConnectedAt)
	})
}

// A load balancer that terminates HTTP/2 can send each request to a different member.
func TestRouting_KeepsLoadBalancerWhoseMemberChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		balancer := startLoadBalancer(t, c.Members)
		tracker := newTracker(cluster.Config{Endpoints: []endpoint.Endpoint{balancer}, OnRoutes: ignoreRoutes})
		tracker.SetRestartChecksEnabled(true)
		runRounds(t, tracker, 1)
		assert.False(t, tracker.IsRestartCheckUrgent())

		c.Members[0].Update(func(m *etcdtest.Member) { m.ID = 3 })
		c.Members[2].Update(func(m *etcdtest.Member) { m.ID = 1 })
		for range 2 {
			runRounds(t, tracker, 1)
			assert.True(t, tracker.RoutingDecision().IsInRotation(balancer))
			assert.True(t, tracker.RoutingDecision().ReliesOnLoadBalancer)
		}
		assert.Zero(t, numCalls(c.Members[2], pb.Maintenance_Status_FullMethodName), "the probes have redialed")

		c.Members[0].Stop()
		runRounds(t, tracker, 1)
		assert.True(t, tracker.RoutingDecision().IsInRotation(balancer), "after the probed backend has stopped")
	})
}
