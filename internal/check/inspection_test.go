package check

import (
	"strings"
	"testing"
)

func TestTiebreak_SupportsASideOnlyIfItContradictsAnother(t *testing.T) {
	m1, m2, both := []string{"m1"}, []string{"m2"}, []string{"m1", "m2"}
	for _, tt := range []struct {
		result tiebreak
		want   string
	}{
		{tiebreak{matching: m2, conflicting: m1, membersDiverged: true}, `"agrees with m2"`},
		{tiebreak{matching: both, membersDiverged: true}, "agrees with no side"},
		{tiebreak{conflicting: both, membersDiverged: true}, "agrees with no side"},
		{tiebreak{}, "agrees with no side"},
		{tiebreak{matching: both}, "current step"},
	} {
		if _, choice := tt.result.conclusion(); !strings.Contains(choice, tt.want) {
			t.Errorf("%+v: the choice is %q, want it to contain %q", tt.result, choice, tt.want)
		}
	}
}
