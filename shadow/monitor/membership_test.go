package monitor

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
)

// newManualHarness returns a harness with three reachable members, whose
// Monitor polls only when the test calls pollAllChecks.
func newManualHarness(t *testing.T, probeInterval time.Duration) *harness {
	h := newHarness(t, 3, func(h *harness) {
		h.pollsManually = true
		h.Config.Members = cluster.NewTracker(cluster.Config{Endpoints: h.Endpoints(), ProbeInterval: probeInterval})
	})
	for id := range quorum.MemberID(3) {
		h.waitForMember(id+1, func(m *cluster.Member) bool { return m.LastProbe().Reachable })
	}
	return h
}

// waitForMember waits until the member with the given ID satisfies condition.
func (h *harness) waitForMember(id quorum.MemberID, condition func(*cluster.Member) bool) {
	h.t.Helper()
	eventually(h.t, "a probe of the member", func() bool {
		member := h.Config.Members.View().Member(id)
		return member != nil && condition(member)
	})
}

// pollAllChecks runs one round of every check, and reports whether the poll
// ended with an unconfirmed mismatch.
func (h *harness) pollAllChecks() bool {
	clear(h.nextRoundAt)
	h.poll(h.t.Context())
	return h.sink.isUnconfirmed.Load()
}

// A member that stops responding before its list has been read is ignored, but
// only until it responds again. That happens without a new connection.
func TestMonitor_MemberListIsPendingWhenMemberRespondsAgain(t *testing.T) {
	h := newManualHarness(t, 100*time.Millisecond)
	member := h.Config.Members.View().Member(2)
	probe := func() {
		requestedAt := time.Now()
		h.recordExternalStatus(member.Status(t.Context()), requestedAt)
	}
	probe()

	h.updateMember(1, func(m *membertest.Member) { m.HangStatus = true })
	h.waitForMember(2, func(m *cluster.Member) bool { return !m.LastProbe().Reachable })
	if h.pollAllChecks() {
		t.Fatal("an unreachable member causes a mismatch")
	}

	h.updateMember(1, func(m *membertest.Member) { m.HangStatus = false })
	h.waitForMember(2, func(m *cluster.Member) bool { return m.LastProbe().Reachable })
	probe()
	if !h.sink.isUnconfirmed.Load() {
		t.Error("the member counts as consistent although its list has not been read")
	}
}

// A list cannot prove a divergence unless the Status RPC after it succeeds, but
// it is a mismatch nevertheless.
func TestMonitor_KeepsDifferentMemberListIfStatusFails(t *testing.T) {
	// The members are probed only once, so all later requests are the Monitor's.
	h := newManualHarness(t, time.Hour)
	if h.pollAllChecks() {
		t.Fatal("a healthy cluster has a mismatch")
	}

	fake := h.Cluster.Members[0]
	fake.Update(func(m *membertest.Member) {
		m.MutateResponse = func(resp any) {
			if list, ok := resp.(*pb.MemberListResponse); ok {
				list.Members = append(list.Members, &pb.Member{ID: 0xdead})
				fake.Update(func(m *membertest.Member) { m.StatusErr = status.Error(codes.Unavailable, "unavailable") })
			}
		}
	})
	for poll := range 2 {
		if !h.pollAllChecks() {
			t.Errorf("poll %d ended without a mismatch", poll)
		}
	}
}
