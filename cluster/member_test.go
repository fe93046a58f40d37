package cluster_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestMember_LeaseLeasesSizeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		// Further probes could time out behind the large responses, and end the connection.
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints()})
		waitFor(t, "the member", func() bool {
			tracker.RunProbeRound(t)
			return len(tracker.View().Members) == 1
		})

		member := tracker.View().Members[0]
		for count, want := range map[int]codes.Code{900_000: codes.OK, 1_500_000: codes.ResourceExhausted} {
			leases := make([]int64, count)
			for i := range leases {
				leases[i] = 1<<62 + int64(i) // as long as the IDs that etcd generates
			}
			c.Members[0].Update(func(m *etcdtest.Member) { m.Leases = leases })
			if got := status.Code(member.LeaseLeases(t.Context()).Err); got != want {
				t.Errorf("%d leases: code %s, want %s", count, got, want)
			}
		}
	})
}

func TestMember_DoesNotMixUpMembersAtOneEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		tracker := newSteppedTracker(t, c)
		old := tracker.View().Member(3)
		old.MarkVerified(time.Now())
		assert.Equal(t, time.Now(), old.LastProbe().RequestedAt)
		oldConn := old.Conn()
		tracker.OnStatus(func(conn *cluster.Conn, _ *pb.StatusResponse, _ time.Time) {
			assert.NotSame(t, oldConn, conn, "the new member's status is attributed to the old process")
		})

		c.Members[2].Update(func(m *etcdtest.Member) { m.ID = 4 })
		runRounds(t, tracker, 2)
		assert.Nil(t, old.Conn())
		assert.Nil(t, old.LastProbe().Status)
		assert.Equal(t, cluster.Responding, old.Liveness())
		assert.Zero(t, tracker.View().Member(4).LastProbe().VerifiedAt)
	})
}

func TestQuota_FallsBackToMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		serveMetrics(c.Members[0], "# TYPE etcd_server_quota_backend_bytes gauge\netcd_server_quota_backend_bytes 5\n")
		tracker := newSteppedTracker(t, c)
		assert.EqualValues(t, 5, tracker.Quota(t.Context(), tracker.View().Member(1)))

		mutateStatus(c.Members[0], func(resp *pb.StatusResponse) { resp.DbSizeQuota = 9 })
		runRounds(t, tracker, 1)
		assert.EqualValues(t, 9, tracker.Quota(t.Context(), tracker.View().Member(1)))
	})
}
