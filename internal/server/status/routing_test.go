package status

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestRoutingNotices_ExplainEveryReason(t *testing.T) {
	m1 := endpoint.Endpoint{Scheme: "http", Address: "m1:2379"}
	decision := routing.Decision{
		Pin: routing.ClusterPin{
			ClusterID: 0xa, Voters: []routing.Voter{{ID: 1}, {ID: 2}, {ID: 3}},
			LatestRevision: 1000, LatestCommitIndex: 1200,
		},
	}
	exclusion := routing.Exclusion{
		Endpoint: m1,
		Since:    time.Date(2026, 12, 26, 12, 0, 0, 0, time.UTC),
		Status: routing.EndpointStatus{
			ClusterID: 0xa, MemberID: 1, Voters: []routing.Voter{{ID: 1}}, Revision: 900,
		},
	}
	for _, exclusion.Reason = range routing.ExclusionReasons() {
		decision.Exclusions = append(decision.Exclusions, exclusion)
	}
	for _, reason := range []routing.ClusterSwitchRefusalReason{
		routing.RefusalWaiting, routing.RefusalRejected, routing.RefusalPrevious,
	} {
		exclusion.Reason = routing.ReasonForeignCluster
		exclusion.ClusterSwitchRefusal = routing.ClusterSwitchRefusal{
			Reason: reason, AcceptClusterToken: "3f9c2a71d0b4",
		}
		decision.Exclusions = append(decision.Exclusions, exclusion)
	}

	exclusion.Reason, exclusion.Action = routing.ReasonDivergent, endpoint.Close
	decision.Exclusions = append(decision.Exclusions, exclusion)

	var got strings.Builder
	f := newFixture()
	f.Routing = decision
	for _, notice := range routingNotices(f.InstanceState) {
		fmt.Fprintf(&got, "%s: %s\n", notice.Code, notice.Message)
	}
	fmt.Fprintln(&got, DescribeNoUsableEndpoint(decision))

	const path = "testdata/routing.golden"
	testutil.Golden(t, path, got.String())
}
