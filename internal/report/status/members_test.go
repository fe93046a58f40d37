package status

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// DescribeCluster returns every entry of the member list, together with that
// member's latest Status response.
func TestDescribeCluster_ReportsLatestStatusOfEachMember(t *testing.T) {
	fakeCluster := membertest.Start(t, 3, 100)
	var memberList []*pb.Member
	for i, m := range fakeCluster.Members {
		m.Update(func(m *membertest.Member) {
			m.RaftIndex, m.AppliedIndex = 1000, 1000-uint64(i)
			m.Version = "3.6.16"
		})
		memberList = append(memberList, &pb.Member{ID: uint64(m.ID), Name: string(rune('a' + i)),
			ClientURLs: []string{m.URL}})
	}
	// A learner that has not started yet has neither a name nor a client URL.
	memberList = append(memberList, &pb.Member{ID: 255, IsLearner: true})
	for _, m := range fakeCluster.Members {
		m.Update(func(m *membertest.Member) { m.MemberListOverride = memberList })
	}

	tracker := cluster.NewTracker(cluster.Config{
		Endpoints:       fakeCluster.Endpoints()[:1],
		DiscoverMembers: true,
		ProbeInterval:   20 * time.Millisecond,
	})
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = tracker.Run(ctx) })
	defer wg.Wait()
	defer cancel()

	describe := func() Cluster {
		return DescribeCluster(tracker, func() map[quorum.MemberID][]string {
			return map[quorum.MemberID][]string{2: {"NOSPACE"}}
		})
	}
	testkit.Eventually(t, "all three voters to respond", func() bool {
		return len(describe().Members) == 4 &&
			!slices.ContainsFunc(describe().Members[1:], func(m Member) bool { return m.MemberStats == nil })
	})

	// Members are sorted by name, so the unnamed learner is first.
	got := describe()
	learner, a, b := got.Members[0], got.Members[1], got.Members[2]
	if got.ID != "64" || learner.ID != 0xff || learner.Role != roleLearner || learner.Reachable ||
		learner.Endpoint != "" || learner.MemberStats != nil {
		t.Errorf("unexpected cluster ID or learner: %+v", got)
	}
	if a.Name != "a" || !a.IsLeader || !a.Reachable || a.Revision != 100 || a.AppliedIndex != 1000 ||
		a.Version != "3.6.16" || !a.LastVerifiedAt.IsZero() || len(a.Alarms) != 0 {
		t.Errorf("unexpected member a: %+v %+v", a, a.MemberStats)
	}
	if b.IsLeader || b.AppliedIndex != 999 || b.Endpoint != fakeCluster.Members[1].URL ||
		!slices.Equal(b.Alarms, []string{"NOSPACE"}) {
		t.Errorf("unexpected member b: %+v %+v", b, b.MemberStats)
	}

	verifiedAt := time.Now()
	tracker.View().Member(1).MarkVerified(verifiedAt)
	if got := describe().Members[1].LastVerifiedAt; !got.Equal(verifiedAt) {
		t.Errorf("LastVerifiedAt = %v, want %v", got, verifiedAt)
	}

	fakeCluster.Members[1].Stop()
	testkit.Eventually(t, "member b to be unreachable", func() bool { return !describe().Members[2].Reachable })
	if b := describe().Members[2]; b.MemberStats == nil || b.Revision != 100 {
		t.Errorf("the last status of an unreachable member was not kept: %+v", b)
	}
}

// Before any member has responded, the member list must be encoded as an empty
// JSON array rather than null.
func TestDescribeCluster_EncodesEmptyMemberListAsArray(t *testing.T) {
	tracker := cluster.NewTracker(cluster.Config{})
	f := newFixture()
	f.ClusterStatus = func() Cluster {
		return DescribeCluster(tracker, func() map[quorum.MemberID][]string { return nil })
	}

	if body := f.serveRequest(http.MethodGet, "/v1/coverage").Body.String(); !strings.Contains(body, `"members":[]`) {
		t.Errorf("response has no empty members array: %s", body)
	}
}
