package server

import (
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report"
)

const (
	maxFailovers = 5
	// shutdownLead is how long before Parallax's own connection a member that shuts
	// down can lose its clients.
	shutdownLead = 3 * time.Second
)

// endpointUsage is the part of [proxy.Proxy] that knows where the clients are.
type endpointUsage interface {
	NumConnsByEndpoint() map[endpoint.Endpoint]int
	EndpointsUsedSince(time.Time) []endpoint.Endpoint
}

// A failoverHistory derives the last failovers from the routing decisions. It is safe
// for concurrent use.
type failoverHistory struct {
	usage      endpointUsage
	memberName func(quorum.MemberID) string

	mu      sync.Mutex
	ongoing map[endpoint.Endpoint]*failover
	recent  []*failover // oldest first
}

type failover struct {
	report.Failover
	action endpoint.Action // the highest so far
}

// observe records a decision before the proxy carries it out.
func (h *failoverHistory) observe(now time.Time, decision routing.Decision) {
	h.mu.Lock()
	defer h.mu.Unlock()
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
		if e.Action > f.action {
			f.action = e.Action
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

// movesClients reports whether an unhealthy endpoint had clients that must go to another.
// During an election, for example, they stay.
func (h *failoverHistory) movesClients(e routing.Exclusion, decision routing.Decision) bool {
	hasTarget := slices.ContainsFunc(slices.Concat(decision.Priority...), decision.IsInRotation)
	mustLeave := e.Action != endpoint.Keep || (e.Status.IsDisconnected && hasTarget)
	return mustLeave && slices.Contains(h.usage.EndpointsUsedSince(e.Since.Add(-shutdownLead)), e.Endpoint)
}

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

func (h *failoverHistory) list() (failovers []report.Failover) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, f := range h.recent {
		failovers = append(failovers, f.Failover)
	}
	return failovers
}
