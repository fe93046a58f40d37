package server

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/divergencelog"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/proxy"
)

// A containment deals with the aftermath of draining a divergent member. Moving clients to another
// member does not fix the data that they have already cached, so the containment records which
// clients were moved and, with --reset-watches, ends their watches to make them list again. See
// "Resetting watches" in docs/design/guarantees.md.
//
// The policy is in [decideContainment]. This type gathers its input and carries out its decisions,
// on a separate goroutine so that routing never waits.
type containment struct {
	server  *server
	proxy   watchResetter
	updates chan routingUpdate // from observe to run

	state containmentState // owned by the run goroutine

	// mu guards incidentID and drain, which status requests and the proxy also access.
	mu         sync.Mutex
	incidentID string       // the incident that drain describes
	drain      report.Drain // summary for the status report

	exposure atomic.Pointer[status.Exposure] // see updateExposure
}

// A watchResetter is the part of [proxy.Proxy] that a containment uses.
type watchResetter interface {
	EndpointsUsedSince(time.Time) []endpoint.Endpoint
	ResetWatches()
	IsResetting() bool
}

// A routingUpdate is a routing decision, together with the client connections that the proxy closed
// when it applied the decision.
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

// observe queues u for the run goroutine without blocking, and drops u if the queue is full. Later
// updates still show that a member is drained, but not which connections were closed.
func (c *containment) observe(u routingUpdate) {
	select {
	case c.updates <- u:
	default:
	}
}

// run handles routing updates until ctx is canceled. restored lists the members that were already
// drained before Parallax restarted. Those drains count as handled, so that a restart does not
// reset every watch again.
func (c *containment) run(ctx context.Context, restored []quorum.MemberID) {
	c.state.drained = restored
	for {
		select {
		case <-ctx.Done():
			return
		case u := <-c.updates:
			// A panic here must not take down the client connections.
			c.server.divergenceDetector.Guard().RunWithRecover(func() { c.handle(u) })
		}
	}
}

// handle runs the containment policy on one routing update, and carries out its decision.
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
		// Do this on every update, because the next status request may come long after the exposure
		// has ended.
		c.updateExposure()
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.drain.IsResetPending = len(c.state.repeats) > 0
	if decision.areCachesStale {
		// If the open incident has had no drain, this marks an earlier incident's summary. That is
		// harmless, because the status shows only the summary of the latest incident.
		c.drain.Caches = report.CachesStale
	}
}

// updateExposure returns the exposure of the latest incident: the last time that a write may have
// been acknowledged without a majority. The incident's suspects, the members that it involves,
// could have lost such a write. The result is nil if there has been no incident, or if the incident
// is open and a suspect is still in the cluster.
//
// The time is frozen when the incident closes or its last suspect is removed. Otherwise, an
// unprotected write long after the repair would make the status withdraw its claim that the
// incident lost no writes.
//
// updateExposure requires --wait-for-majority. It is safe for concurrent use.
func (c *containment) updateExposure() *status.Exposure {
	s := c.server
	history := s.divergenceDetector.Incident().History()
	isListed := func(id quorum.MemberID) bool { return slices.Contains(s.members.View().MemberIDs, id) }
	hasSuspect := slices.ContainsFunc(slices.Concat(history.Suspects, history.Divergent), isListed)

	if history.ID == "" || (hasSuspect && history.ClosedAt.IsZero()) {
		c.exposure.Store(nil)
	} else if old := c.exposure.Load(); old == nil || old.IncidentID != history.ID {
		// Status requests race with the run goroutine here. The first value stored wins.
		unprotectedAt := s.majorityState().LastUnprotectedWrite()
		c.exposure.CompareAndSwap(old, &status.Exposure{IncidentID: history.ID, UnprotectedWriteAt: unprotectedAt})
	}
	return c.exposure.Load()
}

// inputFor gathers everything that [decideContainment] needs to know to handle u.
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
		isUp := probe.Liveness == cluster.Up
		in.probes[m.ID] = revisionProbe{probe.Status.GetHeader().GetRevision(), probe.RequestedAt, isUp}
	}
	return in
}

// onDrained records a member's drain in the status and the divergence log. If clients may have
// cached the member's data, it also resets their watches or, without --reset-watches, warns the
// operator.
func (c *containment) onDrained(id quorum.MemberID, closed []proxy.Client, caches report.CacheState) {
	s := c.server
	c.addToDrain(s.divergenceDetector.Incident().History().ID, closed, caches)

	event := c.newEvent(divergencelog.Drained, id)
	event.Count = int64(len(closed))
	event.Clients = status.AddClients(nil, closed...)
	event.Summary = event.Member + " was drained"
	if event.Count > 0 {
		event.Summary = status.DescribeMove(event.Count, event.Clients) + " to drain " + event.Member
	}
	s.recorder.divergenceLog.Append(event)

	switch caches {
	case report.CachesReset:
		c.reset(id, "watches are being ended, because clients may have cached data from "+event.Member)
	case report.CachesStale:
		s.log.Warn("clients may have cached data from a divergent member", "member", event.Member,
			"hint", "restart the clients that cache data; --reset-watches avoids that")
	}
}

