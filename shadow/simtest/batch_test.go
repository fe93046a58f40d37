package simtest

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestServeBatch_FailsAsAWhole(t *testing.T) {
	key := []byte("b")
	tests := map[string]struct {
		// prepare may modify the member, or the second of the batch's two reads.
		prepare    func(m *Member, read *pb.RangeRequest)
		wantCode   codes.Code
		wantUnsafe bool
	}{
		"valid": {prepare: func(*Member, *pb.RangeRequest) {}},
		"future revision": {
			func(_ *Member, r *pb.RangeRequest) { r.Revision = 9 }, codes.OutOfRange, false,
		},
		"compacted revision": {
			func(_ *Member, r *pb.RangeRequest) { r.Revision = 1 }, codes.OutOfRange, false,
		},
		"too many reads": {
			func(m *Member, _ *pb.RangeRequest) { m.cluster.MaxTxnOps = 1 }, codes.InvalidArgument, false,
		},
		"forbidden key": {
			func(m *Member, _ *pb.RangeRequest) { m.ForbidReads(key) }, codes.PermissionDenied, false,
		},
		"crash": {
			func(m *Member, _ *pb.RangeRequest) { m.CrashOnRead(key) }, codes.Unavailable, false,
		},
		"oversized response": {
			func(m *Member, _ *pb.RangeRequest) { m.cluster.MaxResponseBytes = 10 }, codes.ResourceExhausted, false,
		},
		"injected error": {
			func(m *Member, _ *pb.RangeRequest) { m.FailReads(rpctypes.ErrGRPCCorrupt) }, codes.DataLoss, false,
		},
		"affected version": {
			func(m *Member, _ *pb.RangeRequest) { m.cluster.Version = "3.5.6" }, codes.Internal, true,
		},
		"pre-release": {
			func(m *Member, _ *pb.RangeRequest) { m.cluster.Version = etcd36Alpha }, codes.Internal, true,
		},
		"linearizable read": {
			func(_ *Member, r *pb.RangeRequest) { r.Serializable = false }, codes.Internal, true,
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := New(1, 1)
				var isUnsafe bool
				c.OnUnsafeTxn = func(error) { isUnsafe = true }
				m := c.Members()[0]
				client := pb.NewKVClient(c.ConnectClient(m.URL))
				_, err := client.Put(t.Context(), &pb.PutRequest{Key: key})
				require.NoError(t, err)
				_, err = client.Compact(t.Context(), &pb.CompactionRequest{Revision: 2})
				require.NoError(t, err)

				req := &pb.TxnRequest{}
				for _, name := range [][]byte{[]byte("a"), key} {
					req.Success = append(req.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
						RequestRange: &pb.RangeRequest{Key: name, Revision: 2, Serializable: true},
					}})
				}
				tt.prepare(m, req.Success[1].GetRequestRange())
				conn := c.Connect(m.URL, func() {})
				_, err = pb.NewKVClient(conn).Txn(t.Context(), req)
				if status.Code(err) != tt.wantCode || isUnsafe != tt.wantUnsafe {
					t.Errorf("error = %v, reported as unsafe = %t; want code %v, %t",
						err, isUnsafe, tt.wantCode, tt.wantUnsafe)
				}
			})
		})
	}
}
