package proxy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const unaryMethod = "/grpc.testing.TestService/UnaryCall"

// A testService is a gRPC service that simulates an etcd member. Each
// request specifies the response that it should receive.
type testService struct {
	pb.UnimplementedTestServiceServer
	// If callStarted is non-nil, each unary call sends on it and then blocks
	// until it can receive from proceed.
	callStarted chan struct{}
	proceed     chan struct{}
}

func (s *testService) UnaryCall(ctx context.Context, r *pb.SimpleRequest) (*pb.SimpleResponse, error) {
	if s.callStarted != nil {
		s.callStarted <- struct{}{}
		select {
		case <-s.proceed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if e := r.GetResponseStatus(); e != nil {
		return nil, status.Error(codes.Code(e.GetCode()), e.GetMessage())
	}
	body := append(make([]byte, r.GetResponseSize()), r.GetPayload().GetBody()...)
	return &pb.SimpleResponse{Payload: &pb.Payload{Body: body}}, nil
}

// FullDuplexCall responds to each request message on an open stream, like
// Watch.
func (s *testService) FullDuplexCall(stream grpc.BidiStreamingServer[pb.StreamingOutputCallRequest,
	pb.StreamingOutputCallResponse]) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.StreamingOutputCallResponse{Payload: r.GetPayload()}); err != nil {
			return err
		}
	}
}

func startGRPCMember(t testing.TB, s *testService, options ...grpc.ServerOption) endpoint.Endpoint {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	srv := grpc.NewServer(options...)
	pb.RegisterTestServiceServer(srv, s)
	serveErr := make(chan error, 1)
	go func() { serveErr <- srv.Serve(l) }()
	t.Cleanup(func() {
		srv.Stop()
		if err := <-serveErr; err != nil {
			t.Error(err)
		}
	})
	return endpoint.Endpoint{Scheme: "http", Address: l.Addr().String()}
}

func newGRPCClient(t testing.TB, address string) pb.TestServiceClient {
	t.Helper()
	return pb.NewTestServiceClient(newGRPCConn(t, address))
}

func newGRPCConn(t testing.TB, address string) *grpc.ClientConn {
	t.Helper()
	cc, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = cc.Close() })
	return cc
}

// An inspectFunc is a [Config.Inspect].
type inspectFunc = func(inspect.Conn) (inspect.Handler, Gate)

// A startFunc is a handler that cares only for the start of calls.
type startFunc inspect.StartFunc

func (f startFunc) StartCall(call inspect.Call) inspect.Inspector { return f(call) }
func (startFunc) OnRequest(inspect.Request)                       {}
func (startFunc) EndUndecodedCall(uint32, int)                    {}
func (startFunc) OnUndecodable()                                  {}
func (startFunc) Close()                                          {}

// callHooks is an inspector that ignores the messages. Its hooks are optional.
type callHooks struct{ onStart, onResponse, onEnd func() }

var inspectAll = callHooks{}.inspect

func inspectNone(inspect.Conn) (inspect.Handler, Gate) {
	return startFunc(func(inspect.Call) inspect.Inspector { return nil }), nil
}

func (h callHooks) inspect(inspect.Conn) (inspect.Handler, Gate) {
	return startFunc(func(inspect.Call) inspect.Inspector {
		if h.onStart != nil {
			h.onStart()
		}
		return &h
	}), nil
}

func (callHooks) RequestData([]byte, int, bool) {}

func (h callHooks) ResponseData(_ []byte, _ int, isLast bool) {
	if isLast && h.onResponse != nil {
		h.onResponse()
	}
}

func (h callHooks) End(int, bool) {
	if h.onEnd != nil {
		h.onEnd()
	}
}

// runCallsOnNewConns opens several gRPC connections to address and makes
// concurrent unary calls on each. It fails the test if any response is wrong.
func runCallsOnNewConns(t *testing.T, address string, connections, callers, calls int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for i := range connections {
		client := newGRPCClient(t, address)
		for j := range callers {
			wg.Go(func() {
				rng := rand.New(rand.NewPCG(uint64(i), uint64(j)))
				for k := range calls {
					if err := runRandomCall(ctx, client, fmt.Sprintf("%d/%d/%d", i, j, k), rng); err != nil {
						t.Errorf("call %d/%d/%d: %v", i, j, k, err)
						return
					}
				}
			})
		}
	}
	wg.Wait()
}

// runRandomCall makes a unary call that randomly requests a small response, a
// large response or an error, and verifies the result.
func runRandomCall(ctx context.Context, client pb.TestServiceClient, id string, rng *rand.Rand) error {
	r := &pb.SimpleRequest{Payload: &pb.Payload{Body: []byte(id)}}
	switch rng.IntN(20) {
	case 0:
		r.ResponseStatus = &pb.EchoStatus{Code: int32(codes.OutOfRange), Message: "refused " + id}
	case 1:
		r.ResponseSize = int32(rng.IntN(64 << 10))
	default:
		r.ResponseSize = int32(rng.IntN(1 << 10))
	}
	got, err := client.UnaryCall(ctx, r)
	if r.ResponseStatus != nil {
		if s := status.Convert(err); s.Code() != codes.OutOfRange || s.Message() != "refused "+id {
			return fmt.Errorf("got error %w, want the requested OutOfRange status", err)
		}
		return nil
	}
	if err != nil {
		return err
	}
	if want := append(make([]byte, r.ResponseSize), id...); !bytes.Equal(got.GetPayload().GetBody(), want) {
		return fmt.Errorf("the response of %d bytes does not belong to request %q", len(got.GetPayload().GetBody()), id)
	}
	return nil
}
