package proxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A shutdownFixture is a proxy that is shutting down while a client has an open
// stream, like a watch, and a unary call that the member is still processing.
type shutdownFixture struct {
	proxy       *Proxy
	member      *testService
	stream      pb.TestService_FullDuplexCallClient
	callErr     chan error // receives the result of the unary call
	shutdownErr chan error // receives the result of Shutdown
}

// startShutdown sets up a shutdownFixture and returns once Shutdown(ctx) has
// started.
func startShutdown(ctx context.Context, t *testing.T) *shutdownFixture {
	t.Helper()
	s := &shutdownFixture{
		member:      &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})},
		callErr:     make(chan error, 1),
		shutdownErr: make(chan error, 1),
	}
	s.proxy = New(Config{Endpoints: []endpoint.Endpoint{startGRPCMember(t, s.member)}, Inspect: inspectAll})
	client := newGRPCClient(t, startProxy(t, s.proxy))
	var err error
	s.stream, err = client.FullDuplexCall(t.Context())
	require.NoError(t, err)
	require.NoError(t, s.stream.Send(&pb.StreamingOutputCallRequest{}))
	_, err = s.stream.Recv()
	require.NoError(t, err)

	go func() {
		_, err := client.UnaryCall(t.Context(), &pb.SimpleRequest{})
		s.callErr <- err
	}()
	<-s.member.callStarted

	go func() { s.shutdownErr <- s.proxy.Shutdown(ctx) }()
	eventually(t, "the shutdown to start", s.proxy.isShuttingDown)
	return s
}

// Shutdown lets the unary call finish, and then closes the connection without
// waiting for the open stream.
func TestShutdown_WaitsForUnaryCallsButNotStreams(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	s := startShutdown(ctx, t)

	// No connection is closed during the GOAWAY grace period, so wait until it is
	// over. The stream must then still work, because a call is in flight.
	time.Sleep(2 * maxDrainGrace)
	require.NoError(t, s.stream.Send(&pb.StreamingOutputCallRequest{}))
	if _, err := s.stream.Recv(); err != nil {
		t.Errorf("the stream failed while a call was in flight: %v", err)
	}
	select {
	case err := <-s.shutdownErr:
		t.Fatalf("Shutdown returned %v while a call was in flight", err)
	default:
	}

	close(s.member.proceed)
	if err := <-s.callErr; err != nil {
		t.Errorf("the call in flight failed: %v", err)
	}
	if err := <-s.shutdownErr; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
	if _, err := s.stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("the stream ended with %v, want Unavailable", err)
	}
}

// A request that the client sends before the GOAWAY reaches it still receives a
// response, for a range of round-trip times and with or without a tap.
func TestShutdown_ServesRequestSentBeforeGoAwayArrives(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 5 * time.Millisecond, 60 * time.Millisecond, 200 * time.Millisecond} {
		for _, o := range []inspectFunc{nil, inspectAll} {
			t.Run(fmt.Sprint(roundTrip, o != nil), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testRequestRacingGoAway(t, roundTrip, o) })
			})
		}
	}
}

// headersOnlyMessage returns the parameters of a request or response that
// consists of a single HEADERS frame.
func headersOnlyMessage(id uint32, block ...byte) http2.HeadersFrameParam {
	return http2.HeadersFrameParam{StreamID: id, BlockFragment: block, EndHeaders: true, EndStream: true}
}

func testRequestRacingGoAway(t *testing.T, roundTrip time.Duration, o inspectFunc) {
	p := New(Config{Inspect: o})
	client, member := servePipes(t, p)
	// The member responds to every request until its connection is closed.
	go func() {
		_, _ = io.ReadFull(member, make([]byte, len(http2.ClientPreface)))
		f := http2.NewFramer(member, member)
		_ = f.WriteSettings()
		for {
			frame, err := f.ReadFrame()
			if err != nil {
				return
			}
			if h := frame.Header(); h.Type == http2.FrameHeaders {
				_ = f.WriteHeaders(headersOnlyMessage(h.StreamID, 0x88))
			}
		}
	}()

	c := http2Client{Framer: http2.NewFramer(client, client)}
	_, err := io.WriteString(client, http2.ClientPreface)
	require.NoError(t, err)
	c.readUntil(t, http2.FrameSettings)
	time.Sleep(roundTrip)
	require.NoError(t, c.WriteSettingsAck())
	synctest.Wait()

	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- p.Shutdown(t.Context()) }()
	c.readUntil(t, http2.FrameGoAway)
	// The GOAWAY takes half a round trip to reach the client, and a request sent
	// just before its arrival takes the other half.
	time.Sleep(roundTrip)
	require.NoError(t, c.WriteHeaders(headersOnlyMessage(1, 0x82)))
	c.readUntil(t, http2.FrameHeaders)
	if err := <-shutdownErr; err != nil {
		t.Error(err)
	}
}

// When its context expires, Shutdown closes the connections that still have
// calls in flight.
func TestShutdown_StopsWaitingAtDeadline(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	s := startShutdown(ctx, t)
	if err := <-s.shutdownErr; !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Shutdown: %v", err)
	}
	if err := <-s.callErr; status.Code(err) != codes.Unavailable {
		t.Errorf("the call ended with %v, want Unavailable", err)
	}
}

// Close interrupts a pending Shutdown, as happens when the process receives a
// second signal.
func TestClose_InterruptsShutdown(t *testing.T) {
	s := startShutdown(t.Context(), t)
	s.proxy.Close()
	if err := <-s.shutdownErr; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
	if err := <-s.callErr; status.Code(err) != codes.Unavailable {
		t.Errorf("the call ended with %v, want Unavailable", err)
	}
}
