package proxy

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// countingDialer returns a dial function that increments n for every dial.
func countingDialer(n *atomic.Int64) func(context.Context, endpoint.Endpoint) (net.Conn, error) {
	return func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
		n.Add(1)
		return dialEndpoint(ctx, ep)
	}
}

// rejectionCount returns the number of client connections that p has rejected
// for the given reason.
func rejectionCount(p *Proxy, reason string) float64 {
	return promtest.ToFloat64(p.cfg.Metrics.rejectedConns.WithLabelValues(reason))
}

// receivesEcho writes one byte to c and reports whether a byte comes back,
// which shows that c is relayed to an echo member.
func receivesEcho(c net.Conn) bool {
	_, _ = io.WriteString(c, "x")
	_, err := io.ReadFull(c, make([]byte, 1))
	return err == nil
}

// discardAll is a member handler that reads everything and never responds.
func discardAll(c net.Conn) { _, _ = io.Copy(io.Discard, c) }

// wantRejected checks that the proxy closes c without sending any data.
func wantRejected(t *testing.T, c net.Conn) {
	t.Helper()
	n, err := c.Read(make([]byte, 1))
	assert.Zero(t, n, "bytes read from a rejected connection")
	if assert.Error(t, err, "the connection must be closed") {
		assert.NotErrorIs(t, err, context.DeadlineExceeded, "the connection must be closed")
	}
}

// verifyNoLeaks waits until all client connections have closed, closes p, and
// checks that no connection state, gauge value or tap memory remains.
func verifyNoLeaks(t *testing.T, p *Proxy) {
	t.Helper()
	eventually(t, "all connections to close", func() bool { return promtest.ToFloat64(p.cfg.Metrics.clientConns) == 0 })
	p.Close()

	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.conns.All()); n != 0 {
		t.Errorf("%d connections are still tracked", n)
	}
	for _, ep := range p.cfg.Endpoints {
		for _, tapLabel := range []string{tapEnabledLabel, tapDisabledLabel} {
			if n := promtest.ToFloat64(p.cfg.Metrics.memberConns.WithLabelValues(ep.String(), tapLabel)); n != 0 {
				t.Errorf("%v connections to %s are still counted as %s", n, ep, tapLabel)
			}
		}
	}
}

// When MaxConnections clients have received responses, further connections are
// rejected without dialing a member until one of them closes.
func TestProxy_EnforcesMaxConnections(t *testing.T) {
	const maxConns = 3
	var dials atomic.Int64
	p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}, dialContext: countingDialer(&dials),
		Metrics:        NewMetrics(nil),
		MaxConnections: maxConns})
	address := startProxy(t, p)
	var conns []net.Conn
	for len(conns) < maxConns {
		c := dialTCP(t, address)
		if !receivesEcho(c) {
			t.Fatalf("connection %d of %d was rejected", len(conns)+1, maxConns)
		}
		conns = append(conns, c)
	}

	for i := range 5 {
		wantRejected(t, dialTCP(t, address))
		if got := rejectionCount(p, reasonConnLimit); got != float64(i+1) {
			t.Errorf("counted %v rejections, want %d", got, i+1)
		}
	}
	if got := dials.Load(); got != maxConns {
		t.Errorf("%d dials, want %d", got, maxConns)
	}

	for _, c := range conns { // closing each connection makes room for a new one
		_ = c.Close()
		eventually(t, "the connection to be released", func() bool { return len(p.openConns()) == maxConns-1 })
		if again := dialTCP(t, address); !receivesEcho(again) {
			t.Error("a new connection was rejected although there is room")
		}
	}
	if got := dials.Load(); got != 2*maxConns {
		t.Errorf("%d dials, want %d", got, 2*maxConns)
	}
	p.Close()
	verifyNoLeaks(t, p)
}

