package server

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestRoutingLogger_LogsEachChangeOnce(t *testing.T) {
	ep := endpoint.Endpoint{Address: "m1"}
	healthy := routing.Decision{Routes: endpoint.Routes{Priority: [][]endpoint.Endpoint{{ep}}}}
	excluded := func(reason routing.ExclusionReason, action endpoint.Action) routing.Decision {
		return routing.Decision{Exclusions: []routing.Exclusion{{Endpoint: ep, Reason: reason, Action: action}}}
	}
	refused := func(reason routing.ClusterSwitchRefusalReason) routing.Decision {
		decision := excluded(routing.ReasonForeignCluster, endpoint.Close)
		decision.Exclusions[0].ClusterSwitchRefusal.Reason = reason
		return decision
	}
	steps := []struct {
		decision      routing.Decision
		want          string
		isForObserver bool
	}{
		{healthy, "", false},
		{excluded(routing.ReasonUnhealthy, endpoint.Keep), "", false},
		{healthy, "", false},
		{excluded(routing.ReasonUnhealthy, endpoint.Redirect), "draining endpoint", false},
		{excluded(routing.ReasonDivergent, endpoint.Close), "draining endpoint", false},
		{excluded(routing.ReasonRecovering, endpoint.Keep), "", false},
		{healthy, "back in rotation", false},
		{excluded(routing.ReasonLoop, endpoint.Close), "refusing to use endpoint", false},
		{refused(routing.RefusalWaiting), "refusing to use endpoint", true},
		{refused(routing.RefusalPrevious), "previous cluster has reappeared", true},
		{refused(""), "", false},
		{routing.Decision{ClusterSwitch: new(routing.ClusterSwitch)}, "switched to another cluster", true},
		{routing.Decision{IsBlind: true}, "no endpoint passes its Status probe", false},
		{routing.Decision{LacksFailover: true}, "only one member", false},
		{routing.Decision{ReliesOnLoadBalancer: true}, "behind a load balancer", false},
	}

	names := &newIdleProxy(t, unusedEndpointFlag).names
	for _, isProxy := range []bool{true, false} {
		logger := routingLogger{names: names, isProxy: isProxy}
		for i, step := range steps {
			var log testutil.LogBuffer
			logger.log = log.Logger()
			logger.logDecision(step.decision)
			step.decision.ClusterSwitch = nil // only one decision reports a switch
			logger.logDecision(step.decision)

			want := "^$"
			if step.want != "" && (isProxy || step.isForObserver) {
				want = "^.*" + step.want + ".*\n$"
			}
			assert.Regexp(t, want, log.String(), "step %d (proxy: %v)", i+1, isProxy)
		}
	}
}
