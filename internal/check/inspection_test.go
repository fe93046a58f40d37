package check

import (
	"strings"
	"testing"
)

func TestTiebreak_SupportsASideOnlyIfItContradictsAnother(t *testing.T) {
	m1, m2, both := []string{"m1"}, []string{"m2"}, []string{"m1", "m2"}
	for _, tt := range []struct {
		result stoppedMemberVerdict
		want   string
	}{
		{
			stoppedMemberVerdict{matchingMembers: m2, conflictingMembers: m1, membersDiverged: true},
			`"agrees with m2"`,
		},
		{stoppedMemberVerdict{matchingMembers: both, membersDiverged: true}, "agrees with no side"},
		{stoppedMemberVerdict{conflictingMembers: both, membersDiverged: true}, "agrees with no side"},
		{stoppedMemberVerdict{}, "agrees with no side"},
		{stoppedMemberVerdict{matchingMembers: both}, "current step"},
	} {
		if _, choice := tt.result.conclusion(); !strings.Contains(choice, tt.want) {
			t.Errorf("%+v: the choice is %q, want it to contain %q", tt.result, choice, tt.want)
		}
	}
}
