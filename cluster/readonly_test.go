package cluster_test

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// The test calls every method of etcd's API, both as a unary call and as a
// stream, and checks which of them arrive at the server.
func TestConn_RefusesAllMethodsExceptReads(t *testing.T) {
	var (
		mu       sync.Mutex
		received []string
	)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		mu.Lock()
		defer mu.Unlock()
		received = append(received, method)
		return nil
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()

	ep, err := endpoint.Parse(endpoint.Server, "http://"+listener.Addr().String())
	require.NoError(t, err)
	conn := cluster.NewConnForTest(t, ep)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	services := pb.File_rpc_proto.Services()
	for i := range services.Len() {
		service := services.Get(i)
		for j := range service.Methods().Len() {
			method := "/" + string(service.FullName()) + "/" + string(service.Methods().Get(j).Name())
			// The server sends no response, so even the reads return an error.
			_ = conn.Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{})
			if stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method); err == nil {
				_ = stream.RecvMsg(&emptypb.Empty{})
			}
		}
	}

	mu.Lock()
	defer mu.Unlock()
	slices.Sort(received)
	want := []string{
		pb.Auth_Authenticate_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		pb.KV_Range_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Watch_Watch_FullMethodName,
	}
	if diff := cmp.Diff(want, slices.Compact(received)); diff != "" {
		t.Errorf("methods that reached the server (-want +got):\n%s", diff)
	}
}

func TestConn_RefusesAllTransactionsExceptReadBatchesAndPreflights(t *testing.T) {
	fake := etcdtest.Start(t, 1, 7).Members[0]
	conn := cluster.NewConnForTest(t, fake.Endpoint())
	kv := pb.NewKVClient(conn)

	key := []byte("a")
	rangeOp := func(req *pb.RangeRequest) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}}
	}
	valid := []*pb.RequestOp{rangeOp(&pb.RangeRequest{Key: key, Revision: 7, Serializable: true})}
	count := rangeOp(&pb.RangeRequest{Key: key, Revision: 7, CountOnly: true})
	refused := map[string]*pb.TxnRequest{
		"only a compare": {Compare: []*pb.Compare{{Key: key}}},
		"no operations":  {},
		"compare":        {Success: valid, Compare: []*pb.Compare{{Key: key}}},
		"failure branch": {Success: valid, Failure: valid},
	}
	for name, op := range map[string]*pb.RequestOp{
		"put":               {Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key}}},
		"delete":            {Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{}}},
		"nested":            {Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: valid}}},
		"empty operation":   {},
		"linearizable":      rangeOp(&pb.RangeRequest{Key: key, Revision: 7}),
		"no revision":       rangeOp(&pb.RangeRequest{Key: key, Serializable: true}),
		"negative revision": rangeOp(&pb.RangeRequest{Key: key, Revision: -1, Serializable: true}),
		"no key":            rangeOp(&pb.RangeRequest{Revision: 7, Serializable: true}),
		"range of keys":     rangeOp(&pb.RangeRequest{Key: key, RangeEnd: key, Revision: 7, Serializable: true}),
	} {
		refused[name] = &pb.TxnRequest{Success: []*pb.RequestOp{valid[0], op}}
		refused["preflight with "+name] = &pb.TxnRequest{Success: []*pb.RequestOp{count, op}}
		refused["failure branch of preflight with "+name] = &pb.TxnRequest{
			Success: []*pb.RequestOp{count}, Failure: []*pb.RequestOp{op},
		}
	}
	for name, req := range refused {
		if _, err := kv.Txn(t.Context(), req); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("%s: error = %v, want code FailedPrecondition", name, err)
		}
	}

	if _, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: valid}); err != nil {
		t.Errorf("a batch of reads failed: %v", err)
	}
	preflight := &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}, Failure: []*pb.RequestOp{count}}
	if _, err := kv.Txn(t.Context(), preflight); err != nil {
		t.Errorf("a preflight failed: %v", err)
	}
	if n := numCalls(fake, pb.KV_Txn_FullMethodName); n != 2 {
		t.Errorf("the member received %d transactions, want only the batch of reads and the preflight", n)
	}
}
