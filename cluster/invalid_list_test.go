package cluster_test

import (
	"fmt"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// An implausibly large member list must not cause connections (the bounded
// resources guarantee), and the lists of the other members are still used.
func TestTracker_RejectsOversizedMemberList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		makeList := func(numMembers, urlsPerMember int) (list []*pb.Member) {
			for i := range numMembers {
				m := &pb.Member{ID: uint64(i + 1), Name: "x"}
				for j := range urlsPerMember {
					m.ClientURLs = append(m.ClientURLs, fmt.Sprintf("http://127.0.0.1:1/%d/%d", i, j))
				}
				list = append(list, m)
			}
			return list
		}
		for wantLog, list := range map[string][]*pb.Member{
			"reports 10000 members":  makeList(10_000, 1),
			"with 10000 client URLs": makeList(1, 10_000),
		} {
			c := etcdtest.Start(t, 3, 7)
			c.Members[0].Update(func(m *etcdtest.Member) { m.MemberListOverride = list })
			cfg := cluster.Config{Endpoints: c.Endpoints(), DiscoverMembers: true}
			goroutinesBefore := runtime.NumGoroutine()
			tracker, log := startTracker(t, cfg)
			waitFor(t, "three members and the warning "+wantLog, func() bool {
				return log.Count(wantLog) > 0 && len(tracker.View().Members) == 3
			})

			if resp := tracker.View().Members[0].MemberList(t.Context()); resp.Err == nil || resp.Body != nil {
				t.Errorf("%s: MemberList returned the list, want an error", wantLog)
			}
			if n := runtime.NumGoroutine() - goroutinesBefore; n > 500 {
				t.Errorf("%s: %d goroutines were started, want at most 500", wantLog, n)
			}
		}
	})
}

func TestTracker_ReportsProblemIfOnlyMemberListIsOversized(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.MemberListOverride = slices.Repeat([]*pb.Member{{ID: 1}}, 10_000)
		})
		tracker, log := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "the problem to be reported", func() bool {
			return log.Count("reports 10000 members") == 1 &&
				tracker.EndpointProblem(tracker.Endpoints()[0]).Cause == cluster.CauseUnsupportedEndpoint
		})
	})
}

// Entries without a URL, with an invalid URL or with a duplicate ID do not
// prevent the discovery of the other members.
func TestTracker_ToleratesMalformedMemberListEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		for _, fake := range c.Members {
			fake.Update(func(m *etcdtest.Member) {
				m.MemberListOverride = []*pb.Member{
					{ID: 1, ClientURLs: []string{c.Members[0].URL}},
					{ID: 2, ClientURLs: []string{"", "http://", c.Members[1].URL}},
					{ID: 2},
					{},
					{ID: 3},
					{ID: 4, ClientURLs: []string{"unix:///x", "http://[::1", "\x00"}},
				}
			})
		}
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()[:1], DiscoverMembers: true})
		waitFor(t, "members 1 and 2", func() bool {
			return tracker.View().Member(1) != nil && tracker.View().Member(2) != nil
		})

		if p := tracker.MemberProblem(3); tracker.View().Member(3) != nil || p.Cause != cluster.CauseUnstarted {
			t.Errorf("MemberProblem(3) = %+v, want an unstarted member that is not in the view", p)
		}
		if p := tracker.MemberProblem(4); p.Cause != cluster.CauseNoAddress {
			t.Errorf("MemberProblem(4) = %+v, want CauseNoAddress", p)
		}
	})
}
