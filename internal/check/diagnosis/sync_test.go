package diagnosis

import "testing"

func TestObservations_IsInSync(t *testing.T) {
	for _, tc := range []struct {
		name   string
		modify func(obs *Observations, m *Member)
		want   bool
	}{
		{"follows the leader", func(*Observations, *Member) {}, true},
		{"lags only on entries written during the run",
			func(_ *Observations, m *Member) { m.CommitIndex = 100 }, true},
		{"applied index is stale after a snapshot", func(_ *Observations, m *Member) { m.AppliedIndex = 7 }, true},
		{"does not respond", func(_ *Observations, m *Member) { m.SkipReason = "unreachable" }, false},
		{"has no leader", func(_ *Observations, m *Member) { m.Leader, m.RaftTerm = 0, 9 }, false},
		{"is a deposed leader", func(_ *Observations, m *Member) { m.Leader, m.RaftTerm = m.ID, 4 }, false},
		{"is behind", func(_ *Observations, m *Member) { m.CommitIndex = 99 }, false},
		{"served no linearizable read",
			func(obs *Observations, m *Member) { obs.MembersWithUnverifiedRevision = memberIDs{m.ID} }, false},
		{"idle learner",
			func(obs *Observations, m *Member) {
				obs.MembersWithUnverifiedRevision, m.Learner = memberIDs{m.ID}, true
			},
			true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var obs Observations
			for _, id := range (memberIDs{1, 2, 3}) {
				obs.Members = append(obs.Members, Member{
					ID: id, Leader: 1, RaftTerm: 5,
					AppliedIndexAtDiagnosisStart: 100, CommitIndex: 120, AppliedIndex: 120,
				})
			}
			tc.modify(&obs, &obs.Members[2])
			if got := obs.IsInSync(3); got != tc.want {
				t.Errorf("IsInSync(3) = %v, want %v", got, tc.want)
			}
			if !obs.IsInSync(2) || obs.Leader() != 1 {
				t.Errorf("IsInSync(2) = %v and Leader() = %v, want true and 1", obs.IsInSync(2), obs.Leader())
			}
		})
	}
}
