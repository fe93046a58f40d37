package server

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/divergencelog"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/proxy"
)

// A containment follows up on the drain of a divergent member: it records which clients
// were moved, and resets their watches. See "Resetting watches" in
// docs/design/guarantees.md. Routing never waits for it.
type containment struct {
	server  *server
	proxy   watchResetter
	updates chan routingUpdate

	state containmentState // only run uses it

	mu         sync.Mutex
	incidentID string // the incident that drain describes
	drain      report.Drain

	exposure atomic.Pointer[status.Exposure]
}

// A watchResetter is the part of [proxy.Proxy] that a containment uses.
type watchResetter interface {
	EndpointsUsedSince(time.Time) []endpoint.Endpoint
	ResetWatches()
	IsResetting() bool
}

// A routingUpdate is a decision, and the connections that the proxy has closed for it.
type routingUpdate struct {
	routing.Decision
	closed map[endpoint.Endpoint][]proxy.Client
}

func (s *server) newContainment() *containment {
	const queueSize = 256 // about a minute of probes
	return &containment{
		server:  s,
		proxy:   s.proxy,
		updates: make(chan routingUpdate, queueSize),
	}
}

// observe passes u to run. It does not block. If the queue is full, a later update still
// shows that a member is drained, and only the list of closed connections is lost.
func (c *containment) observe(u routingUpdate) {
	select {
	case c.updates <- u:
	default:
	}
}

// run handles routing updates until ctx is canceled. restored lists the members that
// an earlier process has drained.
func (c *containment) run(ctx context.Context, restored []quorum.MemberID) {
	c.state.drained = restored
	for {
		select {
		case <-ctx.Done():
			return
		case u := <-c.updates:
			c.server.divergenceDetector.Guard().RunWithRecover(func() { c.handle(u) })
		}
	}
}

