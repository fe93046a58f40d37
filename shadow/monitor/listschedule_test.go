package monitor

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

func TestListSchedule_YieldsToWaitingClientsForThreeSeconds(t *testing.T) {
	var s listSchedule
	now := time.Now()
	for _, step := range []struct {
		after              time.Duration
		isUrgent, wantList bool
	}{
		{isUrgent: true},
		{after: 2900 * time.Millisecond, isUrgent: true},
		{after: 100 * time.Millisecond, isUrgent: true, wantList: true},
		{wantList: true},
		{isUrgent: true},
	} {
		now = now.Add(step.after)
		assert.Equal(t, step.wantList, s.begin(now, now, step.isUrgent), "%+v", step)
	}
}

func TestMonitor_AdaptsTimeBetweenLeaseLists(t *testing.T) {
	failWith := func(message string) func(*etcdtest.Member) {
		err := status.Error(codes.ResourceExhausted, message)
		return func(m *etcdtest.Member) { m.MethodErrors = map[string]error{pb.Lease_LeaseLeases_FullMethodName: err} }
	}
	addLeases := func(n int64) func(*etcdtest.Member) {
		return func(m *etcdtest.Member) {
			for id := range n {
				m.Leases = append(m.Leases, 100+id)
			}
		}
	}
	for name, tt := range map[string]struct {
		change     func(*etcdtest.Member)
		numChanged int
		want       time.Duration
	}{
		"equal lists":     {want: 10 * time.Second},
		"long lists":      {addLeases(10_000), 3, 20 * time.Second},
		"different lists": {addLeases(1), 1, 5 * time.Second},
		"busy member":     {failWith("too many requests"), 1, 5 * time.Second},
		"oversized list":  {failWith("received message larger than max"), 1, 5 * time.Minute},
		"lagging member":  {func(m *etcdtest.Member) { m.RaftIndex, m.Leases = 1010, nil }, 1, 5 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			h := newHarness(t)
			for _, m := range h.Members[:tt.numChanged] {
				m.Update(tt.change)
			}
			h.pollOnce()
			assert.Equal(t, tt.want, time.Until(h.listSchedule.nextAt[divergence.RuleLease]), name)
			assert.Equal(t, 10*time.Second, time.Until(h.listSchedule.nextAt[divergence.RuleMembership]), name)
		})
	}
}

func TestMonitor_ListsEarlyOnlyAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		pollAndCountLists := func() (n int) {
			h.poll(t.Context())
			h.Members[0].Update(func(m *etcdtest.Member) { n = m.CallCounts[pb.Lease_LeaseLeases_FullMethodName] })
			return n
		}
		assert.Equal(t, 1, pollAndCountLists())
		assert.Equal(t, 1, pollAndCountLists())
		h.Members[2].Restart(t)
		time.Sleep(3 * time.Second)
		assert.False(t, h.IsSettled(), "the new process has not been read")
		assert.NotContains(t, h.Summary().LatestStatus, quorum.MemberID(3))
		assert.Equal(t, 2, pollAndCountLists())
	})
}
