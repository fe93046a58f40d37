package cluster_test

import (
	"testing"
	"testing/synctest"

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
