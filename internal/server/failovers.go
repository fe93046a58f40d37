package server

import (
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

const (
	// maxFailovers is the number of recent failovers that the status report lists.
	maxFailovers = 5

	// shutdownLead is how far to look back for the clients of an endpoint that has become
	// unhealthy. A member that is shutting down can lose its clients before Parallax's own
	// connection breaks, so they may already be gone when the endpoint is excluded.
	shutdownLead = 3 * time.Second
)

// endpointUsage is the part of [proxy.Proxy] that knows where the clients are.
type endpointUsage interface {
	NumConnsByEndpoint() map[endpoint.Endpoint]int
	EndpointsUsedSince(time.Time) []endpoint.Endpoint
}

// A failoverHistory keeps the most recent failovers for the status report. A failover is a period
// during which clients had to avoid an unhealthy member that they had been using. A failoverHistory
// is safe for concurrent use.
type failoverHistory struct {
	usage      endpointUsage
	memberName func(quorum.MemberID) string

	// mu guards ongoing and recent, and the failovers that they point to.
	mu      sync.Mutex
	ongoing map[endpoint.Endpoint]*failover
	recent  []*failover // oldest first; shares its unfinished entries with ongoing
}

type failover struct {
	report.Failover
	// maxAction is the most disruptive action that the router has ordered so far. The embedded
	// Action, which the status shows, records an action only if it affected a connection.
	maxAction endpoint.Action
}

// observe starts, updates and ends failovers according to a routing decision. It must be called
// before the proxy applies the decision, while the affected connections can still be counted.
func (h *failoverHistory) observe(now time.Time, decision routing.Decision) {
	h.mu.Lock()
	defer h.mu.Unlock()

	// Move the failovers that continue into a new map. Whatever remains in the old map has ended.
	ended := h.ongoing
	h.ongoing = map[endpoint.Endpoint]*failover{}
	for _, e := range decision.Exclusions {
		if e.Reason != routing.ReasonUnhealthy {
			continue
		}

		f := ended[e.Endpoint]
		delete(ended, e.Endpoint)
		if f == nil {
			if !h.movesClients(e, decision) {
				continue
			}
			f = h.start(e)
		}
		h.ongoing[e.Endpoint] = f

		// The action can escalate, for example from Redirect to CloseWhenIdle during a long stall.
		// Report an action only if there were connections to apply it to. When a member restarts,
		// its connections have already ended by themselves.
		if e.Action > f.maxAction {
			f.maxAction = e.Action
			if n := h.usage.NumConnsByEndpoint()[e.Endpoint]; n > 0 {
				f.Action = e.Action.String()
				f.Connections = int64(n)
			}
		}
	}

	for _, f := range ended {
		f.EndedAt.Time = now
	}
}

// movesClients reports whether an unhealthy endpoint recently had clients that now have to move to
// another endpoint. Not every exclusion moves clients: during an election, for example, they stay
// where they are.
func (h *failoverHistory) movesClients(e routing.Exclusion, decision routing.Decision) bool {
	// Clients leave either because the proxy moves them, or because the member went down. The
	// latter is a failover only if they have somewhere else to go.
	hasTarget := slices.ContainsFunc(slices.Concat(decision.Priority...), decision.IsInRotation)
	mustLeave := e.Action != endpoint.Keep || (e.Status.IsDisconnected && hasTarget)
	return mustLeave && slices.Contains(h.usage.EndpointsUsedSince(e.Since.Add(-shutdownLead)), e.Endpoint)
}

// start adds a failover for e to h.recent and returns it. h.mu must be held.
func (h *failoverHistory) start(e routing.Exclusion) *failover {
	f := &failover{Failover: report.Failover{Member: e.Endpoint.String(), StartedAt: report.Time{Time: e.Since}}}
	if e.Status.MemberID != 0 && !e.Status.IsLoadBalancer {
		f.Member = h.memberName(e.Status.MemberID)
	}
	switch {
	case e.Status.IsDisconnected || e.Status.SilentProbes > 0:
		f.Cause = report.FailoverUnreachable
	case e.Status.IsLeaderless:
		f.Cause = report.FailoverNoLeader
	default:
		f.Cause = report.FailoverStalled
	}

	h.recent = append(h.recent, f)
	h.recent = h.recent[max(0, len(h.recent)-maxFailovers):]
	return f
}

// list returns copies of the recent failovers, oldest first.
func (h *failoverHistory) list() (failovers []report.Failover) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, f := range h.recent {
		failovers = append(failovers, f.Failover)
	}
	return failovers
}
