package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// An http2Client reads and writes individual HTTP/2 frames.
type http2Client struct {
	*http2.Framer
	conn *net.TCPConn
}

// dialHTTP2 connects to address and sends the client preface and SETTINGS.
func dialHTTP2(t *testing.T, address string) *http2Client {
	t.Helper()
	c := dialTCP(t, address)
	f := http2.NewFramer(c, c)
	_, err := io.WriteString(c, http2.ClientPreface)
	require.NoError(t, err)
	require.NoError(t, f.WriteSettings())
	return &http2Client{Framer: f, conn: c}
}

// readUntil reads up to the first frame of type want. It returns the types of
// the preceding frames, and that frame.
func (c *http2Client) readUntil(t *testing.T, want http2.FrameType) (before []http2.FrameType, found http2.Frame) {
	t.Helper()
	for {
		f, err := c.ReadFrame()
		require.NoError(t, err, "waiting for a %v frame after %v", want, before)
		if f.Header().Type == want {
			return before, f
		}
		before = append(before, f.Header().Type)
	}
}

// Shutdown adds exactly one frame to the stream: a GOAWAY with the maximum
// stream ID, after the member's SETTINGS. The idle connection is then closed.
func TestShutdown_InjectsOnlyOneGoAway(t *testing.T) {
	p := New(Config{Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Inspect: inspectAll,
		Metrics: NewMetrics(nil)})
	c := dialHTTP2(t, startProxy(t, p))
	c.readUntil(t, http2.FrameSettings)

	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- p.Shutdown(t.Context()) }()
	before, frame := c.readUntil(t, http2.FrameGoAway)
	for _, typ := range before {
		assert.Contains(t, []http2.FrameType{http2.FrameSettings, http2.FrameWindowUpdate, http2.FramePing}, typ,
			"unexpected %v frame before the GOAWAY", typ)
	}
	if g := frame.(*http2.GoAwayFrame); g.LastStreamID != 1<<31-1 || g.ErrCode != http2.ErrCodeNo {
		t.Errorf("got %v, want the maximum last stream ID and NO_ERROR", g)
	}

	for {
		f, err := c.ReadFrame()
		if err != nil {
			break
		}
		if f.Header().Type == http2.FrameGoAway {
			t.Error("received a second GOAWAY")
		}
	}

	if err := <-shutdownErr; err != nil {
		t.Error(err)
	}
}

// The GOAWAY is delayed until the member's initial SETTINGS frame is complete,
// however long that takes. It must not split a frame, and a client that
// receives it before the SETTINGS never becomes ready.
func TestShutdown_GoAwayWaitsForMemberSettings(t *testing.T) {
	memberOutput := make(chan string)
	p := New(Config{Metrics: NewMetrics(nil), Inspect: inspectAll,
		Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			for s := range memberOutput {
				_, _ = io.WriteString(c, s)
			}
			_, _ = io.Copy(io.Discard, c)
		})}})
	c := dialHTTP2(t, startProxy(t, p))
	eventually(t, "the connection to have a member", func() bool {
		return testutil.ToFloat64(p.cfg.Metrics.memberConns.WithLabelValues(p.cfg.Endpoints[0].String(),
			tapEnabledLabel)) == 1
	})

	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- p.Shutdown(ctx) }()
	eventually(t, "the connection to start closing", func() bool {
		return p.openConns()[0].state.Load() == stateClosing
	})

	const settings = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	for _, part := range []string{settings[:4], settings[4:]} {
		memberOutput <- part
	}
	if before, _ := c.readUntil(t, http2.FrameGoAway); len(before) != 1 || before[0] != http2.FrameSettings {
		t.Errorf("frames before the GOAWAY = %v, want only SETTINGS", before)
	}
	close(memberOutput)
	if err := <-shutdownErr; err != nil {
		t.Error(err)
	}
}

// Shutdown waits for a request that is only partially sent when the GOAWAY goes
// out. Otherwise the call would fail, and the client could not know whether it
// had been executed.
func TestShutdown_WaitsForPartiallySentRequest(t *testing.T) {
	p := New(Config{Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Inspect: inspectAll,
		Metrics: NewMetrics(nil)})
	c := dialHTTP2(t, startProxy(t, p))
	c.readUntil(t, http2.FrameSettings)

	f := newClientFrames()
	f.out.Reset() // dialHTTP2 has already sent the preface and SETTINGS
	_, err := c.conn.Write(f.openStream(1, "/grpc.testing.TestService/EmptyCall").bytes())
	require.NoError(t, err)
	conn := p.openConns()[0]
	eventually(t, "the proxy to see the partial request", func() bool {
		_, attached := conn.memberEndpoint()
		return attached && !conn.protocol.isIdle()
	})

	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- p.Shutdown(t.Context()) }()
	c.readUntil(t, http2.FrameGoAway)
	eventually(t, "the connection to start closing", func() bool { return conn.state.Load() == stateClosing })

	require.NoError(t, c.WriteData(1, true, make([]byte, 5)))
	for {
		_, frame := c.readUntil(t, http2.FrameHeaders)
		if frame.(*http2.HeadersFrame).StreamEnded() {
			break
		}
	}
	if err := <-shutdownErr; err != nil {
		t.Error(err)
	}
}

// If a replacement process is listening, Shutdown closes no connection itself.
// The client disconnects after its last call has finished.
func TestShutdown_WithReplacementKeepsStreamsOpen(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	s := &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})}
	p := New(Config{Endpoints: []endpoint.Endpoint{startGRPCMember(t, s)}, Inspect: inspectAll})
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	handedOff := false
	serveListener(t, p, &Listener{Listener: l, Handoff: func(context.Context) bool {
		handedOff = true
		_ = l.Close()
		return true
	}})

	client := newGRPCClient(t, l.Addr().String())
	stream, err := client.FullDuplexCall(ctx)
	require.NoError(t, err)
	roundTripOnStream := func() {
		t.Helper()
		require.NoError(t, stream.Send(&pb.StreamingOutputCallRequest{}))
		_, err := stream.Recv()
		require.NoError(t, err)
	}
	roundTripOnStream()
	callErr := make(chan error, 1)
	go func() {
		_, err := client.UnaryCall(ctx, &pb.SimpleRequest{})
		callErr <- err
	}()
	<-s.callStarted

	shutdownErr := make(chan error, 1)
	go func() { shutdownErr <- p.Shutdown(ctx) }()
	waitForConn(t, p, "the GOAWAY to be sent", func(c *conn) bool { return c.drainGraceOver.Load() })
	if !handedOff {
		t.Error("Handoff was not called")
	}
	close(s.proceed)
	if err := <-callErr; err != nil {
		t.Errorf("the call in flight failed: %v", err)
	}

	// The stream still works after the time at which it would have been closed
	// without a replacement.
	time.Sleep(2 * maxDrainGrace)
	roundTripOnStream()
	require.NoError(t, stream.CloseSend())
	if _, err := stream.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("the stream ended with %v, want io.EOF", err)
	}
	// Shutdown returns because the client closes its now unused connection.
	if err := <-shutdownErr; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
}
