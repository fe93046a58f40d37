package proxy

import (
	"net"
	"runtime/debug"
	"time"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// MaxHold limits each wait for a [Gate]. A response that spans several reads can wait once for
// each. The proxy runs the timer itself, so a gate that never decides can't hang a client.
const MaxHold = time.Second

// A Gate decides when the responses of one connection may be relayed.
// Its methods must not block: the proxy does the waiting.
//
// Poll, Expire and Discard are called by the goroutine that relays responses, after the connection's
// inspectors have seen the bytes.
type Gate interface {
	// Poll returns nil if all responses seen so far may be relayed. Otherwise it returns a channel
	// that is closed when Poll should be called again.
	Poll() <-chan struct{}

	// Expire ends a wait that has lasted [MaxHold], and reports whether the held bytes may be
	// relayed anyway. If not, the connection is closed.
	Expire() bool

	// Discard ends a wait during which the connection was fenced or closed. The held bytes are dropped.
	Discard()
}

// writeThroughGate writes b, which the tap has seen, to the client if the gate allows it.
func (c *conn) writeThroughGate(b []byte) error {
	switch mayRelay := c.awaitGate(); {
	case c.isFenced():
		c.dropResponse()
	case !mayRelay:
		c.close()
	default:
		return c.protocol.writeToClient(b)
	}
	return net.ErrClosed
}

// awaitGate waits for the gate, and reports whether the bytes that the tap has just seen may be
// relayed.
func (c *conn) awaitGate() (mayRelay bool) {
	// Fail open if the gate panics. The tap has to stop too, because it would keep calling the
	// gate's inspectors.
	defer func() {
		if recover() != nil {
			c.gate = nil
			mayRelay = true
			c.disableTap(tap.ReasonPanic, debug.Stack())
			c.tap.Close()
		}
	}()

	changed := c.gate.Poll()
	if changed == nil {
		return true
	}

	timer := time.NewTimer(MaxHold)
	defer timer.Stop()
	for ; changed != nil; changed = c.gate.Poll() {
		select {
		case <-changed:
		case <-timer.C:
			return c.gate.Expire()
		case <-c.fenced:
			c.gate.Discard()
			return false
		case <-c.closed:
			c.gate.Discard()
			return false
		}
	}
	return true
}

// UntappedConns returns the number of open connections without a working tap, whose responses no
// [Gate] sees. lastAt is the last time that such a connection was open: the current time if n > 0,
// and zero if there has never been one.
func (p *Proxy) UntappedConns() (n int, lastAt time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	lastAt = p.untappedClosedAt
	for _, c := range p.conns.All() {
		if c.tapDisabled.Load() {
			n++
			lastAt = time.Now()
		}
	}
	return n, lastAt
}
