package proxy

import (
	"runtime/debug"
	"time"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// MaxHold is how long the proxy waits for a [Gate].
const MaxHold = time.Second

// A Gate decides when the responses of one connection may be relayed. It sees them before
// the client does. Its methods must not block: the proxy does the waiting.
type Gate interface {
	// StartCall is a [tap.Inspector].
	StartCall(method string) tap.CallInspector
	// Poll returns nil if the responses so far may be relayed, and otherwise a channel that
	// is closed when it should be asked again.
	Poll() <-chan struct{}
	// Expire is called after [MaxHold]. If it returns false, the connection is closed.
	Expire() bool
	// Discard is called instead if the connection is closed during the wait.
	Discard()
}

// awaitGate reports whether the bytes that the tap has just seen may be relayed. If the
// gate panics, they may, and the connection continues without the tap.
func (c *conn) awaitGate() (mayRelay bool) {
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
		case <-c.closed:
			c.gate.Discard()
			return false
		}
	}
	return true
}

// UntappedConns returns the number of open connections whose calls are not decoded, so that
// no [Gate] sees them, and the last time at which there was one. That is zero if there has
// been none.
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
