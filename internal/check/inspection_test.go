package check

import (
	"strings"
	"testing"
)

func TestTiebreak_SupportsASideOnlyIfItContradictsAnother(t *testing.T) {
	m1, m2, both := []string{"m1"}, []string{"m2"}, []string{"m1", "m2"}
	for _, tt := range []struct {
		result tiebreakResult
		want   string
	}{
		{tiebreakResult{matchingMembers: m2, conflictingMembers: m1, membersDiverged: true}, `"agrees with m2"`},
		{tiebreakResult{matchingMembers: both, membersDiverged: true}, "agrees with no side"},
		{tiebreakResult{conflictingMembers: both, membersDiverged: true}, "agrees with no side"},
		{tiebreakResult{}, "agrees with no side"},
		{tiebreakResult{matchingMembers: both}, "current step"},
	} {
		if _, choice := tt.result.conclusion(); !strings.Contains(choice, tt.want) {
			t.Errorf("%+v: the choice is %q, want it to contain %q", tt.result, choice, tt.want)
		}
	}
}
