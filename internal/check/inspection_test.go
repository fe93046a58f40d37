package check

import (
	"strings"
	"testing"
)

func TestTiebreak_SupportsASideOnlyIfItContradictsAnother(t *testing.T) {
	m1, m2, both := []string{"m1"}, []string{"m2"}, []string{"m1", "m2"}
	for _, tt := range []struct {
		result stoppedMemberComparison
		want   string
	}{
		{
			stoppedMemberComparison{matchingMembers: m2, conflictingMembers: m1, runningMembersDiverged: true},
			`"agrees with m2"`,
		},
		{stoppedMemberComparison{matchingMembers: both, runningMembersDiverged: true}, "agrees with no side"},
		{stoppedMemberComparison{conflictingMembers: both, runningMembersDiverged: true}, "agrees with no side"},
		{stoppedMemberComparison{}, "agrees with no side"},
		{stoppedMemberComparison{matchingMembers: both}, "current step"},
	} {
		if _, choice := tt.result.conclusion(); !strings.Contains(choice, tt.want) {
			t.Errorf("%+v: the choice is %q, want it to contain %q", tt.result, choice, tt.want)
		}
	}
}
