package check

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// The keys of all members match in each case, but that says nothing about their
// leases and member lists.
func TestReportBuilder_UncomparedMetadataIsInconclusive(t *testing.T) {
	for name, tc := range map[string]struct {
		change func(*monitor.Summary)
		want   report.NoticeCode
	}{
		"all compared":     {func(*monitor.Summary) {}, ""},
		"nothing compared": {func(s *monitor.Summary) { *s = monitor.Summary{} }, report.CodeMemberNotCompared},
		"member stopped":   {func(s *monitor.Summary) { delete(s.LatestStatus, 3) }, report.CodeMemberNotCompared},
		"leases unread":    {func(s *monitor.Summary) { delete(s.LeaseCounts, 3) }, report.CodeCheckSkipped},
		"leases in doubt":  {func(s *monitor.Summary) { s.LeasesEqual = false }, report.CodeCheckSkipped},
		"list unread":      {func(s *monitor.Summary) { delete(s.MemberLists, 3) }, report.CodeCheckSkipped},
		"list in doubt":    {func(s *monitor.Summary) { s.MemberLists[3][0].ID = 4 }, report.CodeCheckSkipped},
	} {
		diffs, err := new(Options).newDiffSet()
		if err != nil {
			t.Fatal(err)
		}
		r := newReportBuilder(diffs)
		r.Scan.KeysCompared = 10
		view := &cluster.View{MemberIDs: []quorum.MemberID{1, 2, 3}}
		m := Metadata{monitor: monitor.New(monitor.Config{}), view: view, summary: monitor.Summary{
			LatestStatus: map[quorum.MemberID]monitor.StatusSample{1: {}, 2: {}, 3: {}},
			LeaseCounts:  map[quorum.MemberID]int{1: 0, 2: 0, 3: 0},
			LeasesEqual:  true,
			MemberLists:  map[quorum.MemberID][]monitor.MemberInfo{1: {{ID: 1}}, 2: {{ID: 1}}, 3: {{ID: 1}}},
		}}
		for _, id := range view.MemberIDs {
			view.Members = append(view.Members, &cluster.Member{ID: id})
			r.Members = append(r.Members, report.Member{ID: id.String(), Status: report.MemberOK})
			r.comparedMemberIDs = append(r.comparedMemberIDs, id.String())
		}

		tc.change(&m.summary)
		r.addMetadataResults(view, &m)
		r.markUnresponsiveMembersSkipped()
		r.finish()
		wantConsistent := tc.want == ""
		claimsMatch := strings.Contains(r.Summary, "leases and member lists")
		if r.isConsistent() != wantConsistent || claimsMatch != wantConsistent ||
			!wantConsistent && !r.HasNotice(tc.want) {
			t.Errorf("%s: got %s", name, report.JSONLine(r.Report))
		}
	}
}
