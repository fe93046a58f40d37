package proxy

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

const (
	// drainInterval is the time between two ticks of the drainer.
	drainInterval = time.Second

	// forceCloseTicks is the number of ticks after which a draining connection is
	// closed even if a request is still in flight, provided that its endpoint is
	// still being drained. etcd itself times out a request after seven seconds,
	// but a member that is hung never responds.
	forceCloseTicks = 7
	// leaseCloseTicks replaces forceCloseTicks for a connection with an unanswered renewal.
	// One stuck request would otherwise outlast a lease of ten seconds.
	leaseCloseTicks = 2
)

// SetRoutes sets the endpoints that client connections are routed to. Before
// the first call, all of [Proxy.Endpoints] are used in round-robin order.
//
// It carries out [endpoint.Close], and returns the client of each connection that it
// has closed. The other actions are left to [Proxy.RunDrainer]. The caller must not
// modify routes afterward.
//
// If the caller stalls or stops, the proxy keeps using the most recent routes
// (the fault isolation guarantee in docs/design/guarantees.md).
func (p *Proxy) SetRoutes(routes endpoint.Routes) map[endpoint.Endpoint][]Client {
	p.init()
	defer p.checkWaits.observeRoutes(routes)
	if previous := p.routes.Swap(&routes); maps.Equal(routes.Actions, previous.Actions) {
		return nil
	}
	clients := map[endpoint.Endpoint][]Client{}
	for ep, conns := range p.connsByEndpoint() {
		if routes.Actions[ep] != endpoint.Return {
			for _, c := range conns {
				c.isFallback.Store(false)
			}
		}
		if routes.Actions[ep] != endpoint.Close {
			continue
		}
		var closed []*conn
		for _, c := range conns {
			if c.close() {
				closed = append(closed, c)
				clients[ep] = append(clients[ep], c.identify())
			}
		}
		p.recordDrained(ep, endpoint.Close, closed)
	}
	select {
	case p.actionsChanged <- struct{}{}:
	default:
	}
	return clients
}

// maxClientsPerLine limits the length of the lines that recordDrained writes.
const maxClientsPerLine = 100

// recordDrained counts connections that are leaving ep, and logs their addresses.
func (p *Proxy) recordDrained(ep endpoint.Endpoint, action endpoint.Action, conns []*conn) {
	var clients []string
	for _, c := range conns {
		if !c.wasDrained.Swap(true) {
			p.Metrics.drainedConns.WithLabelValues(ep.String()).Inc()
		}
		clients = append(clients, c.identify().Address)
	}
	slices.Sort(clients)
	for chunk := range slices.Chunk(slices.Compact(clients), maxClientsPerLine) {
		p.Logger.Info("draining client connections", "action", action.String(), "endpoint", ep, "clients", chunk)
	}
}

// RunDrainer redirects and drains connections as the current routes specify, until
// ctx is canceled. A member that is stalled or has lost its leader can still
// respond to keepalive pings, so its clients would otherwise stay connected while
// their requests fail.
func (p *Proxy) RunDrainer(ctx context.Context) {
	p.init()
	ticker := time.NewTicker(drainInterval)
	defer ticker.Stop()
	d := newDrainer(p)
	for {
		select {
		case <-ctx.Done():
			return
		case <-p.actionsChanged:
			if len(d.connTicks) == 0 {
				ticker.Reset(drainInterval)
			}
			d.applyActions()
		case <-ticker.C:
			d.tick()
		}
	}
}

// A drainer holds the state that RunDrainer keeps between ticks.
type drainer struct {
	*Proxy
	connTicks map[*conn]int // ticks since each open connection began draining
}

func newDrainer(p *Proxy) *drainer { return &drainer{Proxy: p, connTicks: map[*conn]int{}} }

