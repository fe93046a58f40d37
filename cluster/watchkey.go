package cluster

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// EventsFrom opens a watch on all keys that starts at revision, returns the
// first response that has events or cancels the watch, and closes the watch. It
// is the only way to learn which key a revision changed without scanning all
// keys. The revision should be recent, because the member loads all later
// events as well.
func (m *Member) EventsFrom(ctx context.Context, revision int64) Response[*pb.WatchResponse] {
	return invoke(ctx, m, m.watchUntilFirstEvents,
		&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: revision})
}

// watchUntilFirstEvents creates the watch that req describes, returns the first
// response that has events or cancels the watch, and closes the stream. It has
// the signature of a unary gRPC call so that it can be passed to invoke.
func (m *Member) watchUntilFirstEvents(
	ctx context.Context, req *pb.WatchCreateRequest, opts ...grpc.CallOption,
) (*pb.WatchResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(m.conn.client).Watch(ctx, append(opts, reuseAuthTokenOption{})...)
	if err != nil {
		return nil, err
	}
	// If the stream has failed, Recv returns the cause.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: req}})
	for {
		resp, err := stream.Recv()
		if err != nil || resp.GetCanceled() || len(resp.GetEvents()) > 0 {
			return resp, err
		}
	}
}
