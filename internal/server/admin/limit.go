package admin

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
)

// The limits in this file bound the share of the process that anybody who can connect to a
// listener takes from the relay. None depends on the client's address, because local users
// have the same one as the kubelet.
const (
	// acceptsPerSecond is high enough that a probe behind a thousand other new connections
	// is served within half of the kubelet's timeout of one second.
	acceptsPerSecond = 2000
	acceptBurst      = 8

	// turnDuration is the time between two requests on a connection, for each open one.
	turnDuration = time.Millisecond

	// bytesPerTurn is how much a connection may send in one turn. It leaves room for a scrape
	// with a bearer token. Parsing takes time for each byte, so a larger request needs more turns.
	bytesPerTurn = 4 << 10

	// adminRequestsPerSecond applies to the requests of the admin API, which are expensive.
	adminRequestsPerSecond = 100
)

// A pacedListener limits the rate of new connections. The others wait in the kernel's queue.
type pacedListener struct {
	net.Listener
	limiter *rate.Limiter
	conns   *connLimiter
}

func newPacedListener(l net.Listener, conns *connLimiter) net.Listener {
	return pacedListener{l, rate.NewLimiter(acceptsPerSecond, acceptBurst), conns}
}

func (l pacedListener) Accept() (net.Conn, error) {
	_ = l.limiter.Wait(context.Background()) // fails only if the context ends
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &clientConn{Conn: conn, limiter: l.conns, closed: make(chan struct{})}, nil
}

// A connLimiter limits the open connections of one listener, and the rate of requests on
// each. At the limit, it evicts the connection that has gone longest without a request, so
// that a probe always gets through.
//
// The limit also keeps a flood from using up the file descriptors and the memory that the
// proxy needs for etcd clients.
type connLimiter struct {
	mu    sync.Mutex
	conns connlimit.Limiter[net.Conn]
	// numProtected counts the connections that cannot be evicted, because a handler is
	// running. That keeps a stream open, and is granted to at most half of the connections.
	numProtected int
}

func newConnLimiter(maxConns int) *connLimiter {
	return &connLimiter{conns: connlimit.Limiter[net.Conn]{MaxConns: maxConns}}
}

// A clientConn is a connection that takes turns with the others. Requests on one
// connection are handled one at a time.
type clientConn struct {
	net.Conn
	limiter       *connLimiter
	lastRequestAt time.Time
	// bytesInTurn is atomic because net/http also reads while a handler is running.
	bytesInTurn atomic.Int64

	closed    chan struct{}
	closeOnce sync.Once
}

// Read waits for the next turn whenever the client has exceeded bytesPerTurn. Charging the
// bytes to the next request would not work, because the client could reconnect instead.
func (c *clientConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b[:min(len(b), bytesPerTurn)])
	if c.bytesInTurn.Add(int64(n)) > bytesPerTurn {
		c.bytesInTurn.Store(int64(n))
		select {
		case <-time.After(c.limiter.roundDuration()):
		case <-c.closed:
			return 0, net.ErrClosed
		}
	}
	return n, err
}

// Close also interrupts a waiting Read, so that an evicted connection frees its memory at once.
func (c *clientConn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

type clientConnKey struct{}

// addConn is the [http.Server.ConnContext] callback.
func (l *connLimiter) addConn(ctx context.Context, conn net.Conn) context.Context {
	l.mu.Lock()
	evicted, exceeded := l.conns.Add(conn, netip.Addr{})
	l.mu.Unlock()
	if exceeded != connlimit.LimitNone {
		evicted.Close()
	}
	return context.WithValue(ctx, clientConnKey{}, conn)
}

// onConnState is the [http.Server.ConnState] callback.
func (l *connLimiter) onConnState(conn net.Conn, state http.ConnState) {
	if state == http.StateClosed || state == http.StateHijacked {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.conns.Remove(conn)
	}
}

// pace makes the connections take turns. The first request on a connection never waits,
// and neither does one that comes a second after the previous one, so no client can delay
// the probes or the scrapes of another.
func (l *connLimiter) pace(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn := r.Context().Value(clientConnKey{}).(*clientConn)
		if wait := time.Until(conn.lastRequestAt.Add(l.roundDuration())); wait > 0 {
			select {
			case <-time.After(wait):
			case <-r.Context().Done():
				panic(http.ErrAbortHandler) // returning would report success
			}
		}
		conn.lastRequestAt = time.Now()
		conn.bytesInTurn.Store(0)
		defer l.protect(conn)()
		next.ServeHTTP(w, r)
	})
}

func (l *connLimiter) roundDuration() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return min(time.Duration(l.conns.Len())*turnDuration, time.Second)
}

// protect keeps conn from being evicted until release is called, if there is room for that.
func (l *connLimiter) protect(conn net.Conn) (release func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns.Protect(conn)
	if l.numProtected >= l.conns.MaxConns/2 {
		l.conns.Unprotect(conn) // it is now last in the order of eviction
		return func() {}
	}
	l.numProtected++
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.numProtected--
		l.conns.Unprotect(conn)
	}
}

// limitRate makes requests wait, so that all of them together have a bounded rate. It
// rejects those that would have to wait for long.
func limitRate(limiter *rate.Limiter, next http.Handler) http.Handler {
	const maxWait = 3 * time.Second
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), maxWait)
		defer cancel()
		if limiter.Wait(ctx) != nil {
			writeText(w, http.StatusTooManyRequests, "Another client is flooding this listener with requests.\n")
			return
		}
		next.ServeHTTP(w, r)
	})
}
