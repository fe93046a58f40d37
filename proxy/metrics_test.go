package proxy

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// Thousands of idle connections must not each retain a client's first bytes, or
// much more than one header block.
func TestProxy_IdleConnsDoNotRetainRequestData(t *testing.T) {
	const numConns, maxBytesPerConn = 100, 48 << 10
	for name, tc := range map[string]struct {
		data     []byte
		tapLabel string
	}{
		"64 KiB in one write": {[]byte(strings.Repeat("x", 64<<10)), tapDisabledLabel},
		"8,000-byte method name": {
			newClientFrames().openStream(1, "/"+strings.Repeat("~", 8000)).bytes(), tapEnabledLabel,
		},
	} {
		t.Run(name, func(t *testing.T) {
			var received atomic.Int64
			p := New(Config{
				Endpoints: []endpoint.Endpoint{startMember(t, countBytes(&received))}, Metrics: NewMetrics(nil),
				Inspect:      inspectNone,
				KnownMethods: []string{unaryMethod},
				dialTimeout:  testTimeout, timeouts: testTimeouts, // every connection must be established
			})
			address := startProxy(t, p)
			before := memoryInUse()
			for range numConns {
				_, err := dialTCP(t, address).Write(tc.data)
				require.NoError(t, err)
			}

			eventually(t, "all data to be forwarded", func() bool {
				return received.Load() == int64(numConns*len(tc.data)) &&
					testutil.ToFloat64(p.cfg.Metrics.memberConns.WithLabelValues(p.cfg.Endpoints[0].String(),
						tc.tapLabel)) == numConns
			})
			// Poll, because the last connection may not have released its data yet.
			eventually(t, "an idle connection to hold no more than 48 KiB", func() bool {
				return (memoryInUse()-before)/numConns <= maxBytesPerConn
			})

			p.Close() // ends the calls
			if tc.tapLabel == tapEnabledLabel &&
				testutil.ToFloat64(p.cfg.Metrics.calls.WithLabelValues(otherMethodLabel, "Canceled")) != numConns {
				t.Error("the calls were not counted as other methods")
			}
			if n := testutil.CollectAndCount(p.cfg.Metrics.calls); n > 3 {
				t.Errorf("got %d call counter series, want at most 3: unknown methods must not create series", n)
			}
		})
	}
}

// Calls are counted by method and status code when they end.
func TestMetrics_CountsAndTimesCalls(t *testing.T) {
	const streamMethod = "/grpc.testing.TestService/FullDuplexCall"
	s := &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})}
	canceledCallEnded := make(chan struct{}, 1)
	member := startGRPCMember(t, s, grpc.UnaryInterceptor(
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			resp, err := handle(ctx, req)
			if ctx.Err() != nil {
				canceledCallEnded <- struct{}{}
			}
			return resp, err
		}))
	p := New(Config{
		Endpoints: []endpoint.Endpoint{member}, Metrics: NewMetrics(nil),
		KnownMethods: []string{unaryMethod, streamMethod},
		// Calls are counted even if they are not inspected.
		Inspect: inspectNone,
	})
	client := newGRPCClient(t, startProxy(t, p))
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
			require.NoError(t, <-callErr)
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
	<-canceledCallEnded // its handler could otherwise take the next call's signal to proceed
	completeCalls(21)

	if _, err := client.EmptyCall(ctx, &pb.Empty{}); err == nil {
		t.Error("the call to an unimplemented method succeeded")
	}
	watch, err := client.FullDuplexCall(ctx)
	require.NoError(t, err)
	require.NoError(t, watch.Send(&pb.StreamingOutputCallRequest{}))
	_, err = watch.Recv()
	require.NoError(t, err)

	// The tap sees a response after the client may have received it. Close waits
	// for the relay to finish.
	p.Close()
	for labels, want := range map[[2]string]float64{
		{unaryMethod, "OK"}: 34, {unaryMethod, "Canceled"}: 1,
		{streamMethod, "Canceled"}: 1, {otherMethodLabel, "Unimplemented"}: 1,
	} {
		if got := testutil.ToFloat64(p.cfg.Metrics.calls.WithLabelValues(labels[:]...)); got != want {
			t.Errorf("%v calls with %q, want %v", got, labels, want)
		}
	}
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
	registry.MustRegister(p.cfg.Metrics.callDurations)
	families, err := registry.Gather()
	require.NoError(t, err)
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
	var received atomic.Int64
	p := New(Config{
		Endpoints: []endpoint.Endpoint{startMember(t, countBytes(&received))}, Inspect: inspectAll,
	})
	c := dialTCP(t, startProxy(t, p))
	numConns := func(tapLabel string) float64 {
		return testutil.ToFloat64(p.cfg.Metrics.memberConns.WithLabelValues(p.cfg.Endpoints[0].String(), tapLabel))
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
		return received.Load() == int64(len(http2.ClientPreface)+len("what is this?"))
	})
	if got := testutil.ToFloat64(p.cfg.Metrics.tapFailures.WithLabelValues(string(tap.ReasonNotHTTP2))); got != 1 {
		t.Errorf("counted %v tap failures, want 1", got)
	}
	_ = c.Close()
	verifyNoLeaks(t, p)
}

func TestCodeLabel_IsBounded(t *testing.T) {
	for code, want := range map[int]string{-1: "Unknown", 16: "Unauthenticated", 17: "Unknown"} {
		if got := codeLabel(code); got != want {
			t.Errorf("codeLabel(%d) = %q, want %q", code, got, want)
		}
	}
}
