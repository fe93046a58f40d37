package proxy

import (
	"context"
	"fmt"
	"sync"
	"testing"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"golang.org/x/net/http2"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// drainingRoutes returns routes that drain the endpoint from and prefer the
// others.
func drainingRoutes(from endpoint.Endpoint, others ...endpoint.Endpoint) endpoint.Routes {
	return endpoint.Routes{Priority: [][]endpoint.Endpoint{others, {from}}, Draining: []endpoint.Endpoint{from}}
}

// startWatchClients serves p and connects the given number of gRPC clients, one
// at a time. Each keeps a stream open, like a watch, and reopens it whenever it
// ends.
func startWatchClients(t *testing.T, p *Proxy, clients int) {
	t.Helper()
	address := startProxy(t, p)
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait) // runs after the clients have been closed, which ends their streams
	for i := range clients {
		client := newGRPCClient(t, address)
		wg.Go(func() {
			for t.Context().Err() == nil {
				runWatch(t.Context(), client)
			}
		})
		eventually(t, fmt.Sprintf("client %d to connect", i), func() bool { return p.numActiveConns() == i+1 })
	}
}

// runWatch opens a bidirectional stream and reads from it until it fails.
func runWatch(ctx context.Context, client pb.TestServiceClient) {
	stream, err := client.FullDuplexCall(ctx)
	if err != nil || stream.Send(&pb.StreamingOutputCallRequest{}) != nil {
		return
	}
	for {
		if _, err := stream.Recv(); err != nil {
			return
		}
	}
}

func (p *Proxy) numActiveConns() (n int) {
	for _, count := range p.activeConnCounts() {
		n += count
	}
	return n
}

// activeConnCounts returns the number of connections in stateActive for each
// endpoint.
func (p *Proxy) activeConnCounts() map[endpoint.Endpoint]int {
	p.init() // Serve may not have started yet
	n := make(map[endpoint.Endpoint]int)
	for ep, conns := range p.activeConnsByEndpoint() {
		n[ep] = len(conns)
	}
	return n
}

// If the routes are no longer updated and a preferred member goes down, the
// proxy fails over within the routes that it has.
func TestSetRoutes_FailsOverWithStaleRoutes(t *testing.T) {
	others := []endpoint.Endpoint{startMember(t, respondWith("b")), startMember(t, respondWith("c"))}
	p := initialized(&Proxy{Endpoints: append(others, unusedEndpoint(t))})
	p.SetRoutes(drainingRoutes(others[1], p.Endpoints[2], others[0]))
	address := startProxy(t, p)
	for range 4 {
		if got := readMemberName(t, address); got != "b" {
			t.Errorf("the client was routed to member %q, want b", got)
		}
	}
}

// The connections to a draining endpoint are moved in batches, and only if
// there is another endpoint to go to.
func TestDrainer_DrainsInBatches(t *testing.T) {
	a, b := startGRPCMember(t, &testService{}), startGRPCMember(t, &testService{})
	var log testutil.LogBuffer
	p := initialized(&Proxy{Endpoints: []endpoint.Endpoint{a, b}, NewInspectors: inspectAll, Metrics: NewMetrics(nil),
		Logger: log.Logger()})
	startWatchClients(t, p, 24)
	if got := p.activeConnCounts(); got[a] != 12 || got[b] != 12 {
		t.Fatalf("connections per endpoint = %v, want 12 each", got)
	}

	d := newDrainer(p)
	for name, routes := range map[string]endpoint.Routes{
		"endpoint is demoted but not draining": {Priority: [][]endpoint.Endpoint{{b}, {a}}},
		"no other endpoint": {Priority: [][]endpoint.Endpoint{{a}},
			Draining: []endpoint.Endpoint{a}},
		"all endpoints are draining": {Priority: [][]endpoint.Endpoint{{a, b}}, Draining: []endpoint.Endpoint{a, b}},
	} {
		p.SetRoutes(routes)
		d.tick()
		if got := p.activeConnCounts(); got[a] != 12 || got[b] != 12 || len(d.connTicks) != 0 {
			t.Fatalf("%s: connections per endpoint = %v with %d draining, want none moved", name, got, len(d.connTicks))
		}
	}

	p.SetRoutes(drainingRoutes(a, b))
	for tick, remaining := range []int{7, 2, 0, 0} {
		d.tick()
		eventually(t, fmt.Sprintf("%d connections to remain after tick %d", remaining, tick), func() bool {
			return p.activeConnCounts()[a] == remaining
		})
	}
	if got := promtest.ToFloat64(p.Metrics.drainedConns.WithLabelValues(a.String())); got != 12 {
		t.Errorf("counted %v drained connections, want 12", got)
	}
	wantDrainLogged(t, &log, a, 3) // one line for each batch
}

func TestDrainer_DrainsBlockedEndpointAtOnce(t *testing.T) {
	a, b := startGRPCMember(t, &testService{}), startGRPCMember(t, &testService{})
	p := initialized(&Proxy{Endpoints: []endpoint.Endpoint{a, b}, NewInspectors: inspectAll})
	startWatchClients(t, p, 24)

	routes := drainingRoutes(a, b)
	routes.DrainAtOnce = routes.Draining
	p.SetRoutes(routes)
	newDrainer(p).tick()
	if n := p.activeConnCounts()[a]; n != 0 {
		t.Errorf("%d connections remain after one tick, want 0", n)
	}
}

