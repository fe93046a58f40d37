package proxy

import (
	"bytes"
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// Each connection has its own inspectors, which know its endpoint and see each
// of its calls once.
func TestInspector_ReceivesEveryCall(t *testing.T) {
	const connections, callers, calls = 4, 8, 150
	a, b := startGRPCMember(t, &testService{}), startGRPCMember(t, &testService{})
	ended := map[endpoint.Endpoint]*atomic.Int64{a: {}, b: {}}
	countEnds := func(c inspect.Conn) (inspect.Handler, Gate) {
		return callHooks{onEnd: func() { ended[c.Endpoint].Add(1) }}.inspect(c)
	}
	p := New(Config{Endpoints: []endpoint.Endpoint{a, b}, Inspect: countEnds})
	runCallsOnNewConns(t, startProxy(t, p), connections, callers, calls)
	p.Close() // waits for the taps
	for ep, n := range ended {
		if want := int64(connections / 2 * callers * calls); n.Load() != want {
			t.Errorf("%s: %d calls ended, want %d", ep, n.Load(), want)
		}
	}
}

// Client calls succeed even if an inspector panics or is slow (the fault
// isolation guarantee in docs/design/guarantees.md).
func TestInspector_FailuresDoNotAffectClients(t *testing.T) {
	t.Run("panic", func(t *testing.T) {
		for name, o := range map[string]callHooks{
			"at the start": {onStart: func() { panic("boom") }},
			"at the end":   {onEnd: func() { panic("boom") }},
		} {
			t.Run(name, func(t *testing.T) {
				var log testutil.LogBuffer
				p := New(Config{
					Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Inspect: o.inspect,
					Logger:  log.Logger(),
					Metrics: NewMetrics(nil),
				})
				runCallsOnNewConns(t, startProxy(t, p), 3, 4, 50)
				panics := p.cfg.Metrics.tapFailures.WithLabelValues(string(tap.ReasonPanic))
				if got := promtest.ToFloat64(panics); got != 3 {
					t.Errorf("counted %v tap panics, want 3", got)
				}
				assert.Equal(t, 1, log.Count("traffic inspection panicked"), "log:\n%s", log.String())
				assert.Contains(t, log.String(), "inspector_test.go", "the panic's stack must be logged")
				assert.NotContains(t, log.String(), "boom", "the panic's value must not be logged")
			})
		}
	})
	t.Run("slow inspector", func(t *testing.T) {
		// This inspector breaks the rule that it must not block. Responses are
		// observed after they have been written, so it only delays later traffic on
		// its own connection.
		o := callHooks{onEnd: func() { time.Sleep(2 * time.Millisecond) }}
		p := New(Config{
			Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Inspect: o.inspect,
		})
		runCallsOnNewConns(t, startProxy(t, p), 2, 8, 25)
		if got := promtest.CollectAndCount(p.cfg.Metrics.tapFailures); got != 0 {
			t.Errorf("got %d tap failure series, want none", got)
		}
	})
}

// The tap sees a request before it is written to the member, and a response
// before it is written to the client.
func TestTap_SeesMessagesBeforeForwarding(t *testing.T) {
	var requestsTapped, responsesWritten, responsesTapped atomic.Int64
	member := startGRPCMember(t, &testService{})
	p := New(Config{
		Endpoints: []endpoint.Endpoint{member},
		Inspect: callHooks{
			onStart:    func() { requestsTapped.Add(1) },
			onResponse: func() { responsesTapped.Add(1) },
		}.inspect,
		dialContext: func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
			c, err := dialEndpoint(ctx, ep)
			return writeHookConn{c, func(b []byte) {
				if bytes.Contains(b, []byte("marker payload")) && requestsTapped.Load() == 0 {
					t.Error("a request was written to the member before the tap saw it")
				}
			}}, err
		},
	})
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	serveOn(t, p, writeHookListener{l, func(b []byte) {
		if n := responsesWritten.Add(int64(bytes.Count(b, []byte("marker payload")))); responsesTapped.Load() < n {
			t.Errorf("response %d was written to the client before the tap saw it", n)
		}
	}})

	client := newGRPCClient(t, l.Addr().String())
	for range 50 {
		_, err := client.UnaryCall(t.Context(),
			&pb.SimpleRequest{Payload: &pb.Payload{Body: []byte("marker payload")}})
		require.NoError(t, err)
	}

	p.Close()
	if requests, responses := requestsTapped.Load(), responsesTapped.Load(); requests != 50 || responses != 50 {
		t.Errorf("the tap saw %d requests and %d responses, want 50 of each", requests, responses)
	}
}

// A writeHookConn calls afterWrite with the data of each completed write.
type writeHookConn struct {
	net.Conn
	afterWrite func([]byte)
}

func (c writeHookConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.afterWrite(b[:n])
	return n, err
}

// A writeHookListener wraps each accepted connection in a writeHookConn.
type writeHookListener struct {
	net.Listener
	afterWrite func([]byte)
}

func (l writeHookListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return writeHookConn{c, l.afterWrite}, err
}
