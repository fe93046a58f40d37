package contract

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestUnknownGRPCFeatures_PassThrough checks that Parallax relays gRPC features
// that etcd does not use yet: status details, unknown status codes,
// compression, arbitrary metadata and unknown methods. The member is replaced
// by a gRPC echo server.
func TestUnknownGRPCFeatures_PassThrough(t *testing.T) {
	parallelUnlessShort(t)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer(grpc.UnknownServiceHandler(echoHandler), grpc.MaxRecvMsgSize(1<<30))
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	t.Cleanup(func() {
		server.Stop()
		if err := <-served; err != nil {
			t.Error(err)
		}
	})

	url := "http://" + listener.Addr().String()
	proc := parallax.StartT(t, parallax.Options{Endpoints: []string{url}, Race: true, SkipReadyWait: true})
	harness.Eventually(t, "Parallax to listen", func() bool {
		conn, err := net.Dial("tcp", strings.TrimPrefix(proc.ClientURL, "http://"))
		if err == nil {
			conn.Close()
		}
		return err == nil
	})

	direct, proxied := new(transcript), new(transcript)
	recordEchoCalls(t, &route{url: url}, direct)
	recordEchoCalls(t, &route{url: proc.ClientURL}, proxied)
	direct.assertMatches(t, proxied)
	for _, want := range []string{"traceparent", "00-0af7651916cd43dd8448eb211c80319c", "hasleader",
		"client-api-version", "authorization", "token", "reason:\"FUTURE\"", "Code(99)", "gzip"} {
		if !strings.Contains(strings.Join(proxied.lines, "\n"), want) {
			t.Errorf("%q is missing", want)
		}
	}
}

// echoHandler returns the request's method and metadata in a response header
// and echoes each message. It then sends trailers, and the status code that the
// answer-with metadata specifies.
func echoHandler(_ any, stream grpc.ServerStream) error {
	md, _ := metadata.FromIncomingContext(stream.Context())
	var names []string
	for name, values := range md {
		if name != ":authority" { // differs between routes
			names = append(names, fmt.Sprintf("%s=%q", name, values))
		}
	}
	slices.Sort(names)
	method, _ := grpc.MethodFromServerStream(stream)
	if err := stream.SendHeader(metadata.Pairs("heard", method+" "+strings.Join(names, " "), "bytes-bin",
		"\x00\xff")); err != nil {
		return err
	}

	for {
		message := new(pb.PutRequest)
		if err := stream.RecvMsg(message); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return err
		}
		if err := stream.SendMsg(message); err != nil {
			return err
		}
	}

	stream.SetTrailer(metadata.Pairs("x-trailer", "first", "x-trailer", "second", "trailer-bin", "\x00\xff"))
	var code codes.Code
	if requested := md.Get("answer-with"); len(requested) > 0 {
		if _, err := fmt.Sscan(requested[0], (*uint32)(&code)); err != nil {
			return err
		}
	}
	if code == codes.OK {
		return nil
	}
	detailed, err := status.New(code, "with details\n\t\u20ac %").WithDetails(&errdetails.ErrorInfo{Reason: "FUTURE",
		Domain: "etcd.test"})
	if err != nil {
		return err
	}
	return detailed.Err()
}

// recordEchoCalls makes a series of calls to the echo server and records the
// results.
func recordEchoCalls(t *testing.T, r *route, tr *transcript) {
	t.Helper()
	conn := r.newGRPCConn(t)
	ctx := metadata.AppendToOutgoingContext(testContext(t), "token", "t0ken.1", "authorization", "Bearer t0ken",
		"hasleader", "true", "client-api-version", "9.9",
		"traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tracestate", "a=1,b=2",
		"x-bytes-bin", "\x00\x01\xff", "empty", "")
	for code := range 20 {
		tr.recordEchoCall(metadata.AppendToOutgoingContext(ctx, "answer-with", fmt.Sprint(code)), t, conn,
			"/etcdserverpb.Future/Call", 3)
	}
	tr.recordEchoCall(metadata.AppendToOutgoingContext(ctx, "answer-with", "99"), t, conn, "/etcdserverpb.KV/Range", 1)
	tr.recordEchoCall(ctx, t, conn, "/etcdserverpb.KV/Put", 2, grpc.UseCompressor(gzip.Name))
	tr.recordEchoCall(ctx, t, conn, "/etcdserverpb.Watch/Watch", 0)
}

// recordEchoCall sends the given number of messages on one stream, each after
// the previous one has been echoed, and records the status, headers and
// trailers.
func (tr *transcript) recordEchoCall(
	ctx context.Context, t *testing.T, conn *grpc.ClientConn, method string, messages int, opts ...grpc.CallOption,
) {
	t.Helper()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method, opts...)
	require.NoError(t, err)
	for i := range messages {
		value := bytes.Repeat([]byte{byte(i)}, 100_000*i)
		require.NoError(t, stream.SendMsg(&pb.PutRequest{Value: value}))
		echoed := new(pb.PutRequest)
		if err := stream.RecvMsg(echoed); err != nil || !bytes.Equal(echoed.Value, value) {
			t.Fatalf("message %d: %d bytes, %v", i, len(echoed.Value), err)
		}
	}

	require.NoError(t, stream.CloseSend())
	endErr := stream.RecvMsg(new(pb.PutRequest))
	header, err := stream.Header()
	require.NoError(t, err)
	got := status.Convert(endErr) // endErr is io.EOF on success
	tr.record("%v %q details %v", got.Code(), got.Message(), got.Details())
	tr.record("header %q trailer %q", plainMetadata(header), plainMetadata(stream.Trailer()))
}
