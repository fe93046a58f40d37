package proxy

import (
	"errors"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// MaxCheckWait is how long all connections to a member together wait for its check.
const MaxCheckWait = 3 * time.Second

// Values of the "result" label of parallax_proxy_check_waits_total.
const (
	waitChecked   = "checked"   // the member passed its check
	waitClosed    = "closed"    // the connection was closed, and the client received nothing
	waitUnchecked = "unchecked" // the client was served without a check
)

// checkWaits limits the waits for the members' checks. The zero value is ready to use,
// and is safe for concurrent use.
type checkWaits struct {
	mu sync.Mutex
	// deadlines has an entry for each endpoint whose MaxCheckWait has begun.
	deadlines map[endpoint.Endpoint]time.Time
	changed   chan struct{}

	// firstDeadline ends the first wait after the start. It also applies to the endpoints in
	// sharing, which have been in their check ever since, and have had no wait of their own.
	firstDeadline time.Time
	sharing       map[endpoint.Endpoint]bool
}

// begin returns the end of the wait for ep, and whether this call has begun it.
func (w *checkWaits) begin(ep endpoint.Endpoint, routes *endpoint.Routes) (deadline time.Time, isFirst bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if deadline, ok := w.deadlines[ep]; ok {
		return deadline, false
	}
	deadline = time.Now().Add(MaxCheckWait)
	if w.firstDeadline.IsZero() {
		w.firstDeadline = deadline
		w.deadlines = map[endpoint.Endpoint]time.Time{}
		w.sharing = map[endpoint.Endpoint]bool{}
		for _, other := range routes.BeingChecked {
			w.sharing[other] = true
		}
	}
	if w.sharing[ep] {
		deadline = w.firstDeadline
		delete(w.sharing, ep)
	}
	w.deadlines[ep] = deadline
	return deadline, true
}

// nextChange returns a channel that the next call of observeRoutes closes.
func (w *checkWaits) nextChange() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed == nil {
		w.changed = make(chan struct{})
	}
	return w.changed
}

// observeRoutes wakes the waiting connections, and grants a new wait to each member that
// has passed its check.
func (w *checkWaits) observeRoutes(routes endpoint.Routes) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for ep := range w.deadlines {
		if state, isKnown := routes.Checks[ep]; !isKnown || state == endpoint.CheckPassed {
			delete(w.deadlines, ep)
		}
	}
	for ep := range w.sharing {
		if !slices.Contains(routes.BeingChecked, ep) {
			delete(w.sharing, ep)
		}
	}
	if w.changed != nil {
		close(w.changed)
		w.changed = nil
	}
}

// observeDialError grants a new wait to a member that is down. A timeout does not show that.
func (w *checkWaits) observeDialError(ep endpoint.Endpoint, err error) {
	if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.EHOSTUNREACH) || errors.Is(err, syscall.ENOENT) {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.deadlines, ep)
		delete(w.sharing, ep)
	}
}

// awaitCheck holds the member's first bytes while its check is pending. It returns
// [net.ErrClosed] if they must be discarded. The wait begins no earlier, because etcd
// accepts connections at once, but is silent until it has a quorum.
func (c *conn) awaitCheck() error {
	p := c.proxy
	routes := p.routes.Load()
	if routes.Checks[c.endpoint] != endpoint.CheckPending {
		return nil
	}
	deadline, isFirst := p.checkWaits.begin(c.endpoint, routes)
	if !time.Now().Before(deadline) {
		return nil
	}
	if isFirst && p.RequestCheck != nil {
		p.RequestCheck(c.endpoint)
	}
	result := c.waitUntilChecked(deadline)
	p.Metrics.checkWaits.WithLabelValues(result).Inc()
	if result == waitClosed {
		c.close()
		return net.ErrClosed
	}
	return nil
}

// waitUntilChecked returns the result of the wait.
func (c *conn) waitUntilChecked(deadline time.Time) string {
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	for {
		changed := c.proxy.checkWaits.nextChange()
		routes := c.proxy.routes.Load()
		switch state := routes.Checks[c.endpoint]; {
		case routes.Actions[c.endpoint] == endpoint.Close:
			return waitClosed
		case state == endpoint.CheckPassed:
			return waitChecked
		case state == endpoint.CheckImpossible:
			return waitUnchecked
		}
		select {
		case <-changed:
		case <-c.closed:
			return waitClosed
		case <-timer.C:
			// A gRPC client has sent no request yet, so it can safely dial again.
			hasPassed := func(ep endpoint.Endpoint) bool { return routes.Checks[ep] == endpoint.CheckPassed }
			if c.http2 != nil && len(routes.Priority) > 0 && slices.ContainsFunc(routes.Priority[0], hasPassed) {
				return waitClosed
			}
			return waitUnchecked
		}
	}
}
