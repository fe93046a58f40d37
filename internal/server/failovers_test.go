package server

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// fixedUsage holds the open connections of each endpoint that was recently used.
type fixedUsage map[endpoint.Endpoint]int

func (u fixedUsage) NumConnsByEndpoint() map[endpoint.Endpoint]int { return u }

func (u fixedUsage) EndpointsUsedSince(time.Time) (used []endpoint.Endpoint) {
	for ep := range u {
		used = append(used, ep)
	}
	return used
}

func TestFailoverHistory_RecordsOnlyMovesOfClients(t *testing.T) {
	m1, m2 := endpoint.Endpoint{Address: "m1"}, endpoint.Endpoint{Address: "m2"}
	start := time.Unix(1e9, 0)
	end := start.Add(time.Minute)
	down := routing.EndpointStatus{IsDisconnected: true}
	for name, tt := range map[string]struct {
		status    routing.EndpointStatus
		reason    routing.ExclusionReason // ReasonUnhealthy by default
		actions   []endpoint.Action
		usage     fixedUsage
		isOnlyOne bool
		want      report.Failover
	}{
		"a long stall": {
			actions: []endpoint.Action{endpoint.Redirect, endpoint.CloseWhenIdle, endpoint.Keep},
			usage:   fixedUsage{m1: 3},
			want:    report.Failover{Cause: report.FailoverStalled, Action: "close_when_idle", Connections: 3},
		},
		"a restart": {
			status: down, actions: []endpoint.Action{endpoint.Close}, usage: fixedUsage{m1: 0},
			want: report.Failover{Cause: report.FailoverUnreachable},
		},
		"a crash": {status: down, usage: fixedUsage{m1: 0}, want: report.Failover{Cause: report.FailoverUnreachable}},
		"a frozen member": {
			status: routing.EndpointStatus{SilentProbes: 2}, actions: []endpoint.Action{endpoint.Close},
			usage: fixedUsage{m1: 1},
			want:  report.Failover{Cause: report.FailoverUnreachable, Action: "close", Connections: 1},
		},
		"a partition": {
			status: routing.EndpointStatus{IsLeaderless: true}, usage: fixedUsage{m1: 1},
			actions: []endpoint.Action{endpoint.Close, endpoint.Redirect},
			want:    report.Failover{Cause: report.FailoverNoLeader, Action: "close", Connections: 1},
		},
		"a divergence": {
			reason: routing.ReasonDivergent, actions: []endpoint.Action{endpoint.Close}, usage: fixedUsage{m1: 3},
		},
		"a restart of an unused member": {status: down, usage: fixedUsage{m2: 3}},
		"a restart of the only member":  {status: down, usage: fixedUsage{m1: 0}, isOnlyOne: true},
		"an election":                   {status: routing.EndpointStatus{IsLeaderless: true}, usage: fixedUsage{m1: 3}},
	} {
		h := &failoverHistory{usage: tt.usage, memberName: quorum.MemberID.String}
		routes := endpoint.Routes{Priority: [][]endpoint.Endpoint{{m2}, {m1}}}
		if tt.isOnlyOne {
			routes.Priority = routes.Priority[1:]
		}
		tt.status.MemberID = 1
		for range 2 * maxFailovers {
			for _, action := range append([]endpoint.Action{endpoint.Keep}, tt.actions...) {
				h.observe(start, routing.Decision{Routes: routes, Exclusions: []routing.Exclusion{{
					Endpoint: m1, Reason: cmp.Or(tt.reason, routing.ReasonUnhealthy),
					Since: start, Action: action, Status: tt.status,
				}}})
			}
			h.observe(end, routing.Decision{Routes: routes})
		}

		var want []report.Failover
		if f := tt.want; f.Cause != "" {
			f.Member, f.StartedAt.Time, f.EndedAt.Time = "1", start, end
			want = slices.Repeat([]report.Failover{f}, maxFailovers)
		}
		if got := h.list(); !slices.Equal(got, want) {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
}
