package cluster_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// A Conn ends as soon as it breaks, not with the next request. The member may come
// back without its data, so it is out of rotation until it has been probed again.
func TestConn_EndsWhenBrokenAndNeverRedials(t *testing.T) {
	c := etcdtest.Start(t, 2, 7)
	tracker := newSteppedTracker(t, c)
	member := tracker.View().Member(1)
	conn, restartedAt := member.Conn(), time.Now()

	c.Members[0].Restart(t)
	waitForExclusionReason(t, tracker, c.Members[0], routing.ReasonUnhealthy)
	if _, err := pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}); err == nil {
		t.Error("a request on the old connection reached the new process")
	}
	if resp := member.Status(t.Context()); resp.Err == nil || resp.ConnLost {
		t.Errorf("Status() before the next probe = %+v, want an error without ConnLost", resp)
	}

	tracker.RunProbeRound(t)
	resp := member.Status(t.Context())
	require.NoError(t, resp.Err, "Status() after the next probe")
	assert.False(t, resp.Conn.OpenedAt().Before(restartedAt), "the connection predates the restart: %+v", resp)
	assert.True(t, tracker.View().HasConn(1, resp.Conn), "the view lacks the new connection: %+v", resp)
	if conn.Alive() || tracker.View().HasConn(1, conn) {
		t.Error("the old connection is still alive")
	}
}

// An intermediary that terminates HTTP/2 keeps the connection open while the member
// restarts. After a decrease, the whole cluster may have been restored.
func TestConn_EndsWhenIDChangesOrCounterDecreases(t *testing.T) {
	for name, tt := range map[string]struct {
		change                   func(*etcdtest.Member)
		wantEnded, wantPeerEnded bool
	}{
		"unchanged":           {func(*etcdtest.Member) {}, false, false},
		"higher revision":     {func(m *etcdtest.Member) { m.Revision++ }, false, false},
		"error":               {func(m *etcdtest.Member) { m.StatusErr = rpctypes.ErrGRPCTimeout }, false, false},
		"other member":        {func(m *etcdtest.Member) { m.ID++ }, true, false},
		"other cluster":       {func(m *etcdtest.Member) { m.ClusterID++ }, true, false},
		"lower revision":      {func(m *etcdtest.Member) { m.Revision-- }, true, true},
		"lower raft index":    {func(m *etcdtest.Member) { m.RaftIndex-- }, true, true},
		"lower applied index": {func(m *etcdtest.Member) { m.AppliedIndex-- }, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			c := etcdtest.Start(t, 2, 100)
			c.Members[1].Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 200, 190 })
			view := newSteppedTracker(t, c).View()
			conn, peerConn := view.Member(2).Conn(), view.Member(1).Conn()

			c.Members[1].Update(tt.change)
			resp := view.Member(2).Status(t.Context())
			assert.Equal(t, tt.wantEnded, errors.Is(resp.Err, cluster.ErrConnEnded), "ErrConnEnded in %+v", resp)
			if resp.Err != nil {
				assert.Nil(t, resp.Body, "Status() failed with %v", resp.Err)
			}
			if conn.Alive() == tt.wantEnded || peerConn.Alive() == tt.wantPeerEnded {
				t.Errorf("the connection is alive: %t, and the peer's: %t; want %t and %t",
					conn.Alive(), peerConn.Alive(), !tt.wantEnded, !tt.wantPeerEnded)
			}
		})
	}
}

func TestConn_SurvivesReorderedResponses(t *testing.T) {
	c := etcdtest.Start(t, 1, 100)
	fake, member := c.Members[0], newSteppedTracker(t, c).View().Member(1)
	responseBuilt, sendResponse := make(chan struct{}), make(chan struct{})
	delayed := make(chan cluster.Response[*pb.LeaseLeasesResponse])
	fake.Update(func(m *etcdtest.Member) {
		m.MutateResponse = func(resp any) {
			if _, ok := resp.(*pb.LeaseLeasesResponse); ok {
				close(responseBuilt)
				<-sendResponse
			}
		}
	})
	go func() { delayed <- member.LeaseLeases(t.Context()) }()
	<-responseBuilt
	fake.Update(func(m *etcdtest.Member) { m.Revision++ })
	newer := member.Status(t.Context())
	close(sendResponse)

	older := <-delayed
	if older.Err != nil || older.Body.Header.Revision >= newer.Body.GetHeader().GetRevision() {
		t.Errorf("delayed response = %+v, want a lower revision than in %+v", older, newer)
	}
}
