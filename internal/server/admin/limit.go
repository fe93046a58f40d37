package admin

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"sync"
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

	// adminRequestsPerSecond applies to the requests of the admin API, which are expensive.
	adminRequestsPerSecond = 100
)

// A pacedListener limits the rate of new connections. The others wait in the kernel's queue.
type pacedListener struct {
	net.Listener
	limiter *rate.Limiter
}

func newPacedListener(l net.Listener) net.Listener {
	return pacedListener{l, rate.NewLimiter(acceptsPerSecond, acceptBurst)}
}

func (l pacedListener) Accept() (net.Conn, error) {
	_ = l.limiter.Wait(context.Background()) // fails only if the context ends
	return l.Listener.Accept()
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

// A clientConn is a connection as the context of its requests holds it. Requests on one
// connection are handled one at a time.
type clientConn struct {
	net.Conn
	lastRequestAt time.Time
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
	return context.WithValue(ctx, clientConnKey{}, &clientConn{Conn: conn})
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
		defer l.protect(conn.Conn)()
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
