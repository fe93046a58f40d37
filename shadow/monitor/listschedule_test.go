package monitor

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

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
