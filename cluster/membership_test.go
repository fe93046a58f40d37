package cluster_test

import (
	"slices"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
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