// Connections that send nothing, or only the start of a request or handshake,
// cannot lock out real clients. The oldest of them is evicted for each new
// connection, and an established client is never evicted.
func TestEviction_SparesEstablishedClients(t *testing.T) {
	const maxConns, numStalled = 20, 100
	pki := newPKI(t)
	for name, tc := range map[string]struct {
		useTLS bool
		input  string
	}{
		"no data":                   {},
		"partial preface":           {input: http2.ClientPreface[:12]},
		"partial request":           {input: "G"}, // forwarded to the member, which waits for the rest
		"no data on a TLS listener": {useTLS: true},
		"partial ClientHello":       {useTLS: true, input: string(pki.clientHello[:50])},
		"only a ClientHello":        {useTLS: true, input: string(pki.clientHello)},
	} {
		t.Run(name, func(t *testing.T) {
			var log testutil.LogBuffer
			p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
				b := make([]byte, 1)
				for {
					if _, err := c.Read(b); err != nil {
						return
					}
					if b[0] == 'x' { // marks the end of a request
						_, _ = c.Write(b)
					}
				}
			})}, Metrics: NewMetrics(nil), MaxConnections: maxConns, Logger: log.Logger()})
			l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
			require.NoError(t, err)
			listener := &Listener{Listener: l}
			newClient := func() net.Conn { return dialTCP(t, l.Addr().String()) }
			if tc.useTLS {
				listener.TLSConfig = func() *tls.Config { return pki.serverConfig("h2") }
				newClient = func() net.Conn { return tls.Client(dialTCP(t, l.Addr().String()), pki.clientConfig("h2")) }
			}
			serveListener(t, p, listener)

			established := newClient() // stays idle, like a watch
			if !receivesEcho(established) {
				t.Fatal("the first client was not served")
			}
			for range numStalled {
				_, _ = io.WriteString(dialTCP(t, l.Addr().String()), tc.input)
			}
			eventually(t, "the stalled connections to be accepted", func() bool {
				return rejectionCount(p, reasonConnLimit) == numStalled+1-maxConns
			})

			for range maxConns / 2 {
				if !receivesEcho(newClient()) {
					t.Fatal("stalled connections locked out a new client")
				}
			}
			if !receivesEcho(established) {
				t.Error("an established client was evicted")
			}
			if n := log.Count("client connection limit reached"); n != 1 {
				t.Errorf("the limit was logged %d times, want once", n)
			}
			p.Close()
			verifyNoLeaks(t, p)
		})
	}
}

// Reaching the per-IP limit does not affect clients at other addresses.
func TestProxy_EnforcesMaxConnectionsPerIP(t *testing.T) {
	const maxConns = 2
	var dials atomic.Int64
	p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}, dialContext: countingDialer(&dials),
		Metrics: NewMetrics(nil), MaxConnectionsPerIP: maxConns})
	address := startProxy(t, p)
	dialFrom := func(ip string) *net.TCPConn {
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
		c, err := d.DialContext(t.Context(), "tcp", address)
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() })
		return c.(*net.TCPConn)
	}

	var last net.Conn
	for _, ip := range []string{"127.0.0.1", "127.0.0.2"} {
		for range maxConns {
			c := dialFrom(ip)
			if !receivesEcho(c) {
				t.Fatalf("a connection from %s was rejected", ip)
			}
			last = c
		}
		wantRejected(t, dialFrom(ip))
	}
	if got := rejectionCount(p, reasonPerIPLimit); got != 2 {
		t.Errorf("counted %v rejections, want 2", got)
	}

	_ = last.Close()
	eventually(t, "the connection to be released", func() bool { return len(p.openConns()) == 2*maxConns-1 })
	wantRejected(t, dialFrom("127.0.0.1"))
	if !receivesEcho(dialFrom("127.0.0.2")) {
		t.Error("a new connection from 127.0.0.2 was rejected although there is room")
	}
	if got := dials.Load(); got != 2*maxConns+1 {
		t.Errorf("%d dials, want one for each accepted client", got)
	}
	p.Close()
	verifyNoLeaks(t, p)
}

