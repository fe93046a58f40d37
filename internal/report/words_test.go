package report

import (
	"strings"
	"testing"
)

func TestMoveClientsAdvice_RequiresRemainingMajority(t *testing.T) {
	r := newDivergentReport()
	r.Members[0].Endpoint = "https://cp1:2379"
	if got := r.MoveClientsAdvice(); len(got) != 1 || !strings.Contains(got[0], "cp1 (https://cp1:2379)") {
		t.Errorf("got %q, want one line with the endpoint of cp1", got)
	}

	for _, status := range []MemberStatus{MemberDivergent, MemberConflicting} {
		r.Members[1].Status = status
		if got := r.MoveClientsAdvice(); got != nil {
			t.Errorf("got %q while cp2 is %s, want no advice", got, status)
		}
	}
}
