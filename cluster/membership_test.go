package cluster_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// simulateEtcd34 makes all members report version 3.4, with an applied index
// that equals their commit index.
func simulateEtcd34(c *etcdtest.Cluster) {
	for _, fake := range c.Members {
		fake.Update(func(m *etcdtest.Member) { m.Version, m.RaftIndex, m.AppliedIndex = "3.4.23", 100, 100 })
	}
}

// setMemberList makes the member return a list of voters with the given IDs.
func setMemberList(fake *etcdtest.Member, ids ...uint64) {
	var list []*pb.Member
	for _, id := range ids {
		list = append(list, &pb.Member{ID: id})
	}
	fake.Update(func(m *etcdtest.Member) { m.MemberListOverride = list })
}

// hasVoters returns a condition that is true while the tracker's view has
// exactly the given voters. No IDs means that the voters are unknown.
func hasVoters(tracker *cluster.Tracker, ids ...quorum.MemberID) func() bool {
	return func() bool { return slices.Equal(tracker.View().VoterIDs, ids) }
}

// etcd 3.4 has no linearizable member list. To avoid false positives, the
// voters count as known only if all members list the same ones and a quorum of
// them has applied its commit index.
func TestTracker_Etcd34VotersRequireAgreementAndCaughtUpQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		simulateEtcd34(c)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "three voters", hasVoters(tracker, 1, 2, 3))

		// One member has applied a membership change that the others have not.
		setMemberList(c.Members[2], 1, 2, 3, 4)
		waitFor(t, "the voters to become unknown", hasVoters(tracker))
		waitForMemberListCalls(t, c.Members, 5)
		if view := tracker.View(); len(view.VoterIDs) > 0 || len(view.Members) == 0 {
			t.Errorf("got voters %v and %d members while the lists differ, want members but no voters",
				view.VoterIDs, len(view.Members))
		}
		for _, fake := range c.Members {
			setMemberList(fake, 1, 2, 3, 4)
		}
		waitFor(t, "four voters", hasVoters(tracker, 1, 2, 3, 4))

		c.Members[2].Update(func(m *etcdtest.Member) { m.RaftIndex = 200 })
		waitFor(t, "unknown voters while only two of four are caught up", hasVoters(tracker))
		c.Members[2].Update(func(m *etcdtest.Member) { m.AppliedIndex = 200 })
		waitFor(t, "known voters once three of four are caught up", hasVoters(tracker, 1, 2, 3, 4))
	})
}

func TestTracker_Etcd34VotersUnknownIfOnlyMinorityIsReachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		simulateEtcd34(c)
		for _, fake := range c.Members {
			setMemberList(fake, 1, 2, 3, 4, 5)
		}
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitForMembers(t, tracker, 2)

		waitForMemberListCalls(t, c.Members, 5)
		if voters := tracker.View().VoterIDs; len(voters) > 0 {
			t.Errorf("VoterIDs = %v, want none", voters)
		}
	})
}

// During an upgrade from etcd 3.4, the linearizable list of an upgraded member
// takes precedence over the local lists of the others.
func TestTracker_PrefersLinearizableMemberList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		simulateEtcd34(c)
		setMemberList(c.Members[0], 1, 2) // an outdated list
		c.Members[1].Update(func(m *etcdtest.Member) { m.Version = "3.5.35" })
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "three voters", hasVoters(tracker, 1, 2, 3))

		for range 50 {
			if voters := tracker.View().VoterIDs; len(voters) != 3 {
				t.Fatalf("VoterIDs = %v, want three", voters)
			}
			waitForMemberListCalls(t, c.Members[1:2], 1)
		}
	})
}

func TestTracker_KeepsVotersThatOnlyOneMemberRepeats(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "three voters", hasVoters(tracker, 1, 2, 3))

		c.Members[1].Stop()
		c.Members[2].Stop()
		waitForMemberListCalls(t, c.Members[:1], 5)
		if !hasVoters(tracker, 1, 2, 3)() {
			t.Errorf("VoterIDs = %v, want the three that were confirmed", tracker.View().VoterIDs)
		}
		setMemberList(c.Members[0], 1, 2, 3, 4)
		waitFor(t, "the voters to become unknown", hasVoters(tracker))
	})
}

// A zombie entry in one member's list (etcd #19557) must not raise the quorum
// size or take the place of a real member.
func TestTracker_IgnoresVoterListedByOnlyOneMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "three voters", hasVoters(tracker, 1, 2, 3))

		for _, fake := range c.Members {
			setMemberList(fake, 1, 2, 3, 4)
			waitForMemberListCalls(t, c.Members, 5)
			if !hasVoters(tracker, 1, 2, 3)() {
				t.Errorf("VoterIDs = %v while only member %d lists a fourth voter", tracker.View().VoterIDs, fake.ID)
			}
			setMemberList(fake, 1, 2, 3)
		}

		setMemberList(c.Members[1], 1, 2, 3, 4)
		setMemberList(c.Members[2], 1, 2)
		waitFor(t, "unknown voters while all three lists differ", hasVoters(tracker))
		if len(tracker.View().Members) == 0 {
			t.Error("the view has no members")
		}
	})
}

