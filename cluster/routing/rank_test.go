package routing

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// The proxy dials the endpoints in order, and rejects a client that it has connected to a closed
// endpoint. An HTTP/1.1 client sticks to its endpoint, so it would be locked out even by a closed
// endpoint that merely shares a group with an open one.
func TestRouter_PropertyEndpointClosedAsDivergentRanksLast(t *testing.T) {
	conditions := []string{"healthy", "slow", "unreachable", "leaderless", "learner", "rejects-status", "restarted"}
	rapid.Check(t, func(rt *rapid.T) {
		s := newScenario()
		s.FailoverToDiscovered = rapid.Bool().Draw(rt, "failover")
		for i, name := range []string{"m1", "m2", "m3", "lb1", "lb2"} {
			server := s.serverAt(name)
			s.applyObservation(t, server, fmt.Sprintf("A%d/123", 1+i%3))
			server.IsLoadBalancer = i >= 3
			server.Configured = i == 0 || rapid.Bool().Draw(rt, name+" is configured")
		}
		s.updateRouter()

		for range 20 {
			server := s.servers[rapid.IntRange(0, len(s.servers)-1).Draw(rt, "endpoint")]
			s.applyObservation(t, server, rapid.SampledFrom(conditions).Draw(rt, "condition"))
			s.avoidedIDs = rapid.SliceOfN(rapid.SampledFrom([]quorum.MemberID{1, 2, 3}), 0, 2).Draw(rt, "divergent")
			for range rapid.IntRange(1, 5).Draw(rt, "seconds") {
				requireClosedRankLast(rt, &s, s.tick())
			}
		}
	})
}

// requireClosedRankLast fails if a divergent member has a rank, or if a load balancer that is closed
// because of that member ranks above or beside an open voter or load balancer.
func requireClosedRankLast(t *rapid.T, s *scenario, d Decision) {
	for i, group := range d.Priority {
		for _, ep := range group {
			server := s.serverAt(ep.Address)
			if !server.IsLoadBalancer {
				require.NotContains(t, s.avoidedIDs, server.MemberID, "%s may get clients", ep)
			}
			if !server.IsLoadBalancer || len(s.avoidedIDs) == 0 || d.Actions[ep] != endpoint.Close {
				continue
			}

			for _, later := range slices.Concat(d.Priority[i:]...) {
				if other := s.serverAt(later.Address); other.IsLoadBalancer || !other.IsLearner {
					require.Equal(t, endpoint.Close, d.Actions[later], "%s is closed, and does not rank below %s in %v",
						ep, later, d.Priority)
				}
			}
		}
	}
}
