package proxy

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"golang.org/x/net/http2"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// A client's first bytes, or a large header block, are released after they have
// been forwarded, so that thousands of idle connections do not retain them.
func TestProxy_IdleConnsDoNotRetainRequestData(t *testing.T) {
	const numConns, maxBytesPerConn = 100, 32 << 10
	for name, tc := range map[string]struct {
		data     []byte
		tapLabel string
	}{
		"64 KiB in one write": {[]byte(strings.Repeat("x", 64<<10)), tapDisabledLabel},
		"60,000-byte method name": {
			newClientFrames().openStream(1, "/"+strings.Repeat("~", 60_000)).bytes(), tapEnabledLabel,
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := &Proxy{
				Endpoints: []endpoint.Endpoint{startMember(t, discardAll)}, Metrics: NewMetrics(nil),
				Observer:     funcObserver{requestLimit: func(string) int { return 0 }},
				KnownMethods: []string{unaryMethod},
				dialTimeout:  testTimeout, timeouts: testTimeouts, // every connection must be established
			}
			address := startProxy(t, initialized(p))
			before := memoryInUse()
			for range numConns {
				if _, err := dialTCP(t, address).Write(tc.data); err != nil {
					t.Fatal(err)
				}
			}

			eventually(t, "all data to be forwarded", func() bool {
				return testutil.ToFloat64(p.Metrics.bytesToMember) == float64(numConns*len(tc.data)) &&
					testutil.ToFloat64(p.Metrics.memberConns.WithLabelValues(p.Endpoints[0].String(),
						tc.tapLabel)) == numConns
			})
			// Poll, because the last connection may not have released its data yet.
			eventually(t, "an idle connection to hold no more than 32 KiB", func() bool {
				return (memoryInUse()-before)/numConns <= maxBytesPerConn
			})

			if tc.tapLabel == tapEnabledLabel &&
				testutil.ToFloat64(p.Metrics.calls.WithLabelValues(otherMethodLabel)) != numConns {
				t.Error("the calls were not counted as other methods")
			}
			if n := testutil.CollectAndCount(p.Metrics.calls); n != 2 {
				t.Errorf("got %d call counter series, want 2: unknown methods must not create series", n)
			}
		})
	}
}

// Calls are counted by method when they start, and their latency is recorded
// when the response ends.
func TestMetrics_CountsAndTimesCalls(t *testing.T) {
	const streamMethod = "/grpc.testing.TestService/FullDuplexCall"
	s := &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})}
	p := &Proxy{
		Endpoints: []endpoint.Endpoint{startGRPCMember(t, s)}, Metrics: NewMetrics(nil),
		KnownMethods: []string{unaryMethod, streamMethod},
		// Calls are counted even if they are not captured.
		Observer: funcObserver{requestLimit: func(string) int { return 0 }},
	}
	client := newGRPCClient(t, startProxy(t, initialized(p)))
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	startCall := func(ctx context.Context) chan error {
		callErr := make(chan error, 1)
		go func() {
			_, err := client.UnaryCall(ctx, &pb.SimpleRequest{})
			callErr <- err
		}()
		<-s.callStarted
		return callErr
	}
	completeCalls := func(n int) {
		for range n {
			callErr := startCall(ctx)
			s.proceed <- struct{}{}
			if err := <-callErr; err != nil {
				t.Fatal(err)
			}
		}
	}

	// The tap times the 1st, 14th and 35th calls. The 14th is canceled.
	completeCalls(13)
	canceledCtx, cancelCall := context.WithCancel(ctx)
	callErr := startCall(canceledCtx)
	cancelCall()
	if err := <-callErr; err == nil {
		t.Error("the canceled call succeeded")
	}
	completeCalls(21)

	if _, err := client.EmptyCall(ctx, &pb.Empty{}); err == nil {
		t.Error("the call to an unimplemented method succeeded")
	}
	watch, err := client.FullDuplexCall(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := watch.Send(&pb.StreamingOutputCallRequest{}); err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil {
		t.Fatal(err)
	}

	for method, want := range map[string]float64{unaryMethod: 35, streamMethod: 1, otherMethodLabel: 1} {
		if got := testutil.ToFloat64(p.Metrics.calls.WithLabelValues(method)); got != want {
			t.Errorf("%v calls of %s, want %v", got, method, want)
		}
	}

	// The tap sees a response after the client may have received it. Close waits
	// for the relay to finish.
	p.Close()
	if got := latencySampleCount(t, p, unaryMethod); got != 2 {
		t.Errorf("got %d latency samples for the unary method, want 2", got)
	}
	if got := latencySampleCount(t, p, streamMethod); got != 0 {
		t.Errorf("got %d latency samples for the aborted stream, want 0", got)
	}
	verifyNoLeaks(t, p)
}

// latencySampleCount returns the number of observations in the call duration
// histogram of method.
func latencySampleCount(t *testing.T, p *Proxy, method string) uint64 {
	t.Helper()
	registry := prometheus.NewRegistry()
	registry.MustRegister(p.Metrics.callDurations)
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			if m.GetLabel()[0].GetValue() == method {
				return m.GetHistogram().GetSampleCount()
			}
		}
	}
	return 0
}

// When a tap fails, its connection moves from the "enabled" series to the
// "disabled" series, and is still relayed.
func TestMetrics_TapFailureMovesConnGauge(t *testing.T) {
	p := &Proxy{
		Endpoints: []endpoint.Endpoint{startMember(t, discardAll)}, Observer: funcObserver{}, Metrics: NewMetrics(nil),
	}
	c := dialTCP(t, startProxy(t, initialized(p)))
	numConns := func(tapLabel string) float64 {
		return testutil.ToFloat64(p.Metrics.memberConns.WithLabelValues(p.Endpoints[0].String(), tapLabel))
	}

	_, _ = io.WriteString(c, http2.ClientPreface)
	eventually(t, "the tap to be enabled", func() bool {
		return numConns(tapEnabledLabel) == 1 && numConns(tapDisabledLabel) == 0
	})

	_, _ = io.WriteString(c, "what is this?")
	eventually(t, "the tap to be disabled", func() bool {
		return numConns(tapEnabledLabel) == 0 && numConns(tapDisabledLabel) == 1
	})
	eventually(t, "all data to be forwarded", func() bool {
		return testutil.ToFloat64(p.Metrics.bytesToMember) == float64(len(http2.ClientPreface)+len("what is this?"))
	})
	if got := testutil.ToFloat64(p.Metrics.tapFailures.WithLabelValues(string(tap.ReasonNotHTTP2))); got != 1 {
		t.Errorf("counted %v tap failures, want 1", got)
	}
	_ = c.Close()
	verifyNoLeaks(t, p)
}