// wantDrainLogged checks that log has n lines about draining loopback clients
// from ep.
func wantDrainLogged(t *testing.T, log *testutil.LogBuffer, ep endpoint.Endpoint, n int) {
	t.Helper()
	line := fmt.Sprintf(`endpoint=%s clients=[127.0.0.1] hint="no action is needed unless`, ep)
	if got := log.Count(line); got != n {
		t.Errorf("got %d lines with %s, want %d:\n%s", got, line, n, log)
	}
}

// Any number of connections is drained within 15 ticks.
func TestDrainBatchSize_FinishesWithinDrainTicks(t *testing.T) {
	for _, clients := range []int{1, 74, 75, 2000} {
		remaining, ticks := clients, 0
		for ; remaining > 0; ticks++ {
			remaining -= min(remaining, drainBatchSize(remaining, ticks))
		}
		if ticks > 15 {
			t.Errorf("draining %d clients takes %d ticks, want at most 15", clients, ticks)
		}
	}
}

// A call that completes within forceCloseTicks is not interrupted by draining.
func TestDrainer_WaitsForCallInFlight(t *testing.T) {
	s := &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})}
	a, b := startGRPCMember(t, s), startGRPCMember(t, &testService{})
	p := initialized(&Proxy{Endpoints: []endpoint.Endpoint{a, b}, NewInspectors: inspectAll})
	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{a}, {b}}})
	address := startProxy(t, p)
	client := newGRPCClient(t, address)
	callErr := make(chan error, 1)
	go func() {
		_, err := client.UnaryCall(t.Context(), &pb.SimpleRequest{})
		callErr <- err
	}()
	<-s.callStarted

	const numIdle = 11
	for i := range numIdle {
		c := dialHTTP2(t, address)
		c.readUntil(t, http2.FrameSettings)
		eventually(t, "the idle client to be connected", func() bool { return p.activeConnCounts()[a] == i+2 })
	}

	d := newDrainer(p)
	p.SetRoutes(drainingRoutes(a, b))
	for range forceCloseTicks {
		d.tick()
	}
	eventually(t, "the idle connections to close", func() bool { return len(p.openConns()) == 1 })

	select {
	case err := <-callErr:
		t.Fatalf("the call was interrupted: %v", err)
	case s.proceed <- struct{}{}:
	}
	if err := <-callErr; err != nil {
		t.Errorf("the call was interrupted: %v", err)
	}
	eventually(t, "the last connection to close", func() bool { return len(p.openConns()) == 0 })
}

// A drained client would only reconnect to the same endpoint.
func TestDrainer_KeepsConnsToOnlyEndpoint(t *testing.T) {
	only := startMember(t, echo)
	p := initialized(&Proxy{Endpoints: []endpoint.Endpoint{only}})
	c := dialTCP(t, startProxy(t, p))
	if !receivesEcho(c) {
		t.Fatal("the client is not served")
	}
	d := newDrainer(p)
	p.SetRoutes(drainingRoutes(only))
	for range forceCloseTicks + 2 {
		d.tick()
	}
	if !receivesEcho(c) {
		t.Error("the connection to the only endpoint was closed")
	}
}

// A call without a deadline could wait forever for a hung member. The drainer
// eventually closes its connection, as if the member had crashed, even if the
// routes changed briefly in between.
func TestDrainer_ForceClosesConnWithStuckCall(t *testing.T) {
	a, b := endpoint.Endpoint{}, endpoint.Endpoint{}
	for name, interimRoutes := range map[string]func() endpoint.Routes{
		"routes unchanged": func() endpoint.Routes { return drainingRoutes(a, b) },
		"draining briefly canceled": func() endpoint.Routes {
			return endpoint.Routes{Priority: [][]endpoint.Endpoint{{a, b}}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := &testService{callStarted: make(chan struct{}), proceed: make(chan struct{})}
			defer close(s.proceed)
			a, b = startGRPCMember(t, s), startGRPCMember(t, &testService{})
			p := initialized(&Proxy{Endpoints: []endpoint.Endpoint{a, b}, NewInspectors: inspectAll})
			p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{a}, {b}}})
			client := newGRPCClient(t, startProxy(t, p))
			callErr := make(chan error, 1)
			go func() {
				_, err := client.UnaryCall(t.Context(), &pb.SimpleRequest{})
				callErr <- err
			}()
			<-s.callStarted

			d := newDrainer(p)
			p.SetRoutes(drainingRoutes(a, b))
			d.tick()
			p.SetRoutes(interimRoutes())
			d.tick()
			select {
			case err := <-callErr:
				t.Fatalf("the call ended too early: %v", err)
			default:
			}

			p.SetRoutes(drainingRoutes(a, b))
			for range forceCloseTicks {
				d.tick()
			}
			if err := <-callErr; err == nil {
				t.Error("the call succeeded, want it to fail")
			}
			eventually(t, "the drainer to drop the closed connection", func() bool {
				d.tick()
				return len(d.connTicks) == 0
			})
		})
	}
}
