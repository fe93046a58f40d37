package server

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

// serveRepeatedEvent sends the same event twice to each watch.
func serveRepeatedEvent(stream pb.Watch_WatchServer) error {
	request, err := stream.Recv()
	if err != nil {
		return err
	}
	header := &pb.ResponseHeader{ClusterId: 100, MemberId: 1, Revision: 5}
	events := []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: request.GetCreateRequest().GetKey(), ModRevision: 5}}}
	for _, response := range []*pb.WatchResponse{
		{Header: header, Created: true}, {Header: header, Events: events}, {Header: header, Events: events},
	} {
		if err := stream.Send(response); err != nil {
			return err
		}
	}
	<-stream.Context().Done()
	return nil
}

func TestServer_ReportsViolationWithoutIncident(t *testing.T) {
	member := etcdtest.Start(t, 1, 5).Members[0]
	member.Update(func(m *etcdtest.Member) { m.WatchFunc = serveRepeatedEvent })
	divergenceLog, clientAddr, adminAddr := startServer(t, "--endpoints="+member.URL)

	conn, err := grpc.NewClient(clientAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	stream, err := pb.NewWatchClient(conn).Watch(t.Context(), grpc.WaitForReady(true))
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte("/registry/secrets/default/token-bbbb"), StartRevision: 5}
	err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	require.NoError(t, err)

	waitFor(t, "a line in the divergence log", func() bool { return strings.HasSuffix(divergenceLog.String(), "\n") })
	event := servetest.DecodeEvent(t, []byte(divergenceLog.String()))
	if event.Guarantee != guarantee.WatchOrder || event.Key != "/registry/secrets/default/<redacted>" {
		t.Errorf("want a watch_order violation with a redacted key, got %s", divergenceLog)
	}

	_, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/status")
	status := reporttest.Decode(t, body)
	assert.NotEqual(t, report.StatusDivergent, status.Status, body)
	assert.Nil(t, status.Incident, body)
	assert.True(t, status.HasNotice(report.CodeWatchOutOfOrder), body)
	assert.NotContains(t, body, "token-bbbb")
	if _, body := servetest.HTTPGet(t, "http://"+adminAddr+"/v1/log"); body != divergenceLog.String() {
		t.Errorf("/v1/log returned %s, want the line from stdout", body)
	}
}
