package cluster_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

const (
	checkPending    = endpoint.RestartCheckPending
	checkPassed     = endpoint.RestartCheckPassed
	checkImpossible = endpoint.RestartCheckImpossible
)

// newCheckingTracker returns the tracker of a proxy whose clients wait for restart checks.
func newCheckingTracker(cfg cluster.Config) *cluster.Tracker {
	cfg.OnRoutes = ignoreRoutes
	tracker := newTracker(cfg)
	tracker.SetRestartChecksEnabled(true)
	return tracker
}

// assertRestartChecks asserts the states of the configured endpoints, in order.
func assertRestartChecks(t *testing.T, tracker *cluster.Tracker, want ...endpoint.RestartCheckState) {
	t.Helper()
	for i, ep := range tracker.Endpoints() {
		assert.Equal(t, want[i], tracker.RoutingDecision().RestartChecks[ep], "endpoint %d", i)
	}
}

func TestRestartCheck_ResultLastsUntilMemberRestarts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		fake, tracker := c.Members[0], newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
		runRounds(t, tracker, 1)
		assertRestartChecks(t, tracker, checkPending, checkPending)
		assert.True(t, tracker.IsRestartCheckUrgent())
		require.Len(t, tracker.RestartCheckRequests(), 1)
		<-tracker.RestartCheckRequests()

		conns := tracker.View().Conns()
		tracker.MarkChecked(conns[0])
		assertRestartChecks(t, tracker, checkPassed, checkPending)
		assert.Equal(t, c.Endpoints()[:1], tracker.RoutingDecision().Priority[0])
		tracker.MarkUncheckable(conns[1])
		assertRestartChecks(t, tracker, checkPassed, checkImpossible)

		// A client can reach the next process before a probe does.
		fake.Stop()
		runRounds(t, tracker, 1)
		assertRestartChecks(t, tracker, checkPending, checkImpossible)
		assert.Empty(t, tracker.RoutingDecision().BeingChecked)
		assert.Empty(t, tracker.RestartCheckRequests())
		assert.False(t, tracker.IsRestartCheckUrgent())

		fake.Listen(t, fake.Addr())
		runRounds(t, tracker, 1)
		tracker.MarkChecked(conns[0]) // a late result for the previous process
		assertRestartChecks(t, tracker, checkPending, checkImpossible)

		tracker.SetRestartChecksEnabled(false)
		assertRestartChecks(t, tracker, checkImpossible, checkImpossible)
		assert.False(t, tracker.IsRestartCheckUrgent())
	})
}

func TestRestartCheck_WaitExpiresAfterTenPassedProbes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		c.Members[1].Update(loseLeader)
		tracker := newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
		runRounds(t, tracker, 10)
		assertRestartChecks(t, tracker, checkPending, checkPending)
		require.Len(t, tracker.RestartCheckRequests(), 1)
		<-tracker.RestartCheckRequests()

		runRounds(t, tracker, 1)
		assertRestartChecks(t, tracker, checkImpossible, checkPending)
		assert.False(t, tracker.IsRestartCheckUrgent(), "a member without a leader cannot be checked")
		assert.Empty(t, tracker.RestartCheckRequests())
	})
}

func TestRestartCheck_IsNotAwaitedIfImpossibleOrUseless(t *testing.T) {
	for name, setUp := range map[string]func(*etcdtest.Member, *cluster.Config){
		"Status is denied": func(m *etcdtest.Member, _ *cluster.Config) { denyStatus(m) },
		"not etcd":         func(m *etcdtest.Member, _ *cluster.Config) { m.ID = 0 },
		"no peer in reach": func(_ *etcdtest.Member, cfg *cluster.Config) { cfg.Endpoints = cfg.Endpoints[:1] },
		"no draining":      func(_ *etcdtest.Member, cfg *cluster.Config) { cfg.RouteToDivergentMembers = true },
		"only reads need the password, which is wrong": func(m *etcdtest.Member, cfg *cluster.Config) {
			cfg.Credentials = &cluster.Credentials{User: "parallax"}
			m.ReadErr = rpctypes.ErrGRPCUserEmpty
			m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: rpctypes.ErrGRPCAuthFailed}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 3, 7)
				cfg := cluster.Config{Endpoints: c.Endpoints()[:2]}
				c.Members[0].Update(func(m *etcdtest.Member) { setUp(m, &cfg) })
				tracker := newCheckingTracker(cfg)
				runRounds(t, tracker, 1)
				assert.Equal(t, checkImpossible, tracker.RoutingDecision().RestartChecks[cfg.Endpoints[0]])
			})
		})
	}
}

