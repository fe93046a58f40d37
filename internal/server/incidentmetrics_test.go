package server

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

func TestIncidentCollector_ExportsEveryMember(t *testing.T) {
	groups := []divergence.Group{
		{Members: []quorum.MemberID{2, 3}, State: divergence.State{Revision: 10}},
		{Members: []quorum.MemberID{1}, State: divergence.State{Revision: 9}},
	}
	findings := func(divergent []quorum.MemberID, kinds ...divergence.Kind) incident.Snapshot {
		s := incident.Snapshot{State: incident.State{ID: "a", Record: trust.Record{Divergent: divergent}}}
		for _, kind := range kinds {
			s.Findings = append(s.Findings, &divergence.Finding{Kind: kind, Divergent: divergent, Groups: groups})
		}
		s.Suspects = s.Findings[0].Suspects()
		s.Verdict = trust.Decide(trust.Input{Record: s.Record, Findings: s.Findings})
		return s
	}
	m1 := []quorum.MemberID{1}
	for name, tt := range map[string]struct {
		snapshot incident.Snapshot
		want     []string
	}{
		"consistent": {incident.Snapshot{}, []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 0`,
			`parallax_member_divergent{member_id="2",member_name="2"} 0`,
			`parallax_member_divergent{member_id="3",member_name="m\\xff"} 0`,
			`parallax_divergence_without_majority 0`,
		}},
		"keys and revision": {findings(m1, divergence.MissingKey, divergence.MissingKey, divergence.RevisionOffset),
			[]string{
				`parallax_member_divergent{member_id="1",member_name="m1"} 1`,
				`parallax_member_divergent{member_id="2",member_name="2"} 0`,
				`parallax_member_divergent_keys{kind="missing_key",member_id="1",member_name="m1"} 2`,
				`parallax_member_revision_offset{member_id="1",member_name="m1"} -1`,
				`parallax_divergence_without_majority 0`,
			}},
		"only leases": {findings(m1, divergence.LeaseMismatch), []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 1`,
		}},
		"no majority": {findings(nil, divergence.ChangedKey), []string{
			`parallax_member_divergent{member_id="1",member_name="m1"} 0`,
			`parallax_divergence_without_majority 1`,
		}},
	} {
		r := report.New(time.Now())
		r.Members = []report.Member{{ID: "1", Name: "m1"}, {ID: "2"}, {ID: "3", Name: "m\xff"}}
		names := status.Namer{MemberName: quorum.MemberID.String, Redactor: redact.New(nil, false)}
		status.AddIncident(r, tt.snapshot, names)
		collector := incidentMetricsCollector{report: func() *report.Report { return r }}
		got, err := testutil.CollectAndFormat(collector, expfmt.TypeTextPlain,
			"parallax_member_divergent", "parallax_member_divergent_keys", "parallax_member_revision_offset",
			"parallax_divergence_without_majority")
		require.NoError(t, err)
		for _, line := range tt.want {
			if !strings.Contains(string(got), "\n"+line+"\n") {
				t.Errorf("%s: missing %s in\n%s", name, line, got)
			}
		}
	}
}

func TestIncidentReport_OmitsRemovedMember(t *testing.T) {
	s := incident.Snapshot{State: incident.State{ID: "a"}}
	s.Suspects = []quorum.MemberID{1}
	names := status.Namer{MemberName: quorum.MemberID.String, Redactor: redact.New(nil, false)}

	others := []report.Member{{ID: "2", Name: "m2"}, {ID: "3", Name: "m3"}}
	require.Nil(t, newIncidentReport(others, s, names).Member("1"))
	require.NotNil(t, newIncidentReport(nil, s, names).Member("1"), "without a member list, it may still be a member")
}