// handle carries out the decision for an update.
func (c *containment) handle(u routingUpdate) {
	var decision containmentDecision
	c.state, decision = decideContainment(c.state, c.inputFor(u))
	for _, drain := range decision.drains {
		c.onDrained(drain.id, drain.closed, drain.caches)
	}
	for _, id := range decision.lifted {
		c.server.log.Error("lifted the drain of a divergent member", "member", c.server.names.Member(id),
			"hint", "no majority agrees, so clients can use any member; see 'parallax runbook sides'")
	}
	for _, id := range decision.resetAgain {
		c.reset(id, "watches are being ended again, because the cluster has passed the member's revision")
	}
	if c.server.cfg.WaitForMajority {
		c.updateExposure()
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.drain.IsResetPending = len(c.state.repeats) > 0
	if decision.areCachesStale {
		c.drain.Caches = report.CachesStale
	}
}

// updateExposure records the last unprotected write once no suspect can acknowledge another.
// It returns nil until then, and requires --wait-for-majority.
func (c *containment) updateExposure() *status.Exposure {
	s := c.server
	history := s.divergenceDetector.Incident().History()
	isListed := func(id quorum.MemberID) bool { return slices.Contains(s.members.View().MemberIDs, id) }
	hasSuspect := slices.ContainsFunc(slices.Concat(history.Suspects, history.Divergent), isListed)
	if history.ID == "" || (hasSuspect && history.ClosedAt.IsZero()) {
		c.exposure.Store(nil)
	} else if old := c.exposure.Load(); old == nil || old.IncidentID != history.ID {
		unprotectedAt := s.majorityState().LastUnprotectedWrite()
		c.exposure.CompareAndSwap(old, &status.Exposure{IncidentID: history.ID, UnprotectedWriteAt: unprotectedAt})
	}
	return c.exposure.Load()
}

func (c *containment) inputFor(u routingUpdate) containmentInput {
	in := containmentInput{
		routingUpdate: u,
		now:           time.Now(),
		resetsWatches: c.server.cfg.ResetWatches,
		divergent:     c.server.divergenceDetector.Incident().Snapshot().Avoided,
		hasClients:    map[quorum.MemberID]bool{},
		mayHaveServed: map[quorum.MemberID]bool{},
		probes:        map[quorum.MemberID]revisionProbe{},
	}
	for _, id := range slices.Concat(in.divergent, u.Pin.AvoidedIDs) {
		in.hasClients[id] = c.hasClients(id)
		in.mayHaveServed[id] = c.mayHaveServedClients(id)
	}
	for _, m := range c.server.members.View().Members {
		probe := m.LastProbe()
		in.probes[m.ID] = revisionProbe{probe.Status.GetHeader().GetRevision(), probe.RequestedAt, m.IsUp()}
	}
	return in
}

// onDrained records that the given connections to a member were closed, and begins a
// reset if one is needed.
func (c *containment) onDrained(id quorum.MemberID, closed []proxy.Client, caches report.CacheState) {
	s := c.server
	c.addToDrain(s.divergenceDetector.Incident().History().ID, closed, caches)

	event := c.newEvent(divergencelog.Drained, id)
	event.Count = int64(len(closed))
	event.Clients = status.AddClients(nil, closed...)
	event.Summary = status.DescribeMove(event.Count, event.Clients) + " to drain " + event.Member
	s.recorder.log.Append(event)

	switch caches {
	case report.CachesReset:
		c.reset(id, "watches are being ended, because clients may have cached data from "+event.Member)
	case report.CachesStale:
		s.log.Warn("clients may have cached data from a divergent member", "member", event.Member,
			"hint", "restart the clients that cache data, such as kube-apiserver; --reset-watches avoids that")
	}
}

// mayHaveServedClients reports whether a client of this process may have used a member
// since its last clean scan began. A remote client may have done so through another
// instance, and before the first scan, any client through the previous process.
func (c *containment) mayHaveServedClients(id quorum.MemberID) bool {
	s := c.server
	verifiedAt := s.divergenceDetector.Incident().VerifiedAt()
	isRemote := func(listener endpoint.Endpoint) bool { return !listener.IsLoopback() }
	if verifiedAt.IsZero() || slices.ContainsFunc(s.cfg.ListenClientURLs, isRemote) {
		return true
	}
	return slices.ContainsFunc(c.proxy.EndpointsUsedSince(verifiedAt), func(ep endpoint.Endpoint) bool {
		m := s.members.View().MemberAt(ep)
		return m == nil || m.ID == id
	})
}

func (c *containment) hasClients(id quorum.MemberID) bool {
	return slices.ContainsFunc(c.proxy.EndpointsUsedSince(time.Now()), func(ep endpoint.Endpoint) bool {
		m := c.server.members.View().MemberAt(ep)
		return (m != nil && m.ID == id) || slices.Contains(c.server.members.RoutingDecision().LoadBalancers, ep)
	})
}

func (c *containment) reset(id quorum.MemberID, summary string) {
	c.proxy.ResetWatches()
	event := c.newEvent(divergencelog.WatchesReset, id)
	event.Summary = summary
	c.server.recorder.log.Append(event)
	c.server.log.Warn("resetting all watches", "member", event.Member, "summary", summary)
}

// onResetFailure records a client whose watches could not be ended. It logs each client
// that the status lists.
func (c *containment) onResetFailure(client proxy.Client) {
	c.mu.Lock()
	numListed := len(c.drain.NotReset)
	c.drain.NotReset = status.AddClients(c.drain.NotReset, client)
	added := c.drain.NotReset[numListed:]
	c.mu.Unlock()

	for _, named := range added {
		c.server.log.Warn("cannot reset the watches of a client whose traffic is not decoded",
			"client", named.Address, "common_name", named.CommonName, "hint", "restart it if it caches data")
	}
}

func (c *containment) newEvent(eventType divergencelog.EventType, id quorum.MemberID) divergencelog.Event {
	c.mu.Lock()
	defer c.mu.Unlock()
	names := c.server.names
	return divergencelog.Event{
		Time: report.Time{Time: time.Now()}, Type: eventType, Incident: c.incidentID,
		Cluster: names.Cluster(c.server.members.View().ClusterID), Member: names.Member(id),
	}
}

func (c *containment) addToDrain(incidentID string, closed []proxy.Client, caches report.CacheState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if incidentID != c.incidentID || c.drain.Caches == report.CachesUnaffected {
		c.incidentID = incidentID
		c.drain = report.Drain{DrainedAt: report.Time{Time: time.Now()}, Caches: caches}
	}
	if caches == report.CachesReset {
		c.drain.Caches = caches
		c.drain.IsResetPending = true
	}
	c.drain.Connections += int64(len(closed))
	c.drain.Clients = status.AddClients(c.drain.Clients, closed...)
}

// drainOf returns what has been done during an incident, or nil if nothing has. c may
// be nil.
func (c *containment) drainOf(incidentID string) *report.Drain {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if incidentID != c.incidentID {
		return nil
	}
	drain := c.drain
	drain.IsResetPending = drain.IsResetPending || c.proxy.IsResetting()
	return &drain
}
