package admin

import (
	"bytes"
	"context"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
)

// The listeners are unauthenticated and share a process with the proxy, so the limits in this file
// bound the CPU time and memory that a flood can take away from etcd's clients. They must do so
// without failing health probes. Per-address limits would not work, because a local attacker has
// the same address as the kubelet.
//
// Instead, connections take turns. A turn is one request of limited size, and each connection gets
// one turn per round. A round lasts turnDuration for each open connection: with 200 connections,
// each may send a request every 200 ms, or 1,000 requests per second in total.
const (
	// acceptsPerSecond limits the rate of new connections. A probe that is queued behind 1,000
	// other connections is still accepted in 0.5 s, half of the kubelet's default timeout.
	acceptsPerSecond = 2000
	acceptBurst      = 8

	// turnDuration is how much each open connection adds to the length of a round.
	turnDuration = time.Millisecond

	// These limit the [parsedSize] of a request, including its body. A scrape needs room for a bearer
	// token. The admin listeners leave room for 12 KB of cookies, because a browser sends the cookies
	// of every application on localhost.
	maxMetricsRequestSize = 8 << 10
	maxAdminRequestSize   = 16 << 10

	// fieldOverhead is about how many bytes a parsed field takes in addition to its text.
	fieldOverhead = 100

	// adminRequestsPerSecond limits the combined rate of all requests to the admin listeners,
	// except for health probes. These requests are expensive to serve.
	adminRequestsPerSecond = 100
)

var errRequestTooLarge = errors.New("request too large")

// A pacedListener limits the rate at which connections are accepted, and wraps each in a
// [clientConn]. Excess connections wait in the kernel's accept queue.
type pacedListener struct {
	net.Listener
	limiter        *rate.Limiter
	maxRequestSize int64
}

func newPacedListener(l net.Listener, maxRequestSize int64) net.Listener {
	return pacedListener{l, rate.NewLimiter(acceptsPerSecond, acceptBurst), maxRequestSize}
}

func (l pacedListener) Accept() (net.Conn, error) {
	_ = l.limiter.Wait(context.Background()) // fails only if the context ends
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &clientConn{Conn: conn, maxRequestSize: l.maxRequestSize, closed: make(chan struct{})}, nil
}

// A connLimiter limits the open connections of one listener, and the rate of requests on
// each. At the limit, it evicts the connection that has gone longest without a request, so
// that a probe always gets through.
//
// The limit also keeps a flood from using up the file descriptors and the memory that the
// proxy needs for etcd clients.
type connLimiter struct {
	mu    sync.Mutex // guards conns and numExempt
	conns connlimit.Limiter[net.Conn]

	// numExempt counts the connections that are exempt from eviction because a handler is
	// running on them. See exempt.
	numExempt int
}

func newConnLimiter(maxConns int) *connLimiter {
	return &connLimiter{conns: connlimit.Limiter[net.Conn]{MaxConns: maxConns}}
}

// A clientConn is an accepted connection, together with the state of its current turn.
//
// The state needs no lock. net/http reads in the background while a handler is running, but it never
// starts two reads at once, and it calls onConnState for an idle connection when neither is running.
type clientConn struct {
	net.Conn
	maxRequestSize int64

	turnAt      time.Time // when the turn begins; zero for the first request, which never waits
	requestSize int64     // the parsedSize of the input in this turn

	closed    chan struct{}
	closeOnce sync.Once
}

// Read holds back input until the connection's turn, so that a waiting request stays in the socket
// instead of taking up memory in its parsed form.
//
// Read fails once the client has exceeded maxRequestSize, and net/http then closes the connection.
// [http.Server.MaxHeaderBytes] would not be enough, because it counts only the text: 19 KB of tiny
// headers take hundreds of KB once they are parsed.
func (c *clientConn) Read(b []byte) (int, error) {
	// net/http ignores an error in the middle of a line and reads again, which must not block.
	if c.requestSize > c.maxRequestSize {
		return 0, errRequestTooLarge
	}

	// Read before waiting, to notice at once if the client has disconnected.
	n, err := c.Conn.Read(b)
	if n == 0 {
		return 0, err
	}
	if err := c.waitForTurn(); err != nil {
		return 0, err
	}

	c.requestSize += parsedSize(b[:n])
	if c.requestSize > c.maxRequestSize {
		return 0, errRequestTooLarge
	}
	return n, err
}

