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

func TestMoveLeaderAdvice_RequiresDivergentLeaderAndTrustedMajority(t *testing.T) {
	r := newDivergentReport()
	if got := r.MoveLeaderAdvice(); got != nil {
		t.Errorf("got %q for a divergent follower, want no advice", got)
	}

	r.Members[0].Role, r.Members[1].Role = RoleLeader, RoleFollower
	r.Members[0].Endpoint = "https://cp1:2379"
	const want = "etcdctl --endpoints=https://cp1:2379 move-leader a2"
	if got := r.MoveLeaderAdvice(); len(got) != 1 || !strings.Contains(got[0], want) {
		t.Errorf("got %q, want one line with %q", got, want)
	}

	r.Warn(Noticef(CodeSnapshotTransfer, "The majority may be wrong."))
	if got := r.MoveLeaderAdvice(); got != nil {
		t.Errorf("got %q although the leader may be the only correct member, want no advice", got)
	}
}
