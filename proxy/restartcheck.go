package proxy

// This file keeps clients from using a member that has not been checked yet.
//
// Most divergences begin with a crash. Routing prefers members that have passed their restart
// check, but that doesn't help after a reboot, when Parallax has restarted too and no member has
// been checked. The proxy therefore holds the member's first bytes on each new connection. A gRPC
// client sends no request until it has the server's SETTINGS frame, so this also holds back its
// writes. An HTTP/1.1 request has already been forwarded, and only its response waits.
//
// The wait fails open, because a restart check that never finishes must not make etcd unavailable.
// See "The restart check" in docs/design/guarantees.md.

import (
	"errors"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// MaxRestartCheckWait limits how long new connections wait for a member's restart check. All
// connections to the member share one deadline: a connection that starts waiting 1 s after the
// first waits for at most 2 s, and connections after the deadline don't wait at all. The member
// gets a new deadline only after it has passed a restart check or a dial has shown it to be down.
const MaxRestartCheckWait = 3 * time.Second

// Values of the "result" label of parallax_proxy_restart_check_waits_total.
const (
	waitChecked   = "checked"   // the member passed its restart check
	waitClosed    = "closed"    // the connection was closed, and the client received nothing
	waitUnchecked = "unchecked" // the client was served without a restart check
)

// restartCheckWaits holds the deadline for each member's restart check, and wakes the waiting
// connections when the routes change. The zero value is ready to use. It is safe for concurrent
// use.
type restartCheckWaits struct {
	mu sync.Mutex // guards all fields

	// deadlines has an entry for each endpoint whose wait has begun. Expired entries are kept, so
	// that a restart check that never finishes delays clients only once.
	deadlines map[endpoint.Endpoint]time.Time
	// changed is closed by the next route update. It is nil until nextChange is called.
	changed chan struct{}

	// firstDeadline is the deadline of the proxy's very first wait, or zero if there has been none.
	// At startup, all members are unchecked. If each had its own deadline, a client that tries
	// three members in turn could wait 9 s, or time out on all three.
	firstDeadline time.Time
	// usesFirstDeadline holds the endpoints that will use firstDeadline when their wait begins. It
	// starts as the endpoints in Routes.BeingChecked at the time of the first wait, and only
	// shrinks. A member that starts or restarts later may be the damaged one, so it gets a full
	// wait.
	usesFirstDeadline map[endpoint.Endpoint]bool
}

// begin starts the wait for ep's restart check, unless it has already begun, and returns its
// deadline, which may be in the past. isFirst reports whether this call started the wait.
func (w *restartCheckWaits) begin(ep endpoint.Endpoint, routes *endpoint.Routes) (deadline time.Time, isFirst bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if deadline, ok := w.deadlines[ep]; ok {
		return deadline, false
	}

	deadline = time.Now().Add(MaxRestartCheckWait)
	if w.firstDeadline.IsZero() {
		// This is the first wait since the proxy started.
		w.firstDeadline = deadline
		w.deadlines = map[endpoint.Endpoint]time.Time{}
		w.usesFirstDeadline = map[endpoint.Endpoint]bool{}
		for _, other := range routes.BeingChecked {
			w.usesFirstDeadline[other] = true
		}
	}

	if w.usesFirstDeadline[ep] {
		deadline = w.firstDeadline
		delete(w.usesFirstDeadline, ep)
	}
	w.deadlines[ep] = deadline
	return deadline, true
}

// nextChange returns a channel that the next call of observeRoutes closes.
func (w *restartCheckWaits) nextChange() <-chan struct{} {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed == nil {
		w.changed = make(chan struct{})
	}
	return w.changed
}

// observeRoutes discards the deadlines that routes makes obsolete, and wakes the waiting
// connections. routes must already be stored in Proxy.routes, where the connections look for it.
func (w *restartCheckWaits) observeRoutes(routes endpoint.Routes) {
	w.mu.Lock()
	defer w.mu.Unlock()

	// A member that has passed gets a full wait after its next restart. RestartCheckImpossible keeps the
	// old deadline, so a member that flaps between impossible and pending can't delay clients
	// repeatedly.
	for ep := range w.deadlines {
		if state, isKnown := routes.RestartChecks[ep]; !isKnown || state == endpoint.RestartCheckPassed {
			delete(w.deadlines, ep)
		}
	}

	// A member leaves BeingChecked when its restart check ends or it stops responding. Any later
	// check is no longer part of the proxy's startup.
	for ep := range w.usesFirstDeadline {
		if !slices.Contains(routes.BeingChecked, ep) {
			delete(w.usesFirstDeadline, ep)
		}
	}

	if w.changed != nil {
		close(w.changed)
		w.changed = nil
	}
}

// observeDialError discards ep's deadline if err shows that the member is down, so that its next
// process gets a full wait. A timeout doesn't count, because the same process may still be running.
func (w *restartCheckWaits) observeDialError(ep endpoint.Endpoint, err error) {
	// ENOENT means that the member's Unix socket is gone.
	if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.EHOSTUNREACH) || errors.Is(err, syscall.ENOENT) {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.deadlines, ep)
		delete(w.usesFirstDeadline, ep)
	}
}

