package cluster

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// A readOnlyConn refuses to send any request that could change etcd. Every
// connection that this package creates is wrapped in one, which enforces the
// read-only access guarantee in docs/design/guarantees.md.
type readOnlyConn struct{ conn Conn }

func (c readOnlyConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if err := checkReadOnly(method); err != nil {
		return err
	}
	return c.conn.Invoke(ctx, method, args, reply, opts...)
}

func (c readOnlyConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := checkReadOnly(method); err != nil {
		return nil, err
	}
	return c.conn.NewStream(ctx, desc, method, opts...)
}

func (c readOnlyConn) Close() error { return c.conn.Close() }

// checkReadOnly returns an error unless method is one of the reads that
// Parallax uses. Txn and Alarm are not among them, because they can either read
// or write, depending on the request. Authenticate appends an entry to the raft
// log, but changes no data.
func checkReadOnly(method string) error {
	switch method {
	case grpc_health_v1.Health_Check_FullMethodName,
		pb.Auth_Authenticate_FullMethodName,
		pb.KV_Range_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Maintenance_HashKV_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName:
		return nil
	}
	return status.Errorf(codes.FailedPrecondition, "refusing to call %s on a read-only connection", method)
}
