package outputtest

import (
	"context"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

var memberIDs = []string{"1001", "1002", "1003"}

// A snapshotConn adds the Snapshot method to a simulated member. It rebuilds the
// history from reads, so no key may have been deleted or compacted.
type snapshotConn struct{ *simtest.Conn }

func (c snapshotConn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	contents := etcdtest.Database{MemberIDs: memberIDs}
	for revision := int64(1); ; revision++ {
		resp, err := pb.NewKVClient(c).Range(ctx,
			&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision, Serializable: true})
		if err != nil {
			return nil, err
		}
		for _, kv := range resp.Kvs {
			if kv.ModRevision == revision {
				contents.Records = append(contents.Records, kv)
			}
		}
		if revision == resp.Header.Revision {
			blob, err := etcdtest.EncodeSnapshot(contents)
			return &snapshotStream{blob: blob}, err
		}
	}
}

// A snapshotStream sends a snapshot in one message.
type snapshotStream struct {
	grpc.ClientStream
	blob []byte
}

func (*snapshotStream) SendMsg(any) error { return nil }
func (*snapshotStream) CloseSend() error  { return nil }

func (s *snapshotStream) RecvMsg(message any) error {
	if s.blob == nil {
		return io.EOF
	}
	message.(*pb.SnapshotResponse).Blob, s.blob = s.blob, nil
	return nil
}
