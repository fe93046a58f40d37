package cluster_test

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config/endpoint"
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
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()

	ep, err := endpoint.Parse(endpoint.Server, "http://"+listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	conn, err := cluster.NewTracker(cluster.Config{}).NewConnForTest(ep, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()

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
		pb.Maintenance_HashKV_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
	}
	if diff := cmp.Diff(want, slices.Compact(received)); diff != "" {
		t.Errorf("methods that reached the server (-want +got):\n%s", diff)
	}
}
