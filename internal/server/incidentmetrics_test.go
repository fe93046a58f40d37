package server

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func TestIncidentCollector_ExportsEveryMember(t *testing.T) {
	divergent := func(id quorum.MemberID, name string, counts incident.Counts) []incident.DivergentMember {
		summary := incident.MemberSummary{MemberRef: incident.MemberRef{ID: id, Name: name}, Counts: counts}
		return []incident.DivergentMember{{MemberSummary: summary}}
	}
	for name, tt := range map[string]struct {
		members []incident.DivergentMember
		want    []string
	}{
		"consistent": {nil, []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 0`,
			`parallax_member_divergent{member_id="2",member_name="2"} 0`,
			`parallax_member_divergent{member_id="3",member_name="m\\xff"} 0`,
			`parallax_divergence_without_majority 0`,
		}},
		"keys and revision": {divergent(1, "m1", incident.Counts{MissingKeys: 2, RevisionGap: -1}), []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 1`,
			`parallax_member_divergent{member_id="2",member_name="2"} 0`,
			`parallax_member_divergent_keys{member_id="1",member_name="m1",type="missing_key"} 2`,
			`parallax_member_revision_offset{member_id="1",member_name="m1"} -1`,
			`parallax_divergence_without_majority 0`,
		}},
		"only leases": {divergent(1, "m1", incident.Counts{Leases: 1}), []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 1`,
		}},
		"no majority": {divergent(0, "", incident.Counts{DifferentKeys: 1}), []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 0`,
			`parallax_divergence_without_majority 1`,
		}},
	} {
		collector := incidentMetricsCollector{snapshot: func(time.Time) incident.Snapshot {
			all := []incident.Member{{ID: 1, Name: "m1"}, {ID: 2}, {ID: 3, Name: "m\xff"}}
			return incident.Snapshot{ClusterMembers: all, Members: tt.members}
		}}
		got, err := testutil.CollectAndFormat(collector, expfmt.TypeTextPlain,
			"parallax_member_divergent", "parallax_member_divergent_keys", "parallax_member_revision_offset",
			"parallax_divergence_without_majority")
		if err != nil {
			t.Fatal(err)
		}
		for _, line := range tt.want {
			if !strings.Contains(string(got), "\n"+line+"\n") {
				t.Errorf("%s: missing %s in\n%s", name, line, got)
			}
		}
	}
}
