package proxy

import (
	"context"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// Writes to a member of another cluster would be lost. When its endpoint is
// excluded, all its connections are closed immediately and it receives no new
// ones.
func TestSetRoutes_ClosesConnsToExcludedEndpoint(t *testing.T) {
	const clients = 30
	valid, foreign := startMember(t, respondWith("a")), startMember(t, respondWith("b"))
	p := New(Config{Endpoints: []endpoint.Endpoint{valid, foreign}, Metrics: NewMetrics(nil)})
	address := startProxy(t, p)
	numForeign := 0
	var foreignConns []*net.TCPConn
	for range clients {
		c := dialTCP(t, address)
		_, _ = io.WriteString(c, http2.ClientPreface)
		b := make([]byte, 1)
		_, err := io.ReadFull(c, b)
		require.NoError(t, err)
		if string(b) == "b" {
			numForeign++
			foreignConns = append(foreignConns, c)
		}
	}

	routes := endpoint.Routes{Priority: [][]endpoint.Endpoint{{valid}}, Actions: actions{foreign: endpoint.Close}}
	var wg sync.WaitGroup
	for range 8 { // concurrent calls must count each connection only once
		wg.Go(func() { p.SetRoutes(routes) })
	}
	wg.Wait()

	for _, c := range foreignConns {
		if n, err := c.Read(make([]byte, 1)); n != 0 || err == nil {
			t.Fatal("a connection to the excluded endpoint is still open")
		}
	}
	drained := promtest.ToFloat64(p.cfg.Metrics.drainedConns.WithLabelValues(foreign.String()))
	if numForeign == 0 || drained != float64(numForeign) {
		t.Errorf("counted %v drained connections, want %d", drained, numForeign)
	}

	for range clients {
		if got := readMemberName(t, address); got != "a" {
			t.Fatalf("a new client was routed to member %q, want a", got)
		}
	}
}

func TestProxy_HoldsConnsUntilRoutesAreReady(t *testing.T) {
	valid, foreign := startMember(t, respondWith("a")), startMember(t, respondWith("b"))
	ready := make(chan struct{})
	p := New(Config{Endpoints: []endpoint.Endpoint{foreign, valid}, RoutesReady: ready})
	p.initialRoutesDeadline = time.Now().Add(time.Hour)
	// The proxy calls IsSelfConnection just before it would select an endpoint.
	p.cfg.IsSelfConnection = func([]byte) bool {
		time.AfterFunc(50*time.Millisecond, func() {
			p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{valid}}})
			close(ready)
		})
		return false
	}
	if got := readMemberName(t, startProxy(t, p)); got != "a" {
		t.Errorf("the client was routed to member %q, want a", got)
	}
}

func TestProxy_ReleasesConnsIfRoutesNeverArrive(t *testing.T) {
	p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}, RoutesReady: make(chan struct{})})
	if !receivesEcho(dialTCP(t, startProxy(t, p))) {
		t.Error("the client was not served")
	}
}

// An excluded endpoint is not used even if every other endpoint is unreachable.
func TestSetRoutes_NeverFallsBackToExcludedEndpoint(t *testing.T) {
	excluded, unreachable := startMember(t, respondWith("b")), unusedEndpoint(t)
	p := New(Config{Endpoints: []endpoint.Endpoint{unreachable, excluded}})
	p.SetRoutes(endpoint.Routes{
		Priority: [][]endpoint.Endpoint{{unreachable}}, Actions: actions{excluded: endpoint.Close},
	})
	c := dialTCP(t, startProxy(t, p))
	_, _ = io.WriteString(c, "?")
	wantRejected(t, c)
}

// A connection is closed if its endpoint is excluded while it is being dialed.
func TestSetRoutes_ExcludesEndpointDuringDial(t *testing.T) {
	foreign := startMember(t, echo)
	p := New(Config{Endpoints: []endpoint.Endpoint{foreign}})
	p.cfg.dialContext = func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
		p.SetRoutes(endpoint.Routes{Actions: actions{foreign: endpoint.Close}})
		return dialEndpoint(ctx, ep)
	}
	c := dialTCP(t, startProxy(t, p))
	_, _ = io.WriteString(c, "?")
	wantRejected(t, c)
}