func TestRestartCheck_IsNotAwaitedIfMajorityNeedsAvoidedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker := newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
		runRounds(t, tracker, 1)
		tracker.SetAvoidedMembers([]quorum.MemberID{tracker.View().MemberAt(c.Endpoints()[0]).ID})
		runRounds(t, tracker, 1)
		assertRestartChecks(t, tracker, checkPending, checkPending, checkPending)

		c.Members[2].Stop()
		runRounds(t, tracker, 1)
		assertRestartChecks(t, tracker, checkImpossible, checkImpossible, checkPending)

		// If both trusted members reboot, the first must still wait for the second.
		c.Members[1].Stop()
		runRounds(t, tracker, 1)
		c.Members[1].Listen(t, c.Members[1].Addr())
		runRounds(t, tracker, 2)
		assertRestartChecks(t, tracker, checkImpossible, checkPending, checkPending)
	})
}

// Clients wait for at most three seconds, so neither the probe interval nor the probe of a host that
// is powered off may delay a restart check.
func TestProbeSoon_FindsRestartedMemberAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		fake, silent := c.Members[0], c.Members[2]
		silent.Stop()
		defer listenWithoutResponding(t, silent.Addr())()
		tracker := newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
		runUntilCleanup(t, tracker)
		<-tracker.InitialProbesDone()
		<-tracker.Ready()

		for range 3 {
			tracker.MarkChecked(tracker.View().Conns()[:2]...)
			time.Sleep(1300 * time.Millisecond)
			synctest.Wait()
			numProbes := numCalls(fake, pb.Maintenance_Status_FullMethodName)
			tracker.ProbeSoon(fake.Endpoint())
			synctest.Wait()
			assert.Equal(t, numProbes, numCalls(fake, pb.Maintenance_Status_FullMethodName), "while connected")

			fake.Restart(t)
			synctest.Wait()
			view := tracker.View()
			tracker.ProbeSoon(fake.Endpoint())
			synctest.Wait()
			require.Equal(t, c.Endpoints()[:1], tracker.RoutingDecision().BeingChecked)
			assert.NotSame(t, view, tracker.View())
		}
	})
}

func TestRestartCheck_IgnoresLearner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		c.Members[2].Update(becomeLearner)
		tracker := newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
		runRounds(t, tracker, 1)
		tracker.MarkChecked(tracker.View().Conns()[:2]...)
		assertRestartChecks(t, tracker, checkPassed, checkPassed, checkImpossible)
		assert.False(t, tracker.IsRestartCheckUrgent())
		assert.Len(t, tracker.RoutingDecision().Pin.Voters, 2)
	})
}

// The check works from the view, so the view must not wait for a host that is powered off.
func TestRestartCheck_HurriesRoundOnceMajorityIsUp(t *testing.T) {
	for numUp, wantHurried := range map[int]bool{1: false, 2: true} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 3, 7)
			tracker := newCheckingTracker(cluster.Config{Endpoints: c.Endpoints()})
			runRounds(t, tracker, 1)
			for _, fake := range c.Members[numUp:] {
				fake.Stop()
				t.Cleanup(listenWithoutResponding(t, fake.Addr()))
			}
			runRounds(t, tracker, 1)

			view := tracker.View()
			runUntilCleanup(t, tracker)
			synctest.Wait()
			assert.Equal(t, wantHurried, tracker.View() != view, "with %d members up", numUp)
		})
	}
}
