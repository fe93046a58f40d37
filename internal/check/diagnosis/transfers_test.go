package diagnosis

import (
	"strings"
	"testing"
)

func TestTransferCaveat_ExcludesMembersThatDivergeElsewhere(t *testing.T) {
	obs := Observations{
		Voters: memberIDs{1, 2, 3, 4, 5},
		Divergences: []Divergence{
			{Groups: memberGroups(memberIDs{1, 2, 3, 4}, memberIDs{5})},
			{Groups: memberGroups(memberIDs{1, 2, 3, 5}, memberIDs{4})},
		},
	}
	if got := obs.TransferCaveat(); !strings.Contains(got, "whether 1, 2 and 3 agree") {
		t.Errorf("TransferCaveat() = %q, want it to name only members 1, 2 and 3", got)
	}
}