func TestTracker_ReusesMemberListOnlyWhileClusterIsSteady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), MemberListInterval: time.Minute})
		runRounds(t, tracker, 2)
		listsInThreeRounds := func() int {
			before := numCalls(c.Members[0], pb.Cluster_MemberList_FullMethodName)
			runRounds(t, tracker, 3)
			return numCalls(c.Members[0], pb.Cluster_MemberList_FullMethodName) - before
		}
		assert.Zero(t, listsInThreeRounds(), "steady")
		assert.Len(t, tracker.View().VoterIDs, 3)

		time.Sleep(time.Minute)
		assert.Equal(t, 1, listsInThreeRounds(), "after the interval")
		c.Members[2].Restart(t)
		assert.Positive(t, listsInThreeRounds(), "after a restart")
		c.Members[2].Update(loseLeader)
		assert.Equal(t, 3, listsInThreeRounds(), "while a member fails")
		c.Members[2].Update(func(m *etcdtest.Member) { m.LeaderID = 1 })
		assert.Equal(t, 1, listsInThreeRounds(), "after its recovery")

		// A member is added but does not start. Then it is removed, and so is a running member.
		for _, ids := range [][]uint64{{1, 2, 3, 4}, {1, 2}} {
			for _, fake := range c.Members {
				setMemberList(fake, ids...)
			}
			time.Sleep(time.Minute)
			assert.Equal(t, 3, listsInThreeRounds(), "with the voters %v", ids)
		}
	})
}

// Only one of three voters responds. Neither its second address nor a removed member makes a quorum.
func TestTracker_CountsEachVotersListOnce(t *testing.T) {
	for _, version := range []string{"3.4.23", "3.5.0"} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 3, 7)
			for i, id := range []quorum.MemberID{1, 1, 4} {
				c.Members[i].Update(func(m *etcdtest.Member) { m.ID, m.Version = id, version })
				c.Members[i].Update(advanceRaftLog)
				setMemberList(c.Members[i], 1, 2, 3)
			}
			tracker := newSteppedTracker(t, c)
			runRounds(t, tracker, 2)
			assert.Len(t, tracker.View().MemberIDs, 3, version)
			assert.Empty(t, tracker.View().VoterIDs, version)
		})
	}
}

func TestTracker_Etcd34ListsMayBeStale(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		simulateEtcd34(c)
		tracker := newSteppedTracker(t, c)
		assert.Empty(t, tracker.View().VoterIDs, "no member is known to have applied an earlier commit index")

		for _, fake := range c.Members {
			fake.Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 100+uint64(m.ID), 100+uint64(m.ID) })
			setMemberList(fake, 1, 2, 3, 4)
			runRounds(t, tracker, 1)
			assert.Len(t, tracker.View().MemberIDs, 4, "member %s has applied the most", fake.ID)
			setMemberList(fake, 1, 2, 3)
		}

		c.Members[2].Update(failMemberList)
		runRounds(t, tracker, 1)
		assert.Empty(t, tracker.View().VoterIDs, "the list that is missing might differ")
	})
}

func TestTracker_ToleratesWrongListOnlyWithinRaftGroup(t *testing.T) {
	for name, tt := range map[string]struct {
		tolerate     bool
		list         []uint64
		leader, term uint64
		wantRead     bool
	}{
		"same leader and term": {tolerate: true, list: []uint64{1, 3}, leader: 1, term: 2, wantRead: true},
		"option is off":        {list: []uint64{1, 3}, leader: 1, term: 2},
		"lists only itself":    {tolerate: true, list: []uint64{3}, leader: 1, term: 2},
		"another leader":       {tolerate: true, list: []uint64{1, 3}, leader: 3, term: 2},
		"another term":         {tolerate: true, list: []uint64{1, 3}, leader: 1, term: 3},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 5, 7)
				fake := c.Members[2]
				setMemberList(fake, tt.list...)
				mutateStatus(fake, func(resp *pb.StatusResponse) { resp.Leader, resp.RaftTerm = tt.leader, tt.term })
				tracker := newTracker(cluster.Config{Endpoints: c.Endpoints()[:3], TolerateWrongLists: tt.tolerate})
				runRounds(t, tracker, 1)
				assert.Equal(t, tt.wantRead, connAt(tracker, fake.Endpoint()) != nil)
				assert.Equal(t, routing.ReasonForeignCluster, tracker.ExclusionReason(fake.Endpoint()))
			})
		})
	}
}
