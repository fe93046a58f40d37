package cluster_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// serveWatch makes the member answer a watch of all keys with the given responses.
func serveWatch(t *testing.T, fake *etcdtest.Member, responses ...*pb.WatchResponse) {
	fake.Update(func(m *etcdtest.Member) {
		m.WatchFunc = func(stream pb.Watch_WatchServer) error {
			req, err := stream.Recv()
			assert.Equal(t, []byte{0}, req.GetCreateRequest().GetKey())
			assert.Equal(t, []byte{0}, req.GetCreateRequest().GetRangeEnd())
			assert.NotEmpty(t, metadata.ValueFromIncomingContext(stream.Context(), rpctypes.MetadataRequireLeaderKey))
			for _, resp := range responses {
				err = errors.Join(err, stream.Send(resp))
			}
			return err
		}
	})
}

func TestWatch_FailsUnlessMemberConfirmsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: &cluster.Credentials{}})
		runRounds(t, tracker, 1)
		member := tracker.View().Member(1)
		header := &pb.ResponseHeader{ClusterId: c.ID, MemberId: 1}
		canceled := func(reason error) *pb.WatchResponse {
			return &pb.WatchResponse{Header: header, Created: true, Canceled: true, CancelReason: reason.Error()}
		}
		for _, tt := range []struct {
			resp *pb.WatchResponse
			want string
		}{
			{&pb.WatchResponse{Header: header}, "did not confirm"},
			{&pb.WatchResponse{Header: header, Created: true, CompactRevision: 5}, "compaction"},
			{&pb.WatchResponse{Header: &pb.ResponseHeader{ClusterId: c.ID, MemberId: 2}, Created: true}, "has ended"},
			{canceled(rpctypes.ErrGRPCPermissionDenied), cluster.ErrWatchDenied.Error()},
			{canceled(rpctypes.ErrUserEmpty), cluster.ErrWatchDenied.Error()},
			{canceled(rpctypes.ErrNoLeader), "no leader"},
		} {
			serveWatch(t, c.Members[0], tt.resp)
			_, err := member.Watch(t.Context())
			require.ErrorContains(t, err, tt.want)
		}

		// After a failed login, a denial says nothing about the user's permissions.
		time.Sleep(time.Second)
		c.Members[0].Update(func(m *etcdtest.Member) {
			m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: rpctypes.ErrGRPCAuthFailed}
		})
		serveWatch(t, c.Members[0], canceled(rpctypes.ErrUserEmpty))
		_, err := member.Watch(t.Context())
		require.ErrorContains(t, err, "authentication failed")
	})
}

func TestWatch_RenewsTokenAndEndsWithConn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		enableAuth(c)
		credentials := &cluster.Credentials{User: "parallax", Password: "secret"}
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: credentials})
		runRounds(t, tracker, 2)
		fake, member := c.Members[0], tracker.View().Member(1)
		header := &pb.ResponseHeader{ClusterId: c.ID, MemberId: 1, Revision: 7}
		event := &pb.WatchResponse{Header: header, Events: []*mvccpb.Event{{}}}
		serveWatch(t, fake, &pb.WatchResponse{Header: header, Created: true}, event, event)

		fake.ExpireTokens()
		watch, err := member.Watch(t.Context())
		require.NoError(t, err)
		assert.EqualValues(t, 7, watch.CreatedRevision)
		events, err := watch.Next()
		require.NoError(t, err)
		assert.Len(t, events, 1)

		// The member is restored behind a service mesh, which keeps the stream open.
		fake.Update(func(m *etcdtest.Member) { m.Revision-- })
		member.Status(t.Context())
		_, err = watch.Next()
		require.ErrorIs(t, err, cluster.ErrConnEnded)
		_, err = member.Watch(t.Context())
		require.ErrorContains(t, err, "no connection")
		_, err = member.Snapshot(t.Context())
		require.ErrorContains(t, err, "no connection")
		assert.False(t, tracker.View().HasConn(1, member.Conn()))
	})
}

// A restored member has the old IDs, and the probes' connection to the old process may still look alive.
func TestWatch_FailsUnlessProbedProcessAnswersAfterward(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints()})
		runRounds(t, tracker, 1)
		fake, member := c.Members[0], tracker.View().Member(1)
		serveWatch(t, fake, &pb.WatchResponse{Header: &pb.ResponseHeader{ClusterId: c.ID, MemberId: 1}, Created: true})

		// A service mesh keeps the probes' connection open, so only the lower revision shows the restore.
		fake.Update(func(m *etcdtest.Member) { m.Revision-- })
		_, err := member.Watch(t.Context())
		require.ErrorIs(t, err, cluster.ErrConnEnded)
	})
}
