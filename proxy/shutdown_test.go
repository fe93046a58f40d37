package proxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// shutdownStory: a client with an open stream (a watch) and one call that the member is still working on.
type shutdownStory struct {
	proxy  *Proxy
	member *service
	stream pb.TestService_FullDuplexCallClient
	call   chan error // the end of the call
	over   chan error // the end of Shutdown
}

func tellShutdown(ctx context.Context, t *testing.T) *shutdownStory {
	t.Helper()
	s := &shutdownStory{
		member: &service{asked: make(chan struct{}), proceed: make(chan struct{})},
		call:   make(chan error, 1),
		over:   make(chan error, 1),
	}
	s.proxy = &Proxy{Endpoints: []endpoint.Endpoint{grpcMember(t, s.member)}, Observer: observer{}}
	client := grpcClient(t, serve(t, s.proxy))
	var err error
	if s.stream, err = client.FullDuplexCall(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := s.stream.Send(&pb.StreamingOutputCallRequest{}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.stream.Recv(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_, err := client.UnaryCall(t.Context(), &pb.SimpleRequest{})
		s.call <- err
	}()
	<-s.member.asked
	go func() { s.over <- s.proxy.Shutdown(ctx) }()
	eventually(t, "shutting down", s.proxy.isClosing)
	return s
}

// A call that is under way gets its answer; then the connection ends, though the watch on it never would.
func TestShutdownWaitsForCalls(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	s := tellShutdown(ctx, t)
	time.Sleep(2 * maxGoAwayDelay) // at first no connection is ended, with a call or without
	// The connection is still whole: the stream is answered.
	if err := s.stream.Send(&pb.StreamingOutputCallRequest{}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.stream.Recv(); err != nil {
		t.Errorf("the stream while a call is under way: %v", err)
	}
	select {
	case err := <-s.over:
		t.Fatalf("Shutdown returned %v while a call was under way", err)
	default:
	}
	close(s.member.proceed)
	if err := <-s.call; err != nil {
		t.Errorf("the call that was under way: %v", err)
	}
	if err := <-s.over; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
	if _, err := s.stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("the stream's end: %v", err)
	}
}

// What a client asks before it can know that it is to go is answered, however far away it is, and whether or not
// somebody listens.
func TestShutdownWaitsForWhoIsFarAway(t *testing.T) {
	for _, roundTrip := range []time.Duration{0, 5 * time.Millisecond, 60 * time.Millisecond, 200 * time.Millisecond} {
		for _, o := range []tap.Observer{nil, observer{}} {
			t.Run(fmt.Sprint(roundTrip, o), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { askFromFarAway(t, roundTrip, o) })
			})
		}
	}
}

// wholeCall is a request or an answer that has headers alone.
func wholeCall(id uint32, block ...byte) http2.HeadersFrameParam {
	return http2.HeadersFrameParam{StreamID: id, BlockFragment: block, EndHeaders: true, EndStream: true}
}

func askFromFarAway(t *testing.T, roundTrip time.Duration, o tap.Observer) {
	p := &Proxy{Observer: o}
	client, member := servePipes(t, p)
	go func() { // the member answers each call, and ends with its connection
		_, _ = io.ReadFull(member, make([]byte, len(http2.ClientPreface)))
		f := http2.NewFramer(member, member)
		_ = f.WriteSettings()
		for {
			frame, err := f.ReadFrame()
			if err != nil {
				return
			}
			if h := frame.Header(); h.Type == http2.FrameHeaders {
				_ = f.WriteHeaders(wholeCall(h.StreamID, 0x88))
			}
		}
	}()
	c := http2Client{Framer: http2.NewFramer(client, client)}
	if _, err := io.WriteString(client, http2.ClientPreface); err != nil {
		t.Fatal(err)
	}
	c.until(t, http2.FrameSettings)
	time.Sleep(roundTrip)
	if err := c.WriteSettingsAck(); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	over := make(chan error, 1)
	go func() { over <- p.Shutdown(t.Context()) }()
	c.until(t, http2.FrameGoAway)
	time.Sleep(roundTrip) // on its way: half of it was the GOAWAY, and half the call
	if err := c.WriteHeaders(wholeCall(1, 0x82)); err != nil {
		t.Fatal(err)
	}
	c.until(t, http2.FrameHeaders)
	if err := <-over; err != nil {
		t.Error(err)
	}
}

// A call that never ends does not keep the proxy.
func TestShutdownIsBounded(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	s := tellShutdown(ctx, t)
	if err := <-s.over; !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Shutdown: %v", err)
	}
	if err := <-s.call; status.Code(err) != codes.Unavailable {
		t.Errorf("the call: %v", err)
	}
}

// A second signal: Close ends a Shutdown that is waiting.
func TestCloseEndsAShutdown(t *testing.T) {
	s := tellShutdown(t.Context(), t)
	s.proxy.Close()
	if err := <-s.over; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
	if err := <-s.call; status.Code(err) != codes.Unavailable {
		t.Errorf("the call: %v", err)
	}
}