// awaitRestartCheck blocks while the restart check of c's member is pending, for at most
// MaxRestartCheckWait. If the client has to reconnect and c is not fenced, it closes c and returns
// [net.ErrClosed].
//
// It is called when the member's first bytes arrive, not right after the dial. A starting etcd
// accepts connections at once but is silent until it has a quorum, so the wait could otherwise
// expire before the member can be checked.
func (c *conn) awaitRestartCheck() error {
	p := c.proxy
	routes := p.routes.Load()
	if routes.RestartChecks[c.endpoint] != endpoint.RestartCheckPending {
		return nil
	}

	deadline, isFirst := p.restartCheckWaits.begin(c.endpoint, routes)
	if !time.Now().Before(deadline) {
		// The shared wait is used up, so fail open. Even a member's first wait can have expired, if
		// it inherited firstDeadline. RequestRestartCheck is skipped because there is no wait to shorten.
		// The member is still checked on the usual schedule.
		return nil
	}
	if isFirst && p.cfg.RequestRestartCheck != nil {
		p.cfg.RequestRestartCheck(c.endpoint)
	}

	result := c.waitUntilChecked(deadline)
	p.cfg.Metrics.restartCheckWaits.WithLabelValues(result).Inc()
	// A fenced connection drops the bytes by itself, and must wait for its turn to be closed.
	if result == waitClosed && !c.isFenced() {
		c.close()
		return net.ErrClosed
	}
	return nil
}

// waitUntilChecked blocks until the routes end the wait, c is closed, or the deadline passes. It
// returns waitChecked, waitUnchecked or waitClosed.
func (c *conn) waitUntilChecked(deadline time.Time) string {
	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()
	for {
		// Subscribe before loading the routes, so that an update in between is not missed.
		changed := c.proxy.restartCheckWaits.nextChange()
		routes := c.proxy.routes.Load()

		// There is no RestartCheckState for failure. A divergent member shows up as the action Close
		// instead, which takes precedence over its state.
		switch state := routes.RestartChecks[c.endpoint]; {
		case routes.Actions[c.endpoint] == endpoint.Close:
			return waitClosed
		case state == endpoint.RestartCheckPassed:
			return waitChecked
		case state == endpoint.RestartCheckImpossible:
			return waitUnchecked
		}

		select {
		case <-changed:
		case <-c.closed:
			return waitClosed
		case <-timer.C:
			// The restart check is taking too long. If a preferred member has passed in the
			// meantime, make the client reconnect. That is safe for a gRPC client, which has sent
			// no request yet, whereas an HTTP/1.1 request may already have been applied.
			hasPassed := func(ep endpoint.Endpoint) bool {
				return routes.RestartChecks[ep] == endpoint.RestartCheckPassed
			}
			if c.protocol.isHTTP2() && len(routes.Priority) > 0 && slices.ContainsFunc(routes.Priority[0], hasPassed) {
				return waitClosed
			}
			return waitUnchecked
		}
	}
}
