package proxy

import (
	"context"
	"net"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

const (
	// drainInterval is the time between two ticks of the drainer.
	drainInterval = time.Second

	// drainTicks is the number of ticks over which the connections to an endpoint
	// are drained, with at least minDrainBatch connections per tick. Spreading
	// them out avoids overloading the remaining members: each new kube-apiserver
	// connection re-creates its watches.
	drainTicks    = 15
	minDrainBatch = 5

	// forceCloseTicks is the number of ticks after which a draining connection is
	// closed even if a request is still in flight, provided that its endpoint is
	// still being drained. etcd itself times out a request after seven seconds,
	// but a member that is hung never responds.
	forceCloseTicks = 7
)

// SetRoutes sets the endpoints that client connections are routed to. Before
// the first call, all of [Proxy.Endpoints] are used in round-robin order.
//
// Open connections to an excluded endpoint are closed immediately, because
// anything written through them would be lost. Connections to a draining
// endpoint are moved gradually by [Proxy.RunDrainer].
//
// If the caller stalls or stops, the proxy keeps using the most recent routes
// (the fault isolation guarantee in docs/design/guarantees.md).
func (p *Proxy) SetRoutes(routes endpoint.Routes) {
	p.init()
	if previous := p.routes.Swap(&routes); len(routes.DrainAtOnce) > len(previous.DrainAtOnce) {
		select {
		case p.drainNow <- struct{}{}:
		default:
		}
	}
	if len(routes.Excluded) == 0 {
		return
	}

	closed := map[endpoint.Endpoint][]*conn{}
	for _, c := range p.openConns() {
		ep, ok := c.memberEndpoint()
		if !ok || !slices.Contains(routes.Excluded, ep) {
			continue
		}
		if p.closeExcluded(c, ep) {
			closed[ep] = append(closed[ep], c)
		}
	}
	for ep, conns := range closed {
		p.logDrained(ep, conns)
	}
}

// closeExcluded closes and counts a connection to the excluded endpoint ep. It
// returns false if the connection was already closed.
func (p *Proxy) closeExcluded(c *conn, ep endpoint.Endpoint) bool {
	if !c.close() {
		return false
	}
	p.Metrics.drainedConns.WithLabelValues(ep.String()).Inc()
	return true
}

// maxClientsPerLine limits the length of the lines that logDrained writes.
const maxClientsPerLine = 100

// logDrained logs the addresses of clients that are being moved away from ep.
//
// A watch cache that was filled from a member with different data stays wrong
// after the client reconnects, because the client resumes its watch instead of
// listing again. The proxy knows neither the member's data nor which clients
// keep a cache, so every line carries the same advice.
func (p *Proxy) logDrained(ep endpoint.Endpoint, conns []*conn) {
	var clients []string
	for _, c := range conns {
		client := "unix"
		if addr, ok := c.accepted.RemoteAddr().(*net.TCPAddr); ok {
			client = addr.IP.String()
		}
		clients = append(clients, client)
	}
	slices.Sort(clients)
	for chunk := range slices.Chunk(slices.Compact(clients), maxClientsPerLine) {
		p.Logger.Warn("draining client connections", "endpoint", ep, "clients", chunk,
			"hint", "no action is needed unless this member has diverged; "+
				"in that case, restart the clients that cache watch results, such as kube-apiserver")
	}
}

// RunDrainer gradually moves client connections away from the endpoints that
// the current routes list as draining, until ctx is canceled. A member that is
// hung or has lost its leader can still respond to keepalive pings, so its
// clients would otherwise stay connected while their requests fail.
func (p *Proxy) RunDrainer(ctx context.Context) {
	p.init()
	ticker := time.NewTicker(drainInterval)
	defer ticker.Stop()
	d := newDrainer(p)
	for {
		select {
		case <-ctx.Done():
			return
		case <-p.drainNow:
			ticker.Reset(drainInterval)
			d.tick()
		case <-ticker.C:
			d.tick()
		}
	}
}

// A drainer holds the state that RunDrainer keeps between ticks.
type drainer struct {
	*Proxy
	connTicks     map[*conn]int             // ticks since each open connection began draining
	endpointTicks map[endpoint.Endpoint]int // ticks since each endpoint began draining
}

func newDrainer(p *Proxy) *drainer {
	return &drainer{Proxy: p, connTicks: map[*conn]int{}, endpointTicks: map[endpoint.Endpoint]int{}}
}

// tick advances the connections that are already draining, and then starts
// draining the next batch of connections to each draining endpoint.
func (d *drainer) tick() {
	routes := d.routes.Load()

	for c := range d.connTicks {
		d.connTicks[c]++
		ep, open := c.memberEndpoint()
		switch {
		case !open:
			delete(d.connTicks, c)
		case d.connTicks[c] >= forceCloseTicks && shouldDrain(ep, routes):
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

	for ep := range d.endpointTicks {
		if !slices.Contains(routes.Draining, ep) {
			delete(d.endpointTicks, ep)
		}
	}

	activeConns := d.activeConnsByEndpoint()
	for _, ep := range routes.Draining {
		var conns []*conn
		if shouldDrain(ep, routes) {
			conns = activeConns[ep]
		}
		batch := conns[:min(len(conns), drainBatchSize(len(conns), d.endpointTicks[ep]))]
		if slices.Contains(routes.DrainAtOnce, ep) {
			batch = conns
		}
		d.endpointTicks[ep]++
		for _, c := range batch {
			c.drain(stateDraining)
			d.connTicks[c] = 0
			d.Metrics.drainedConns.WithLabelValues(ep.String()).Inc()
		}
		d.logDrained(ep, batch)
	}
}

// drainBatchSize returns how many connections to drain on this tick so that all
// are drained within drainTicks. The result may exceed remainingConns.
func drainBatchSize(remainingConns, elapsedTicks int) int {
	remainingTicks := max(1, drainTicks-elapsedTicks)
	return max(minDrainBatch, (remainingConns+remainingTicks-1)/remainingTicks)
}

// shouldDrain reports whether ep is listed as draining and its clients have
// another endpoint to go to.
func shouldDrain(ep endpoint.Endpoint, routes *endpoint.Routes) bool {
	acceptsClients := func(other endpoint.Endpoint) bool { return !slices.Contains(routes.Draining, other) }
	return slices.Contains(routes.Draining, ep) &&
		slices.ContainsFunc(slices.Concat(routes.Priority...), acceptsClients)
}

// NumConnsByEndpoint returns the number of open client connections that are
// relayed to each member endpoint, including those that are being drained.
func (p *Proxy) NumConnsByEndpoint() map[endpoint.Endpoint]int {
	counts := make(map[endpoint.Endpoint]int)
	for _, c := range p.openConns() {
		if ep, ok := c.memberEndpoint(); ok {
			counts[ep]++
		}
	}
	return counts
}

// activeConnsByEndpoint returns the connections in stateActive, grouped by
// their member endpoint.
func (p *Proxy) activeConnsByEndpoint() map[endpoint.Endpoint][]*conn {
	byEndpoint := make(map[endpoint.Endpoint][]*conn)
	for _, c := range p.openConns() {
		if ep, ok := c.memberEndpoint(); ok && c.state.Load() == stateActive {
			byEndpoint[ep] = append(byEndpoint[ep], c)
		}
	}
	return byEndpoint
}
