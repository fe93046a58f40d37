package proxy

import (
	"bytes"
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"google.golang.org/grpc/codes"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// With thousands of calls from grpc-go clients, each client receives the right
// response, and the observer receives each call exactly once with that response
// and the endpoint that served it.
func TestObserver_ReceivesEveryCall(t *testing.T) {
	const connections, callers, calls = 4, 8, 150
	a, b := startGRPCMember(t, &testService{}), startGRPCMember(t, &testService{})
	var mu sync.Mutex
	observed := make(map[string]int) // number of deliveries by request ID
	p := &Proxy{
		Endpoints: []endpoint.Endpoint{a, b},
		Metrics:   NewMetrics(nil),
		Observer: funcObserver{observe: func(c tap.Call) {
			var req pb.SimpleRequest
			if err := proto.Unmarshal(c.Request, &req); err != nil || c.Method != unaryMethod {
				t.Errorf("observed the request %x of %s: %v", c.Request, c.Method, err)
			}
			id := string(req.GetPayload().GetBody())
			if c.Endpoint != a && c.Endpoint != b {
				t.Errorf("%s: observed unexpected endpoint %q", id, c.Endpoint)
			}
			if req.ResponseStatus != nil {
				if c.StatusCode != int(codes.OutOfRange) {
					t.Errorf("%s: observed the status %d", id, c.StatusCode)
				}
			} else {
				var resp pb.SimpleResponse
				want := append(make([]byte, req.GetResponseSize()), id...)
				if len(c.Responses) != 1 {
					t.Errorf("%s: observed %d responses, want 1", id, len(c.Responses))
				} else if err := proto.Unmarshal(c.Responses[0], &resp); err != nil ||
					!bytes.Equal(resp.GetPayload().GetBody(), want) {
					t.Errorf("%s: the observed response differs from the client's: %v", id, err)
				}
			}
			mu.Lock()
			defer mu.Unlock()
			observed[id]++
		}},
	}
	runCallsOnNewConns(t, startProxy(t, p), connections, callers, calls)
	// The tap sees a response after the client may have received it. Close waits
	// for the relay to finish.
	p.Close()

	for id, n := range observed {
		if n != 1 {
			t.Errorf("%s was observed %d times", id, n)
		}
	}
	// No call should be skipped: eight concurrent responses of up to 64 KiB fit
	// within a tap's memory limit.
	if got := len(observed); got != connections*callers*calls {
		t.Errorf("observed %d calls of %d", got, connections*callers*calls)
	}
	failures := testutil.CollectAndCount(p.Metrics.tapFailures)
	skips := testutil.CollectAndCount(p.Metrics.skippedCalls)
	if failures+skips != 0 {
		t.Errorf("got %d tap failure series and %d skipped call series, want none", failures, skips)
	}
}

// Client calls succeed even if the observer panics or is slow, or the taps run
// out of memory (the fault isolation guarantee in docs/design/guarantees.md).
func TestObserver_FailuresDoNotAffectClients(t *testing.T) {
	t.Run("panic", func(t *testing.T) {
		for name, o := range map[string]funcObserver{
			"in RequestCaptureLimit": {requestLimit: func(string) int { panic("boom") }},
			"in Observe":             {observe: func(tap.Call) { panic("boom") }},
		} {
			t.Run(name, func(t *testing.T) {
				var log testkit.LogBuffer
				p := &Proxy{
					Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Observer: o,
					Logger:  log.Logger(),
					Metrics: NewMetrics(nil),
				}
				runCallsOnNewConns(t, startProxy(t, p), 3, 4, 50)
				if got := testutil.ToFloat64(p.Metrics.tapFailures.WithLabelValues(string(tap.ReasonPanic))); got != 3 {
					t.Errorf("counted %v tap panics, want 3", got)
				}
				if log.Count("traffic inspection panicked") != 1 ||
					log.Count("observer_test.go") == 0 || log.Count("boom") != 0 {
					t.Errorf("want the panic logged once, with its stack but not its value:\n%s", log.String())
				}
			})
		}
	})
	t.Run("slow observer", func(t *testing.T) {
		// This observer breaks the rule that it must not block. Responses are
		// observed after they have been written, so it only delays later traffic on
		// its own connection.
		o := funcObserver{observe: func(tap.Call) { time.Sleep(2 * time.Millisecond) }}
		p := &Proxy{
			Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Observer: o, Metrics: NewMetrics(nil),
		}
		runCallsOnNewConns(t, startProxy(t, p), 2, 8, 25)
		if got := testutil.CollectAndCount(p.Metrics.tapFailures); got != 0 {
			t.Errorf("got %d tap failure series, want none", got)
		}
	})
	t.Run("memory budget exhausted", func(t *testing.T) {
		p := &Proxy{
			Endpoints: []endpoint.Endpoint{startGRPCMember(t, &testService{})}, Observer: funcObserver{},
			tapBudget: tap.NewMemoryBudget(1),
			Metrics:   NewMetrics(nil),
		}
		runCallsOnNewConns(t, startProxy(t, p), 2, 4, 25)
		if got := testutil.ToFloat64(p.Metrics.skippedCalls.WithLabelValues(tap.SkippedMemory)); got != 200 {
			t.Errorf("counted %v skipped calls, want 200", got)
		}
	})
}

// The tap sees a request before it is written to the member, and a response
// after it has been written to the client.
func TestTap_SeesRequestsBeforeAndResponsesAfterForwarding(t *testing.T) {
	var requestsTapped, responsesWritten, responsesTapped atomic.Int64
	member := startGRPCMember(t, &testService{})
	p := &Proxy{
		Endpoints: []endpoint.Endpoint{member},
		Observer: funcObserver{
			requestLimit: func(string) int {
				requestsTapped.Add(1)
				return tap.MaxBytesPerConn
			},
			observe: func(tap.Call) {
				if n := responsesTapped.Add(1); responsesWritten.Load() < n {
					t.Errorf("the tap saw response %d before it was written to the client", n)
				}
			},
		},
		dialContext: func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
			c, err := dialEndpoint(ctx, ep)
			return writeHookConn{c, func(b []byte) {
				if bytes.Contains(b, []byte("marker payload")) && requestsTapped.Load() == 0 {
					t.Error("a request was written to the member before the tap saw it")
				}
			}}, err
		},
	}
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	serveOn(t, p, writeHookListener{l, func(b []byte) {
		responsesWritten.Add(int64(bytes.Count(b, []byte("marker payload"))))
	}})

	client := newGRPCClient(t, l.Addr().String())
	for range 50 {
		if _, err := client.UnaryCall(t.Context(),
			&pb.SimpleRequest{Payload: &pb.Payload{Body: []byte("marker payload")}}); err != nil {
			t.Fatal(err)
		}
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
