package check

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A member can stop after its keys have been compared. Its leases and member
// list may differ even though those of the other members match.
func TestReportBuilder_MemberThatStopsAfterKeyScanIsInconclusive(t *testing.T) {
	diffs, err := new(Options).newDiffSet()
	if err != nil {
		t.Fatal(err)
	}
	r := newReportBuilder(diffs)
	r.Scan.KeysCompared = 10
	for _, id := range []string{"1", "2", "3"} {
		r.Members = append(r.Members, report.Member{ID: id, Name: "m" + id, Status: report.MemberOK})
		r.comparedMemberIDs = append(r.comparedMemberIDs, id)
	}

	r.addMetadataResults(nil, &diagnosis.Observations{
		LeasesEqual: true, Members: []diagnosis.Member{{ID: 3, SkipReason: "the member stopped responding"}},
	})
	r.markUnresponsiveMembersSkipped()
	r.finish()
	if r.Status != report.StatusInconclusive || !r.HasNotice(report.CodeMemberNotCompared) ||
		!strings.HasPrefix(r.Summary, "m3 ") || strings.Contains(r.Summary, "match") {
		t.Errorf("got %s", report.JSONLine(r.Report))
	}
}
