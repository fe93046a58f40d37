package tap

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	unaryMethod        = "/grpc.testing.TestService/UnaryCall"
	serverStreamMethod = "/grpc.testing.TestService/StreamingOutputCall"
	duplexMethod       = "/grpc.testing.TestService/FullDuplexCall"
)

// A callLog collects the calls that have ended on several connections.
type callLog struct {
	mu    sync.Mutex
	calls map[string][]*recordedCall // keyed by the call ID in the request payload, or "" without one
}

type loggedCall struct {
	*recordedCall
	log *callLog
}

func (c loggedCall) End(code int, wasInterrupted bool) {
	c.recordedCall.End(code, wasInterrupted)
	var r pb.SimpleRequest // the streaming request has its payload in the same field
	if requests := c.messages[ClientToServer]; len(requests) > 0 {
		_ = proto.Unmarshal([]byte(requests[0]), &r)
	}
	id := string(r.GetPayload().GetBody())
	c.log.mu.Lock()
	defer c.log.mu.Unlock()
	c.log.calls[id] = append(c.log.calls[id], c.recordedCall)
}

// waitForCalls waits until a call with the given ID has ended.
func (log *callLog) waitForCalls(t *testing.T, id string) (calls []*recordedCall) {
	waitFor(t, "end of call "+id, func() bool {
		log.mu.Lock()
		defer log.mu.Unlock()
		calls = log.calls[id]
		return len(calls) > 0
	})
	return calls
}

// waitFor polls done until it returns true, and fails the test after 30
// seconds.
func waitFor(t *testing.T, event string, done func() bool) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !done(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("no %s within 30s", event)
		}
	}
}

// startObservedRelay starts a relay whose taps all report to the returned log.
func startObservedRelay(t *testing.T) (*callLog, *relay) {
	log := &callLog{calls: map[string][]*recordedCall{}}
	return log, startRelay(t, Config{Inspect: func(call inspect.Call) inspect.Inspector {
		return loggedCall{&recordedCall{inspector: new(recordingInspector), method: call.Method}, log}
	}})
}

// With grpc-go clients and a grpc-go server making thousands of concurrent
// calls of every kind, each call is delivered exactly once and with the right
// contents.
func TestTap_DecodesConcurrentGRPCCalls(t *testing.T) {
	log, r := startObservedRelay(t)
	var callers errgroup.Group
	for conn := range 4 {
		client := dialRelay(t, r)
		for caller := range 16 {
			callers.Go(func() error {
				for i := range 40 {
					if err := makeCall(t.Context(), client, fmt.Sprintf("%d/%d/%d", conn, caller, i), i); err != nil {
						return fmt.Errorf("call %d/%d/%d: %w", conn, caller, i, err)
					}
				}
				return nil
			})
		}
	}
	require.NoError(t, callers.Wait())

	for conn := range 4 {
		for caller := range 16 {
			for i := range 40 {
				id := fmt.Sprintf("%d/%d/%d", conn, caller, i)
				if i%numCallKinds != gzipKind {
					checkCall(t, log.waitForCalls(t, id), id, i)
				}
			}
		}
	}

	const numCompressed = 4 * 16 * 40 / numCallKinds
	if n := len(log.waitForCalls(t, "")); n != numCompressed {
		t.Errorf("%d calls have no request, want the %d compressed ones", n, numCompressed)
	}
	r.checkAndClose(t)
}

// The kinds of gRPC call that makeCall can make.
const (
	unaryKind = iota
	gzipKind
	largeResponseKind
	errorKind
	canceledKind
	serverStreamKind
	secondServerStreamKind // the same as serverStreamKind, to make it twice as frequent
	duplexKind
	numCallKinds
)

