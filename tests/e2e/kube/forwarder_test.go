package kube

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A forwarder relays kube-apiserver's calls to Parallax, and can hold some of them back. Each client connection has
// its own connection to Parallax, because a list excuses only a watch on the same connection.
type forwarder struct {
	url  string
	dial func() (*grpc.ClientConn, error)

	writes      barrier // holds transactions, with which kube-apiserver makes all of its writes
	nodeWatches barrier // holds new Watch streams for Nodes

	mu sync.Mutex
	// watchConn is the connection of the latest watch of Nodes.
	watchConn *grpc.ClientConn
	// nodeLists holds the answered lists of all Nodes with their values, by connection.
	nodeLists map[*grpc.ClientConn][]*pb.RangeRequest
}

// startForwarder returns a forwarder to p's Parallax, which runs until the test ends.
func startForwarder(t *testing.T, p *proxyEnv) *forwarder {
	t.Helper()
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	f := &forwarder{url: "http://" + listener.Addr().String(), nodeLists: map[*grpc.ClientConn][]*pb.RangeRequest{}}
	f.dial = func() (*grpc.ClientConn, error) {
		return grpc.NewClient(strings.TrimPrefix(p.clientURL, "https://"),
			grpc.WithTransportCredentials(credentials.NewTLS(p.Cluster.ClientTLS())))
	}

	server := grpc.NewServer(grpc.UnknownServiceHandler(f.relay), grpc.StatsHandler(f),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return f
}

func (f *forwarder) storageFlags() []string { return []string{"--etcd-servers=" + f.url} }

// listsOnWatchConnection returns the lists of Nodes that have been answered on the connection of their watch.
func (f *forwarder) listsOnWatchConnection() []*pb.RangeRequest {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.nodeLists[f.watchConn])
}

// backendKey is the context key for a client's connection to Parallax.
type backendKey struct{}

func backendOf(ctx context.Context) *grpc.ClientConn {
	return ctx.Value(backendKey{}).(*grpc.ClientConn)
}

// TagConn and the next three methods implement [stats.Handler], which is how gRPC tells a server about connections.
func (f *forwarder) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return context.WithValue(ctx, backendKey{}, testutil.Must(f.dial()))
}

func (*forwarder) HandleConn(ctx context.Context, event stats.ConnStats) {
	if _, hasEnded := event.(*stats.ConnEnd); hasEnded {
		_ = backendOf(ctx).Close()
	}
}

func (*forwarder) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (*forwarder) HandleRPC(context.Context, stats.RPCStats) {}

// relay forwards one call. If Parallax closes its connection, the call fails as Unavailable, as it would without
// the forwarder.
func (f *forwarder) relay(_ any, client grpc.ServerStream) error {
	ctx := client.Context()
	method, _ := grpc.Method(ctx)
	first := new(emptypb.Empty) // keeps any message, as unknown fields
	if err := client.RecvMsg(first); err != nil {
		return err
	}
	if err := f.holdIfAsked(ctx, method, first); err != nil {
		return err
	}

	header, _ := metadata.FromIncomingContext(ctx)
	backend, err := backendOf(ctx).NewStream(metadata.NewOutgoingContext(ctx, header),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	go func() {
		if backend.SendMsg(first) == nil && copyMessages(backend, client) == nil {
			_ = backend.CloseSend()
		}
	}()
	if err := copyMessages(client, backend); err != nil {
		return err
	}

	if list := new(pb.RangeRequest); method == pb.KV_Range_FullMethodName && decodeAs(list, first) {
		f.noteAnswer(backendOf(ctx), list)
	}
	return nil
}

func (f *forwarder) holdIfAsked(ctx context.Context, method string, request *emptypb.Empty) error {
	switch method {
	case pb.KV_Txn_FullMethodName:
		return f.writes.pass(ctx)
	case pb.Watch_Watch_FullMethodName:
		if w := new(pb.WatchRequest); decodeAs(w, request) && string(w.GetCreateRequest().GetKey()) == nodePrefix {
			f.mu.Lock()
			f.watchConn = backendOf(ctx)
			f.mu.Unlock()
			return f.nodeWatches.pass(ctx)
		}
	}
	return nil
}

func (f *forwarder) noteAnswer(conn *grpc.ClientConn, r *pb.RangeRequest) {
	if string(r.GetKey()) == nodePrefix && !r.GetKeysOnly() && !r.GetCountOnly() && r.GetLimit() != 1 {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.nodeLists[conn] = append(f.nodeLists[conn], r)
	}
}

func decodeAs(message proto.Message, raw *emptypb.Empty) bool {
	return proto.Unmarshal(raw.ProtoReflect().GetUnknown(), message) == nil
}

// copyMessages copies messages until from ends or either side fails.
func copyMessages(to interface{ SendMsg(any) error }, from interface{ RecvMsg(any) error }) error {
	for {
		message := new(emptypb.Empty)
		if err := from.RecvMsg(message); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := to.SendMsg(message); err != nil {
			return err
		}
	}
}

// A barrier makes calls wait between hold and release. The zero value lets them pass.
type barrier struct {
	mu       sync.Mutex
	released chan struct{} // nil unless the barrier holds calls
	hasHeld  bool
}

func (b *barrier) hold() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.released = make(chan struct{})
}

func (b *barrier) release() {
	b.mu.Lock()
	defer b.mu.Unlock()
	close(b.released)
	b.released = nil
}

// hasHeldCall reports whether any call has had to wait.
func (b *barrier) hasHeldCall() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.hasHeld
}

func (b *barrier) pass(ctx context.Context) error {
	b.mu.Lock()
	released := b.released
	b.hasHeld = b.hasHeld || released != nil
	b.mu.Unlock()
	if released == nil {
		return nil
	}
	select {
	case <-released:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