// A client that stalls before a member is dialed is rejected when the handshake
// or first-bytes timeout expires. The test uses synctest, so the times are
// exact.
func TestProxy_TimesOutStalledClients(t *testing.T) {
	const timeout = 10 * time.Second
	pki := newPKI(t)
	for name, tc := range map[string]struct {
		useTLS       bool
		client       func(c net.Conn)
		wantDuration time.Duration
		wantReason   string
	}{
		"sends nothing": {false, func(net.Conn) {}, timeout, reasonNoData},
		"disconnects": {false, func(c net.Conn) {
			time.Sleep(time.Second)
			_ = c.Close()
		}, time.Second, reasonNoData},
		"slow preface": {false, func(c net.Conn) {
			for _, b := range []byte(http2.ClientPreface[:8]) {
				time.Sleep(timeout / 9)
				_, _ = c.Write([]byte{b})
			}
		}, timeout, reasonNoData},
		"TCP health check on a TLS listener": {true, func(c net.Conn) { _ = c.Close() }, 0, reasonNoData},
		"no handshake":                       {true, func(net.Conn) {}, timeout, reasonNoData},
		"plaintext on a TLS listener": {true, func(c net.Conn) {
			_, _ = io.WriteString(c, "GET /version HTTP/1.1\r\n\r\n")
		},
			0, reasonTLSHandshake},
		"slow ClientHello": {true, func(c net.Conn) {
			for _, b := range pki.clientHello {
				time.Sleep(timeout / 9)
				if _, err := c.Write([]byte{b}); err != nil {
					return
				}
			}
		}, timeout, reasonTLSHandshake},
		"no data after the handshake": {true, func(c net.Conn) {
			time.Sleep(timeout / 2)
			_ = tls.Client(c, pki.clientConfig("h2")).Handshake()
		}, timeout + timeout/2, reasonNoData},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, proxySide := net.Pipe()
				defer client.Close()
				var dials atomic.Int64
				var log testutil.LogBuffer
				p := New(Config{Endpoints: []endpoint.Endpoint{{Scheme: "http", Address: "127.0.0.1:1"}},
					dialContext: countingDialer(&dials), Metrics: NewMetrics(nil), Logger: log.Logger(),
					timeouts: timeouts{handshake: timeout, firstBytes: timeout}})
				l := newFakeListener()
				l.accepts <- acceptResult{conn: proxySide}
				listener := &Listener{Listener: l}
				if tc.useTLS {
					listener.TLSConfig = func() *tls.Config { return pki.serverConfig("h2", "http/1.1") }
				}

				start := time.Now()
				serveListener(t, p, listener)
				var wg sync.WaitGroup
				wg.Go(func() {
					tc.client(client)
					_, _ = io.Copy(io.Discard, client) // the proxy may send a TLS alert
				})
				synctest.Wait()
				for len(p.openConns()) > 0 && time.Since(start) < 10*timeout {
					time.Sleep(time.Millisecond)
				}

				if took := time.Since(start); took < tc.wantDuration || took > tc.wantDuration+2*time.Millisecond {
					t.Errorf("the connection was closed after %v, want %v", took, tc.wantDuration)
				}
				if got := rejectionCount(p, tc.wantReason); got != 1 || dials.Load() != 0 {
					t.Errorf("counted %v rejections with reason %s, want 1; %d dials, want none", got,
						tc.wantReason, dials.Load())
				}
				if warned := log.Count("WARN") > 0; warned != (tc.wantReason == reasonTLSHandshake) {
					t.Errorf("want a warning if and only if a handshake failed, got the log %q", log.String())
				}
				verifyNoLeaks(t, p)
				_ = client.Close()
				wg.Wait()
			})
		})
	}
}

// The default timeouts are at least as long as clients wait for a connection.
// The proxy itself may be the slow side, for example during a thousand
// concurrent handshakes.
func TestProxy_DefaultTimeoutsOutlastClientTimeouts(t *testing.T) {
	const clientTimeout = 20 * time.Second // the connect timeout of kube-apiserver and gRPC
	pki := newPKI(t)
	synctest.Test(t, func(t *testing.T) {
		clientSide, proxySide := net.Pipe()
		proxyToMember, memberSide := net.Pipe()
		dial := func(ctx context.Context, _ endpoint.Endpoint) (net.Conn, error) {
			sleep(ctx, clientTimeout)
			return proxyToMember, ctx.Err()
		}
		p := New(Config{Endpoints: []endpoint.Endpoint{{Address: "pipe"}}, dialContext: dial})
		l := newFakeListener()
		l.accepts <- acceptResult{conn: proxySide}
		serveListener(t, p, &Listener{Listener: l, TLSConfig: func() *tls.Config { return pki.serverConfig("h2") }})
		go echo(memberSide)

		time.Sleep(clientTimeout)
		client := tls.Client(clientSide, pki.clientConfig("h2"))
		if !receivesEcho(client) {
			t.Error("the client was rejected")
		}

		go func() { _, _ = io.Copy(io.Discard, client) }() // consume the close_notify alert
		p.Close()
		_ = client.Close()
		_ = memberSide.Close()
	})
}

