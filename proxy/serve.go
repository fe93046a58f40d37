package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
)

// A Listener is a [net.Listener] for client connections, together with its TLS and shutdown
// settings.
type Listener struct {
	net.Listener

	// TLSConfig returns the TLS configuration for a client. It is called for every connection. If
	// nil, clients connect in plaintext.
	TLSConfig func() *tls.Config

	// Handoff is called by [Proxy.Shutdown]. It closes the listener without dropping the
	// connections in its accept queue, and reports whether a replacement process is listening on
	// the same address. If nil, the listener is simply closed and no replacement is assumed.
	Handoff func(context.Context) bool

	hasReplacement bool // the result of Handoff
}

// Serve accepts connections on l and relays each of them to a member. It returns [ErrClosed] after
// [Proxy.Shutdown] or [Proxy.Close], or the Accept error if l is closed by other code. It always
// closes l. Serve may be called concurrently for several listeners.
func (p *Proxy) Serve(l *Listener) error {
	defer func() { _ = l.Close() }()
	if !p.addListener(l) {
		return ErrClosed
	}
	defer p.removeListener(l)

	var backoff time.Duration
	for {
		client, err := l.Accept()
		switch {
		case err == nil:
			backoff = 0
			if c := p.trackConn(client, l); c != nil {
				go p.handleConn(c)
			}
		case p.isShuttingDown():
			return ErrClosed
		case errors.Is(err, net.ErrClosed):
			return err
		default:
			// Other errors are temporary: file descriptors or memory are exhausted, or a client
			// disconnected before it was accepted. Returning would leave the address unserved until
			// the process restarts.
			p.reportAcceptError(l, err)
			backoff = min(max(2*backoff, minAcceptBackoff), maxAcceptBackoff)
			sleep(p.ctx, backoff)
		}
	}
}

// After consecutive Accept errors, the delay before the next attempt starts at minAcceptBackoff and
// doubles up to maxAcceptBackoff.
const (
	minAcceptBackoff = 5 * time.Millisecond
	maxAcceptBackoff = time.Second
)

// reportAcceptError logs a temporary Accept error on l, at most once a minute.
func (p *Proxy) reportAcceptError(l *Listener, err error) {
	if p.reportFDExhaustion(err) {
		// The client is still in the accept queue, but will most likely time out.
		p.cfg.Metrics.countRejection(reasonFDExhausted)
		p.admissions.recordRefusal(reasonFDExhausted, "", err)
		return
	}
	if p.acceptLogLimiter.Allow() {
		p.cfg.Logger.Warn("failed to accept a client connection; retrying", "address", l.Addr(), "error", err)
	}
}

// sleep blocks for the duration d or until ctx is canceled.
func sleep(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// addListener registers l. It returns false if the proxy is already closed.
func (p *Proxy) addListener(l *Listener) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return false
	}
	p.listeners[l] = struct{}{}
	return true
}

func (p *Proxy) removeListener(l *Listener) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.listeners, l)
}

func (p *Proxy) isShuttingDown() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.inShutdown
}

// trackConn registers a newly accepted client connection.
//
// If a connection limit is reached, trackConn closes the oldest evictable connection. If there is
// none, or the proxy is closed, it closes client and returns nil. This bounds memory and file
// descriptors without disconnecting established clients (the bounded resources guarantee in
// docs/design/guarantees.md).
func (p *Proxy) trackConn(client net.Conn, l *Listener) *conn {
	c := &conn{proxy: p, listener: l, accepted: client, closed: make(chan struct{}), fenced: make(chan struct{})}
	p.mu.Lock()
	if p.closed {
		p.mu.Unlock()
		p.cfg.Metrics.countRejection(reasonShutdown)
		_ = client.Close()
		return nil
	}

	// If there is no room and nothing to evict, Add returns c itself.
	evicted, exceeded := p.conns.Add(c, connlimit.ClientIP(client))
	if evicted != c {
		p.connWG.Add(1)
	}
	p.mu.Unlock()

	if exceeded != connlimit.LimitNone {
		// Report before closing, because reportConnLimit queries the evicted socket.
		p.reportConnLimit(exceeded, c, evicted)
		evicted.close()
	}
	if evicted == c {
		return nil
	}
	p.cfg.Metrics.clientConns.Inc()
	return c
}

// untrackConn closes c and reverses the effects of trackConn.
func (p *Proxy) untrackConn(c *conn) {
	c.close()
	p.cfg.Metrics.clientConns.Dec()
	p.mu.Lock()
	p.conns.Remove(c)
	if c.tapDisabled.Load() {
		p.untappedClosedAt = time.Now()
	}
	p.mu.Unlock()
	p.connWG.Done()
}

// openConns returns a snapshot of the tracked client connections.
func (p *Proxy) openConns() []*conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.conns.All()
}