// tick advances the connections that are draining, and then applies the actions
// to those that have opened, or sent a renewal, since the last tick.
func (d *drainer) tick() {
	actions := d.routes.Load().Actions
	for c := range d.connTicks {
		d.connTicks[c]++
		isOverdue := d.connTicks[c] >= forceCloseTicks || (d.connTicks[c] >= leaseCloseTicks && c.awaitsRenewal())
		switch ep, isOpen := c.memberEndpoint(); {
		case !isOpen:
			delete(d.connTicks, c)
		case isOverdue && actions[ep] >= endpoint.Redirect:
			// Requests in flight fail, as they would if the member had crashed.
			c.close()
		case !d.isShuttingDown():
			// The client has had a full tick to receive the GOAWAY, and sends new
			// requests elsewhere. During shutdown this step is left to Shutdown,
			// which lets clients finish their streams if there is a replacement
			// process.
			c.drain(stateClosing)
		}
	}
	d.applyActions()
}

// applyActions sends a GOAWAY on each connection that must leave its member, and
// starts counting the ticks of those that are drained.
func (d *drainer) applyActions() {
	actions := d.routes.Load().Actions
	if len(actions) == 0 {
		return
	}
	for ep, conns := range d.connsByEndpoint() {
		started := map[endpoint.Action][]*conn{}
		for _, c := range conns {
			action := c.effectiveAction(actions[ep])
			_, isDraining := d.connTicks[c]
			needsDrain := action == endpoint.CloseWhenIdle && !isDraining
			needsGoAway := (action == endpoint.Return || action == endpoint.Redirect) && c.state.Load() == stateActive
			if !needsDrain && !needsGoAway {
				continue
			}
			if needsDrain {
				d.connTicks[c] = 0
			}
			c.drain(stateDraining)
			started[action] = append(started[action], c)
		}
		for action, leaving := range started {
			d.recordDrained(ep, action, leaving)
		}
	}
}

// effectiveAction returns what the action for its endpoint means for c. A stalled
// member cannot renew leases, and only a tap can tell that c is not waiting for that.
// HTTP/1.1 has neither a working tap nor a GOAWAY.
func (c *conn) effectiveAction(action endpoint.Action) endpoint.Action {
	switch {
	case action == endpoint.Return && (c.http2 == nil || c.isFallback.Load() || c.needsRequests()):
		return endpoint.Keep
	case action == endpoint.Redirect && (c.tapDisabled.Load() || c.awaitsRenewal() || c.needsRequests()):
		return endpoint.CloseWhenIdle
	}
	return action
}

// needsRequests reports whether a stream depends on other requests to the same member. A
// simple token expires on each member that does not see it for five minutes, and the
// Watch stream would then reject every new watch.
func (c *conn) needsRequests() bool { return !c.tapDisabled.Load() && c.tap.HasSimpleTokenWatch() }

func (c *conn) awaitsRenewal() bool { return !c.tapDisabled.Load() && c.tap.HasPendingRenewal() }

// NumConnsByEndpoint returns the number of open client connections that are
// relayed to each member endpoint, including those that are being drained.
func (p *Proxy) NumConnsByEndpoint() map[endpoint.Endpoint]int {
	counts := make(map[endpoint.Endpoint]int)
	for ep, conns := range p.connsByEndpoint() {
		counts[ep] = len(conns)
	}
	return counts
}

// EndpointsUsedSince returns the endpoints to which a client connection has been
// relayed at any time since t.
func (p *Proxy) EndpointsUsedSince(t time.Time) (used []endpoint.Endpoint) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for ep, u := range p.usage {
		if u.conns > 0 || !u.changedAt.Before(t) {
			used = append(used, ep)
		}
	}
	return used
}

// A usage is the number of connections that are relayed to one endpoint.
type usage struct {
	conns     int
	changedAt time.Time
}

func (p *Proxy) addUsage(ep endpoint.Endpoint, conns int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.usage[ep] = usage{conns: p.usage[ep].conns + conns, changedAt: time.Now()}
}

// connsByEndpoint groups the open connections that have a member by its endpoint.
func (p *Proxy) connsByEndpoint() map[endpoint.Endpoint][]*conn {
	byEndpoint := make(map[endpoint.Endpoint][]*conn)
	for _, c := range p.openConns() {
		if ep, ok := c.memberEndpoint(); ok {
			byEndpoint[ep] = append(byEndpoint[ep], c)
		}
	}
	return byEndpoint
}
