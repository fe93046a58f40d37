package proxy

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// newDecoder returns a [Config.Inspect] with the real decoder and its consumers. They know of no member.
func newDecoder(hasGate bool) inspectFunc { return decodeWith(newDetector(hasGate)) }

func newDetector(hasGate bool) *shadow.Detector {
	return shadow.New(shadow.Config{
		WaitForMajority: hasGate, OnEvent: func(incident.Event) {}, Redactor: redact.New(nil, false),
		Registerer: prometheus.NewRegistry(), Logger: slog.New(slog.DiscardHandler),
	}, cluster.NewTracker(cluster.Config{}))
}

func decodeWith(detector *shadow.Detector) inspectFunc {
	return func(info inspect.Conn) (inspect.Handler, Gate) {
		c := detector.NewConn(info)
		if c.Gate == nil {
			return c, nil
		}
		return c, c.Gate
	}
}

func gatewayRequest(path, body string) string {
	return fmt.Sprintf("POST /v3/%s HTTP/1.1\r\nHost: etcd\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body)
}

// A pipeGateway relays any number of connections over in-memory pipes, in simulated time.
type pipeGateway struct {
	t        *testing.T
	listener *fakeListener
	dials    chan net.Conn
}

func servePipeGateway(t *testing.T, p *Proxy) *pipeGateway {
	g := &pipeGateway{t, newFakeListener(), make(chan net.Conn, 1)}
	p.setEndpoints([]endpoint.Endpoint{{Address: "pipe"}})
	p.cfg.dialContext = func(context.Context, endpoint.Endpoint) (net.Conn, error) { return <-g.dials, nil }
	serveOn(t, p, g.listener)
	return g
}

// A gatewayConn is like a scriptedConn for HTTP/1.1.
type gatewayConn struct {
	t                          *testing.T
	client, member             net.Conn
	received, receivedByMember testutil.LogBuffer
	isMemberClosed             atomic.Bool
}

// connect opens a connection, whose client must send something before the next one is opened.
func (g *pipeGateway) connect() *gatewayConn {
	client, proxySide := net.Pipe()
	member, proxyToMember := net.Pipe()
	g.dials <- proxyToMember
	g.listener.accepts <- acceptResult{conn: proxySide}

	c := &gatewayConn{t: g.t, client: client, member: member}
	go func() { _, _ = io.Copy(&c.received, client) }()
	go func() {
		_, _ = io.Copy(&c.receivedByMember, member)
		c.isMemberClosed.Store(true)
	}()
	return c
}

// send writes text to c.client or c.member, and waits for the proxy to handle it.
func (c *gatewayConn) send(from net.Conn, text string) {
	c.t.Helper()
	if _, err := io.WriteString(from, text); err != nil {
		c.t.Fatal(err)
	}
	synctest.Wait()
}