// There is no idle timeout after a client's first bytes, because a watch may be
// idle indefinitely.
func TestProxy_KeepsIdleConnsOpen(t *testing.T) {
	pki := newPKI(t)
	for _, useTLS := range []bool{false, true} {
		t.Run(fmt.Sprintf("tls=%t", useTLS), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				client, proxySide := net.Pipe()
				proxyToMember, memberSide := net.Pipe()
				p := New(Config{Endpoints: []endpoint.Endpoint{{Address: "pipe"}},
					dialContext: func(context.Context, endpoint.Endpoint) (net.Conn, error) {
						return proxyToMember, nil
					}})
				l := newFakeListener()
				l.accepts <- acceptResult{conn: proxySide}
				listener := &Listener{Listener: l}
				if useTLS {
					listener.TLSConfig = func() *tls.Config { return pki.serverConfig("h2") }
					client = tls.Client(client, pki.clientConfig("h2"))
				}
				serveListener(t, p, listener)
				go echo(memberSide)

				for range 3 {
					if !receivesEcho(client) {
						t.Fatal("the idle connection was closed")
					}
					time.Sleep(31 * 24 * time.Hour)
				}

				go func() { _, _ = io.Copy(io.Discard, client) }() // consume the close_notify alert
				p.Close()
				_ = client.Close()
				_ = memberSide.Close()
			})
		})
	}
}

// Connections that send nothing use a file descriptor and little memory each,
// never reach a member, and do not prevent other clients from being served.
func TestProxy_BoundsMemoryOfSilentConns(t *testing.T) {
	// The limit includes the client's end and the goroutine stacks, of which a
	// handshake has two.
	const numConns, maxBytesPerConn = 1000, 20 << 10
	pki := newPKI(t)
	for _, useTLS := range []bool{false, true} {
		t.Run(fmt.Sprintf("tls=%t", useTLS), func(t *testing.T) {
			var dials atomic.Int64
			p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}, dialContext: countingDialer(&dials),
				Inspect: inspectAll,
				Metrics: NewMetrics(nil)})
			l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
			require.NoError(t, err)
			listener := &Listener{Listener: l}
			if useTLS {
				listener.TLSConfig = func() *tls.Config { return pki.serverConfig("h2") }
			}
			serveListener(t, p, listener)

			before := memoryInUse()
			clients := make([]net.Conn, numConns)
			for i := range clients {
				clients[i] = dialTCP(t, l.Addr().String())
				if useTLS {
					_, _ = clients[i].Write(pki.clientHello[:50]) // an incomplete ClientHello
				}
			}
			eventually(t, "all connections to be accepted", func() bool { return len(p.openConns()) == numConns })
			if perConn := (memoryInUse() - before) / numConns; perConn > maxBytesPerConn {
				t.Errorf("a silent connection holds %d bytes, want at most %d", perConn, maxBytesPerConn)
			}

			if useTLS {
				goodClient := tls.Client(dialTCP(t, l.Addr().String()), pki.clientConfig("h2"))
				if !receivesEcho(goodClient) {
					t.Error("a well-behaved client was not served")
				}
			} else if !receivesEcho(dialTCP(t, l.Addr().String())) {
				t.Error("a well-behaved client was not served")
			}
			if dials.Load() != 1 {
				t.Errorf("%d dials, want one for the well-behaved client", dials.Load())
			}

			for _, c := range clients {
				_ = c.Close()
			}
			eventually(t, "the silent connections to close", func() bool { return len(p.openConns()) <= 1 })
			p.Close()
			verifyNoLeaks(t, p)
		})
	}
}

// memoryInUse returns the size of the live heap and the goroutine stacks.
func memoryInUse() int64 {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its items until the second collection
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}
