package cluster

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A closingTransport ends during a request, and fails it as a closed gRPC client does.
type closingTransport struct {
	Transport
	end func()
}

func (t closingTransport) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	t.end()
	return status.Error(codes.Canceled, "the client connection is closing")
}

func TestResponse_ConnLostIfProbeClosesBrokenConnFirst(t *testing.T) {
	for _, isBroken := range []bool{true, false} {
		conn := &Conn{}
		conn.transport = closingTransport{end: func() { conn.lose(isBroken) }}
		resp := invokeOn(t.Context(), &Member{tracker: NewTracker(Config{})}, conn,
			pb.KV_Range_FullMethodName, &pb.RangeRequest{}, &pb.RangeResponse{})
		if resp.ConnLost != isBroken {
			t.Errorf("ConnLost = %t, want %t", resp.ConnLost, isBroken)
		}
	}
}