// A connection that this process dialed itself is rejected without dialing a
// member.
func TestProxy_RejectsSelfConnection(t *testing.T) {
	ep := startMember(t, echo)
	p := New(Config{Endpoints: []endpoint.Endpoint{ep}, Metrics: NewMetrics(nil),
		IsSelfConnection: func(prefix []byte) bool { return strings.Contains(string(prefix), "mark") }})
	dials := countDials(p, ep)
	address := startProxy(t, p)
	c := dialTCP(t, address)
	_, _ = io.WriteString(c, "with a mark")
	wantRejected(t, c)
	if !receivesEcho(dialTCP(t, address)) {
		t.Error("an ordinary client was not served")
	}
	if loops := rejectionCount(p, reasonLoop); loops != 1 || dials.Load() != 1 {
		t.Errorf("counted %v loop rejections and %v dials, want 1 of each", loops, dials.Load())
	}
}

func TestSetRoutes_LogsClientsOfExcludedEndpoint(t *testing.T) {
	ep := startMember(t, echo)
	var log testutil.LogBuffer
	p := New(Config{Endpoints: []endpoint.Endpoint{ep}, Logger: log.Logger()})
	if !receivesEcho(dialTCP(t, startProxy(t, p))) {
		t.Fatal("the client is not served")
	}
	for range 2 {
		p.SetRoutes(endpoint.Routes{Actions: actions{ep: endpoint.Close}})
	}
	wantDrainLogged(t, &log, ep, 1)
}

// A client that has left a member may still have the member's data in its cache.
func TestEndpointsUsedSince_IncludesClosedConns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 1)
		close(c.closable)
		time.Sleep(time.Minute)
		lastUse := time.Now()
		require.Len(t, c.EndpointsUsedSince(lastUse), 1)

		c.setAction(endpoint.Close)
		require.Empty(t, c.openAfter(time.Minute))
		require.Len(t, c.EndpointsUsedSince(lastUse), 1)
		require.Empty(t, c.EndpointsUsedSince(time.Now()))
	})
}

// The routes describe the server that is probed, so a client of another server would never be drained.
func TestDrainer_FollowsProbesToAnotherAddress(t *testing.T) {
	const inUse, other = "127.0.0.1", "127.0.0.2"
	for name, tt := range map[string]struct {
		probedAtDial, probedLater string
		wantMoved                 bool
	}{
		"the probes leave the client's server":   {inUse, other, true},
		"the probes move to the client's server": {other, inUse, false},
		"the probes always used another address": {other, other, false},
	} {
		t.Run(name, func(t *testing.T) {
			member := startMember(t, respondWith(string(encodeFrame(t, writeSettings))))
			named := endpoint.Endpoint{Scheme: "http", Address: "etcd:2379"}
			p := New(Config{Endpoints: []endpoint.Endpoint{named}})
			p.cfg.dialContext = func(ctx context.Context, _ endpoint.Endpoint) (net.Conn, error) {
				return dialEndpoint(ctx, member)
			}
			probe := func(address string) {
				p.SetRoutes(endpoint.Routes{
					Priority:        [][]endpoint.Endpoint{{named}},
					ProbedAddresses: map[endpoint.Endpoint]netip.Addr{named: netip.MustParseAddr(address)},
				})
			}
			probe(tt.probedAtDial)
			client := dialTCP(t, startProxy(t, p))
			_, _ = client.Write(newClientFrames().openStream(1, unaryMethod).bytes())
			readUntilFrame(t, client, http2.FrameSettings)

			probe(tt.probedLater)
			d := newDrainer(p)
			for range forceCloseTicks + 1 {
				d.tick()
			}
			require.Equal(t, tt.wantMoved, p.NumConnsByEndpoint()[named] == 0, "whether the client was moved")
			require.Equal(t, tt.wantMoved, slices.Contains(p.EndpointsUsedSince(time.Time{}), member),
				"whether the old server counts as used")
		})
	}
}

func TestDrainer_SparesRequestIfMemberRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCrowd(t, 1)
		close(c.closable)
		c.conns[0].request(3, "/etcdserverpb.KV/Put")
		go c.RunDrainer(t.Context())
		c.setAction(endpoint.CloseWhenIdle)
		time.Sleep(time.Second)
		c.setAction(endpoint.Keep)
		require.Len(t, c.openAfter(time.Minute), 1)
	})
}
