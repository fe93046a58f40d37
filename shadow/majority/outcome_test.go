package majority

import "testing"

func TestEvidence_Outcome(t *testing.T) {
	for _, tt := range []struct {
		evidence evidence
		want     outcome
	}{
		{evidence{changes: agreed}, outcomeProtected},
		{evidence{changes: agreed, tie: TieOverRevisions}, outcomeProtected},

		// Missing confirmation fails open.
		{evidence{changes: silent}, outcomeSilence},
		{evidence{changes: agreedTooLate}, outcomeSilence},
		{evidence{changes: waived}, outcomeSilence},
		{evidence{changes: silent, records: outcomeSlow}, outcomeSilence},
		{evidence{changes: agreed, records: outcomeSlow}, outcomeSlow},
		{evidence{changes: agreed, records: outcomeNoSpareVoter}, outcomeNoSpareVoter},
		{evidence{changes: agreed, records: outcomeUnverifiable}, outcomeUnverifiable},

		// A dispute overrides every reason to fail open.
		{evidence{changes: disputed}, outcomeWithheld},
		{evidence{changes: agreed, areRecordsDisputed: true}, outcomeWithheld},
		{evidence{changes: silent, areRecordsDisputed: true}, outcomeWithheld},
		{evidence{changes: waived, areRecordsDisputed: true}, outcomeWithheld},
		{evidence{changes: agreed, areRecordsDisputed: true, records: outcomeSlow}, outcomeWithheld},
		{evidence{changes: agreed, areRecordsDisputed: true, records: outcomeNoSpareVoter}, outcomeWithheld},

		// A tie over data excuses different records, but not different changes.
		{evidence{changes: agreed, tie: TieOverData}, outcomeTie},
		{evidence{changes: agreed, tie: TieOverData, areRecordsDisputed: true}, outcomeTie},
		{evidence{changes: silent, tie: TieOverData, areRecordsDisputed: true}, outcomeSilence},
		{evidence{changes: disputed, tie: TieOverData}, outcomeWithheld},

		// A pause neither protects nor withholds.
		{evidence{changes: agreed, isPaused: true}, outcomeSilence},
		{evidence{changes: disputed, areRecordsDisputed: true, isPaused: true}, outcomeSilence},
	} {
		if got := tt.evidence.outcome(); got != tt.want {
			t.Errorf("%+v: got %v, want %v", tt.evidence, outcomeLabels[got], outcomeLabels[tt.want])
		}
	}
}