// mayHaveServedClients reports whether a client of this proxy may have read from the member since
// the start of the last scan that found all members consistent. When in doubt, it returns true.
func (c *containment) mayHaveServedClients(id quorum.MemberID) bool {
	s := c.server

	// The proxy knows only about its own connections. Until a scan has succeeded, a client may hold
	// data that it read through the previous Parallax process. And a client on another host may
	// have reached the member through another instance.
	verifiedAt := s.divergenceDetector.Incident().VerifiedAt()
	isRemote := func(listener endpoint.Endpoint) bool { return !listener.IsLoopback() }
	if verifiedAt.IsZero() || slices.ContainsFunc(s.cfg.ListenClientURLs, isRemote) {
		return true
	}

	return slices.ContainsFunc(c.proxy.EndpointsUsedSince(verifiedAt), func(ep endpoint.Endpoint) bool {
		// An endpoint without a known member, such as a load balancer, could have led to any
		// member.
		m := s.members.View().MemberAt(ep)
		return m == nil || m.ID == id
	})
}

// hasClients reports whether a client is connected to the member right now, or to a load balancer
// that might lead to it.
func (c *containment) hasClients(id quorum.MemberID) bool {
	return slices.ContainsFunc(c.proxy.EndpointsUsedSince(time.Now()), func(ep endpoint.Endpoint) bool {
		m := c.server.members.View().MemberAt(ep)
		return (m != nil && m.ID == id) || slices.Contains(c.server.members.RoutingDecision().LoadBalancers, ep)
	})
}

// reset starts ending the watches of every connection that is open or opens within
// [proxy.ResetWindow], and says so in both logs. It is not limited to the connections that were just
// closed, because a client may have left the member earlier. id only identifies the cause in the logs.
func (c *containment) reset(id quorum.MemberID, summary string) {
	c.proxy.ResetWatches()
	event := c.newEvent(divergencelog.WatchesReset, id)
	event.Summary = summary
	c.server.recorder.divergenceLog.Append(event)
	c.server.log.Warn("resetting the watches of open and new connections", "member", event.Member,
		"window", proxy.ResetWindow, "summary", summary,
		"hint", "restart any client that caches data and cannot connect within the window")
}

// onResetFailure records a client whose watches the proxy could not end. It logs the client only
// when adding it to the status, so each client is logged once and [report.MaxClients] also bounds
// the number of log lines.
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

// newEvent returns a divergence log event about the member, as part of the incident that was last
// passed to addToDrain.
func (c *containment) newEvent(eventType divergencelog.EventType, id quorum.MemberID) divergencelog.Event {
	c.mu.Lock()
	defer c.mu.Unlock()
	names := c.server.names
	return divergencelog.Event{
		Time: report.Time{Time: time.Now()}, Type: eventType, Incident: c.incidentID,
		Cluster: names.Cluster(c.server.members.View().ClusterID), Member: names.Member(id),
	}
}

// addToDrain merges one member's drain into the incident's summary.
func (c *containment) addToDrain(incidentID string, closed []proxy.Client, caches report.CacheState) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Start over for a new incident. Also start over if the earlier drains affected no client.
	// Their summary has nothing worth keeping, and must not go on saying "unaffected" if this drain
	// did affect clients.
	if incidentID != c.incidentID || c.drain.Caches == report.CachesUnaffected {
		c.incidentID = incidentID
		c.drain = report.Drain{DrainedAt: report.Time{Time: time.Now()}, Caches: caches}
	}
	if caches == report.CachesReset {
		c.drain.Caches = caches

		// The reset has not begun yet, and handle updates this field only afterward. A status
		// request in between must not see a completed reset, because a repair relies on that to
		// leave kube-apiserver running.
		c.drain.IsResetPending = true
	}

	c.drain.Connections += int64(len(closed))
	c.drain.Clients = status.AddClients(c.drain.Clients, closed...)
}

// drainSummary returns a copy of the drain summary, or nil if the summary does not belong to the
// given incident. It also returns nil if c is nil, as it is with --shadow=false. Before the first
// incident, it returns an empty summary, which the status ignores.
func (c *containment) drainSummary(incidentID string) *report.Drain {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if incidentID != c.incidentID {
		return nil
	}

	// A reset takes several seconds, and must not be reported as complete before the proxy has
	// actually ended the watches.
	drain := c.drain
	drain.IsResetPending = drain.IsResetPending || c.proxy.IsResetting()
	return &drain
}
