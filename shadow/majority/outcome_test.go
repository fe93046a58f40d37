package majority

import (
	"testing"

	"github.com/etcd-parallax/parallax/shadow/trust"
)

func TestEvidence_Outcome(t *testing.T) {
	for _, tt := range []struct {
		evidence evidence
		want     reason
	}{
		{evidence{changes: agreed}, noReason},
		{evidence{changes: agreed, tie: trust.TieOverRevisions}, noReason},

		// Missing confirmation fails open.
		{evidence{changes: silent}, reasonSilence},
		{evidence{changes: agreedTooLate}, reasonSilence},
		{evidence{changes: waived}, reasonSilence},
		{evidence{changes: silent, records: reasonSlow}, reasonSilence},
		{evidence{changes: agreed, records: reasonSlow}, reasonSlow},
		{evidence{changes: agreed, records: reasonNoSpareVoter}, reasonNoSpareVoter},
		{evidence{changes: agreed, records: reasonUnverifiable}, reasonUnverifiable},

		// A dispute overrides every reason to fail open.
		{evidence{changes: disputed}, reasonDispute},
		{evidence{changes: agreed, areRecordsDisputed: true}, reasonDispute},
		{evidence{changes: silent, areRecordsDisputed: true}, reasonDispute},
		{evidence{changes: waived, areRecordsDisputed: true}, reasonDispute},
		{evidence{changes: agreed, areRecordsDisputed: true, records: reasonSlow}, reasonDispute},
		{evidence{changes: agreed, areRecordsDisputed: true, records: reasonNoSpareVoter}, reasonDispute},

		// A tie over data excuses different records, but not different changes.
		{evidence{changes: agreed, tie: trust.TieOverData}, reasonTie},
		{evidence{changes: agreed, tie: trust.TieOverData, areRecordsDisputed: true}, reasonTie},
		{evidence{changes: silent, tie: trust.TieOverData, areRecordsDisputed: true}, reasonSilence},
		{evidence{changes: disputed, tie: trust.TieOverData}, reasonDispute},

		// A pause neither protects nor withholds.
		{evidence{changes: agreed, isPaused: true}, reasonSilence},
		{evidence{changes: disputed, areRecordsDisputed: true, isPaused: true}, reasonSilence},
	} {
		if got := tt.evidence.reason(); got != tt.want {
			t.Errorf("%+v: got %v, want %v", tt.evidence, reasonLabels[got], reasonLabels[tt.want])
		}
	}
}