// waitForTurn returns once the turn has begun, or fails if the connection is closed first.
func (c *clientConn) waitForTurn() error {
	wait := time.Until(c.turnAt)
	if wait <= 0 {
		return nil
	}
	select {
	case <-time.After(wait):
		return nil
	case <-c.closed:
		return net.ErrClosed
	}
}

// Close closes the connection and interrupts waitForTurn, so that an evicted connection frees its
// memory at once.
func (c *clientConn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

// parsedSize estimates how many bytes of memory input takes once it has been parsed. A field
// can be a header line, an element of a list such as the Trailer header, or a query parameter.
func parsedSize(input []byte) int64 {
	size := len(input)
	for _, separator := range []byte("\n,&") {
		size += fieldOverhead * bytes.Count(input, []byte{separator})
	}
	return int64(size)
}

// clientConnKey is the context key for a request's *clientConn.
type clientConnKey struct{}

// addConn is the [http.Server.ConnContext] callback. It starts tracking conn, evicts a connection
// if the listener is full, and stores conn in the context for pace.
func (l *connLimiter) addConn(ctx context.Context, conn net.Conn) context.Context {
	l.mu.Lock()
	evicted, exceeded := l.conns.Add(conn, netip.Addr{}) // no per-address limit
	l.mu.Unlock()

	if exceeded != connlimit.LimitNone {
		evicted.Close()
	}
	return context.WithValue(ctx, clientConnKey{}, conn)
}

// onConnState is the [http.Server.ConnState] callback. It schedules a connection's next turn after
// each response, and stops tracking connections that the server is done with.
//
// A round lasts at most a second, so a flood cannot make ordinary probes or scrapes wait for a turn.
func (l *connLimiter) onConnState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateIdle:
		c := conn.(*clientConn)
		c.turnAt, c.requestSize = time.Now().Add(l.roundDuration()), 0
	case http.StateClosed, http.StateHijacked:
		l.mu.Lock()
		defer l.mu.Unlock()
		l.conns.Remove(conn)
	}
}

// pace returns a handler that serves each request in its connection's turn, and exempts the
// connection meanwhile.
func (l *connLimiter) pace(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// A pipelined request has not waited in Read if net/http already had it in its buffer.
		conn := r.Context().Value(clientConnKey{}).(*clientConn)
		if conn.waitForTurn() != nil {
			panic(http.ErrAbortHandler) // a plain return would send 200 OK
		}

		defer l.exempt(conn)()
		next.ServeHTTP(w, r)
	})
}

// roundDuration returns how long a connection currently has to wait between two turns.
func (l *connLimiter) roundDuration() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return min(time.Duration(l.conns.Len())*turnDuration, time.Second)
}

// exempt keeps conn from being evicted until release is called, so that a flood of connections does
// not cut off a long response such as a log stream. At most half of the connection limit can be
// exempt, which leaves connections to evict when a probe arrives. Beyond that, conn only moves
// to the back of the eviction queue.
func (l *connLimiter) exempt(conn net.Conn) (release func()) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// Call Exempt even if there is no room, because MarkEvictable requeues only an exempt
	// connection.
	l.conns.Exempt(conn)
	if l.numExempt >= l.conns.MaxConns/2 {
		l.conns.MarkEvictable(conn)
		return func() {}
	}

	l.numExempt++
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.numExempt--
		l.conns.MarkEvictable(conn)
	}
}

// limitRate returns a handler that delays requests to keep their combined rate within limiter's
// limit. A request that would have to wait for more than three seconds gets status 429 instead.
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
