package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testTimeout limits how long a test waits for an expected event. Only a
// failing test waits this long.
const testTimeout = 60 * time.Second

// startProxy serves p on a free loopback port and returns the address. The
// proxy is closed when the test ends.
func startProxy(t testing.TB, p *Proxy) string {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	serveOn(t, p, l)
	return l.Addr().String()
}

func serveOn(t testing.TB, p *Proxy, l net.Listener) { serveListener(t, p, &Listener{Listener: l}) }

// servePipes relays one client to one member over in-memory pipes, as synctest
// requires. It returns the client's and the member's ends.
func servePipes(t testing.TB, p *Proxy) (client, member net.Conn) {
	client, proxySide := net.Pipe()
	member, proxyToMember := net.Pipe()
	p.setEndpoints([]endpoint.Endpoint{{Address: "pipe"}})
	p.cfg.dialContext = func(context.Context, endpoint.Endpoint) (net.Conn, error) {
		return socketPipe{proxyToMember}, nil
	}
	l := newFakeListener()
	l.accepts <- acceptResult{conn: proxySide}
	serveOn(t, p, l)
	return client, member
}

// A socketPipe is a pipe whose reads fail like those of a socket once it is closed.
type socketPipe struct{ net.Conn }

func (p socketPipe) Read(b []byte) (int, error) {
	n, err := p.Conn.Read(b)
	if errors.Is(err, io.ErrClosedPipe) {
		err = net.ErrClosed
	}
	return n, err
}

// setEndpoints changes the configured endpoints of a proxy that is not serving yet.
func (p *Proxy) setEndpoints(endpoints []endpoint.Endpoint) {
	p.cfg.Endpoints = endpoints
	p.routes.Store(p.cfg.initialRoutes())
	p.cfg.Metrics.initLabels(endpoints, p.cfg.KnownMethods)
}

// serveListener serves p on l. When the test ends, it closes p and checks that
// Serve returns ErrClosed.
func serveListener(t testing.TB, p *Proxy, l *Listener) {
	serveErr := make(chan error, 1)
	go func() { serveErr <- p.Serve(l) }()
	t.Cleanup(func() {
		p.Close()
		if err := <-serveErr; !errors.Is(err, ErrClosed) {
			t.Errorf("Serve returned %v, want %v", err, ErrClosed)
		}
	})
}

// startMember starts a TCP server that simulates an etcd member. It passes
// each connection to handle, and closes the connection when handle returns.
func startMember(t testing.TB, handle func(net.Conn)) endpoint.Endpoint {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	return startMemberOn(t, l, handle)
}

// startMemberOn is like startMember, but accepts connections on l.
func startMemberOn(t testing.TB, l net.Listener, handle func(net.Conn)) endpoint.Endpoint {
	t.Helper()
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			stop := context.AfterFunc(t.Context(), func() { _ = c.Close() })
			wg.Go(func() {
				defer stop()
				defer c.Close()
				handle(c)
			})
		}
	})
	t.Cleanup(func() {
		_ = l.Close()
		wg.Wait()
	})
	return endpoint.Endpoint{Scheme: "http", Address: l.Addr().String()}
}

// unusedEndpoint returns a loopback endpoint on which nothing is listening. It is not on 127.0.0.1,
// where the kernel could give the port to the next listener, such as the proxy under test.
func unusedEndpoint(t testing.TB) endpoint.Endpoint {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.2:0")
	require.NoError(t, err)
	defer l.Close()
	return endpoint.Endpoint{Scheme: "http", Address: l.Addr().String()}
}

// echo writes back everything that it reads from c, until EOF.
func echo(c net.Conn) { _, _ = io.Copy(c, c) }

// respondWith returns a member handler that writes name to each connection and
// then discards its input.
func respondWith(name string) func(net.Conn) {
	return func(c net.Conn) {
		_, _ = io.WriteString(c, name)
		_, _ = io.Copy(io.Discard, c)
	}
}

func dialTCP(t testing.TB, address string) *net.TCPConn {
	t.Helper()
	c, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	require.NoError(t, c.SetDeadline(time.Now().Add(testTimeout)))
	return c.(*net.TCPConn)
}

// readMemberName connects to the proxy as an HTTP/2 client, and returns the
// one-byte name that a respondWith member sends.
func readMemberName(t testing.TB, address string) string {
	t.Helper()
	return readMemberNameAfter(t, address, http2.ClientPreface)
}

// readMemberNameAfter is like readMemberName, but sends request. The proxy does
// not dial a member before the client has sent something.
func readMemberNameAfter(t testing.TB, address, request string) string {
	t.Helper()
	c := dialTCP(t, address)
	defer func() { _ = c.Close() }()
	b := make([]byte, 1)
	_, _ = io.WriteString(c, request)
	_, err := io.ReadFull(c, b)
	require.NoError(t, err, "reading the member's name")
	return string(b)
}

// eventually polls a condition until it holds, and fails the test on timeout.
var eventually = testutil.Eventually

// testTimeouts are long enough not to expire on a heavily loaded machine.
var testTimeouts = timeouts{testTimeout, testTimeout, testTimeout, testTimeout}

// countDials counts the attempts of p to connect to ep. Call it before p serves.
func countDials(p *Proxy, ep endpoint.Endpoint) *atomic.Int64 {
	dials, dial := new(atomic.Int64), p.cfg.dialContext
	p.cfg.dialContext = func(ctx context.Context, target endpoint.Endpoint) (net.Conn, error) {
		if target == ep {
			dials.Add(1)
		}
		return dial(ctx, target)
	}
	return dials
}

// countBytes returns a member handler that counts and discards its input.
func countBytes(total *atomic.Int64) func(net.Conn) {
	return func(c net.Conn) {
		for buf := make([]byte, 4<<10); ; {
			n, err := c.Read(buf)
			total.Add(int64(n))
			if err != nil {
				return
			}
		}
	}
}

// waitForConn waits until a connection of p has a member and satisfies cond.
func waitForConn(t *testing.T, p *Proxy, event string, cond func(*conn) bool) {
	t.Helper()
	eventually(t, event, func() bool {
		return slices.ContainsFunc(p.openConns(), func(c *conn) bool {
			_, ok := c.memberEndpoint()
			return ok && cond(c)
		})
	})
}

// dialEndpoint connects as a Proxy does by default.
func dialEndpoint(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
	return rawconn.NewDialer(net.DefaultResolver.LookupHost).Dial(ctx, ep.Network(), ep.Address)
}
