package status

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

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
			ClusterID: 0xa, MemberID: 1, Voters: []routing.Voter{{ID: 1}}, Revision: 900, AppliedIndex: 950,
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

	var got strings.Builder
	for _, notice := range RoutingNotices(decision, true) {
		fmt.Fprintf(&got, "%s: %s\n", notice.Code, notice.Message)
	}
	fmt.Fprintln(&got, DescribeNoUsableEndpoint(decision))

	const path = "testdata/routing.golden"
	if *update {
		if err := os.WriteFile(path, []byte(got.String()), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(string(want), got.String()); diff != "" {
		t.Errorf("wording changed; run the test with -update (-want +got):\n%s", diff)
	}
}