// makeCall makes a gRPC call of kind i%numCallKinds. checkCall verifies what
// the tap delivers for it.
func makeCall(ctx context.Context, c testClient, id string, i int) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	body := &pb.Payload{Body: []byte(id)}
	switch i % numCallKinds {
	case unaryKind:
		_, err := c.UnaryCall(ctx, &pb.SimpleRequest{Payload: body, ResponseSize: 100})
		return err
	case gzipKind:
		_, err := c.UnaryCall(ctx, &pb.SimpleRequest{Payload: body, ResponseSize: 5000}, grpc.UseCompressor(gzip.Name))
		return err
	case largeResponseKind:
		_, err := c.UnaryCall(ctx, &pb.SimpleRequest{Payload: body, ResponseSize: 300000})
		return err
	case errorKind:
		_, err := c.UnaryCall(ctx, &pb.SimpleRequest{Payload: body,
			ResponseStatus: &pb.EchoStatus{Code: 11, Message: "100% refüsed"}})
		if status.Code(err) != codes.OutOfRange {
			return fmt.Errorf("got error %w, want OutOfRange", err)
		}
	case canceledKind: // canceled while the server is blocked
		arrived := make(chan struct{})
		c.hangingCalls.Store(id, arrived)
		ctx, stop := context.WithCancel(ctx)
		defer stop()
		go func() { // exits when makeCall returns
			select {
			case <-arrived:
				stop()
			case <-ctx.Done():
			}
		}()
		hang := &pb.EchoStatus{Code: int32(codes.DeadlineExceeded)}
		_, err := c.UnaryCall(ctx, &pb.SimpleRequest{Payload: body, ResponseStatus: hang})
		if status.Code(err) != codes.Canceled {
			return fmt.Errorf("got error %w, want Canceled", err)
		}
	case serverStreamKind, secondServerStreamKind:
		s, err := c.StreamingOutputCall(ctx, streamRequest(id))
		if err != nil {
			return err
		}
		return recvAll(s.Recv)
	case duplexKind: // sends the same request message twice
		s, err := c.FullDuplexCall(ctx)
		if err != nil {
			return err
		}
		for range 2 {
			if err := s.Send(streamRequest(id)); err != nil {
				return err
			}
		}
		if err := s.CloseSend(); err != nil {
			return err
		}
		return recvAll(s.Recv)
	}
	return nil
}

func streamRequest(id string) *pb.StreamingOutputCallRequest {
	r := &pb.StreamingOutputCallRequest{Payload: &pb.Payload{Body: []byte(id)}}
	for _, n := range []int32{0, 10, 20000, 1} {
		r.ResponseParameters = append(r.ResponseParameters, &pb.ResponseParameters{Size: n})
	}
	return r
}

// recvAll calls recv until the stream ends, and returns nil if it ended
// normally.
func recvAll[T any](recv func() (T, error)) error {
	for {
		_, err := recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// checkCall verifies that calls match the gRPC call that makeCall made with the
// same id and i.
func checkCall(t *testing.T, calls []*recordedCall, id string, i int) {
	t.Helper()
	var responses []string
	method, code := unaryMethod, codes.OK
	response := func(size int32) string {
		b, err := proto.Marshal(&pb.SimpleResponse{Payload: newPayload(id, size)})
		require.NoError(t, err)
		return string(b)
	}
	switch i % numCallKinds {
	case unaryKind:
		responses = []string{response(100)}
	case largeResponseKind:
		responses = []string{response(300000)}
	case errorKind:
		code = codes.OutOfRange
	case canceledKind:
		code = codes.Canceled
	case serverStreamKind, secondServerStreamKind, duplexKind:
		// The unary and streaming response types both have their payload in field
		// 1.
		method = serverStreamMethod
		responses = []string{response(0), response(10), response(20000), response(1)}
	}
	if i%numCallKinds == duplexKind {
		method, responses = duplexMethod, slices.Repeat(responses, 2)
	}
	require.Len(t, calls, 1, "call %s must end once", id)
	c := calls[0]
	got := c.messages[ServerToClient]
	require.Equal(t, method, c.method, "call %s", id)
	require.Equal(t, int(code), c.code, "call %s", id)
	require.True(t, slices.Equal(got, responses), "call %s: got %.50q, want %.50q", id, got, responses)
}

// When clients cancel calls at arbitrary times, no response is paired with the
// wrong request and no stream is leaked.
func TestTap_HandlesCanceledGRPCCalls(t *testing.T) {
	log, r := startObservedRelay(t)
	client := dialRelay(t, r)
	var callers errgroup.Group
	for caller := range 16 {
		callers.Go(func() error {
			for i := range 60 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i*37%3000)*time.Microsecond)
				_ = makeCall(ctx, client, fmt.Sprintf("%d/%d", caller, i), i)
				cancel()
			}
			return nil
		})
	}
	require.NoError(t, callers.Wait())

	// Complete one more call, so that the server's last frames for the canceled
	// calls have arrived.
	require.NoError(t, makeCall(t.Context(), client, "last", 0))
	checkCall(t, log.waitForCalls(t, "last"), "last", 0)
	waitFor(t, "end of every stream", func() bool {
		tap := r.taps[0]
		tap.mu.Lock()
		defer tap.mu.Unlock()
		return len(tap.streams) == 0
	})

	for id, calls := range log.calls {
		for _, c := range calls {
			for _, b := range c.messages[ServerToClient] {
				if len(b) > 2 && !strings.Contains(b, id) {
					t.Fatalf("response %.80q was paired with request %s", b, id)
				}
			}
		}
	}
	r.checkAndClose(t)
}
