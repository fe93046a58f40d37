package status

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

func TestAddIncident_DistinguishesBoundFromExactGap(t *testing.T) {
	ahead, behind := divergence.State{Side: divergence.Ahead}, divergence.State{Side: divergence.Behind}
	for _, tt := range []struct {
		majority, minority   divergence.State
		wantSummary, wantRow string
	}{
		{divergence.State{Revision: 9}, divergence.State{Revision: 4}, "differs by 5 on m3", "  5 lower"},
		{ahead, behind, "differs by at least 5 on m3", "at least 5 lower"},
		{behind, ahead, "differs by at least 5 on m3", "at least 5 higher"},
	} {
		voters := []quorum.MemberID{1, 2, 3}
		f := divergence.Finding{Rule: divergence.RuleRevision, RevisionGap: 5, Groups: []divergence.Group{
			{Members: voters[:2], State: tt.majority}, {Members: voters[2:], State: tt.minority},
		}}.Judge(voters)
		instance := newFixture()
		state := incident.State{ID: "a", Suspects: voters}
		instance.open(incident.History{State: state, Findings: []*divergence.Finding{&f}})
		r := instance.complete(t)

		var text strings.Builder
		require.NoError(t, WriteText(&text, r, report.TextOptions{Verbose: true}))
		if !strings.Contains(text.String(), tt.wantSummary) || !strings.Contains(text.String(), tt.wantRow) {
			t.Errorf("want %q and %q in:\n%s", tt.wantSummary, tt.wantRow, &text)
		}
		for _, g := range r.Differences[0].AgreeingGroups {
			hasNumber := g.StoreRevision != 0 || strings.ContainsAny(g.DataDescription, "0123456789")
			if hasNumber != (tt.majority.Side == 0) {
				t.Errorf("%s: got the group %+v, want a revision only if it is exact", tt.wantRow, g)
			}
		}
	}
}
