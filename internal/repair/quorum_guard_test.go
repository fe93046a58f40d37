package repair

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestNewPlan_GuardsQuorumAgainstOutOfSyncMembers(t *testing.T) {
	for _, tt := range []struct {
		name string
		// members describes e1, e2 and so on. "cut" means that the member is
		// out of sync, and "out" that it is marked for replacement.
		members     []string
		wantAction  Action
		wantMember  ID
		wantWarning bool // whether the step warns that no further member may fail
	}{
		{"stop with all voters in sync", []string{"leads", "", "out"}, ActionStop, 3, true},
		{"stop would lose quorum", []string{"leads", "cut", "out"}, ActionWaitForSync, 2, false},
		{"move leadership to a member in sync", []string{"cut", "", "out leads"}, ActionMoveLeader, 2, false},
		{"stop during an election", []string{"cut", "cut", "out cut"}, ActionWaitForSync, 1, false},
		{"stop of the member that is cut off", []string{"leads", "", "out cut"}, ActionStop, 3, false},
		{"stop leaves a bare quorum", []string{"leads", "", "", "cut", "out"}, ActionStop, 5, true},
		{"stop the member that is cut off first", []string{"leads", "", "", "out", "out cut"}, ActionStop, 5, false},
		{"stop when quorum is lost already", []string{"cut", "down", "down", "down", "out cut"}, ActionStop, 5, false},
		{"remove an unreachable member that may still vote",
			[]string{"leads", "cut", "out down"}, ActionWaitForSync, 2, false},
		{"remove leaves a quorum", []string{"leads", "", "", "cut", "out down"}, ActionRemove, 5, false},
		{"remove the running member that is cut off first",
			[]string{"leads", "out", "out cut"}, ActionRemove, 3, false},
		{"remove would leave a member that is behind",
			[]string{"leads", "out cut", "out cut"}, ActionWaitForSync, 3, false},
		{"move leadership to a member that is cut off",
			[]string{"cut", "out leads", "out"}, ActionWaitForSync, 1, false},
		{"promote a learner that is in sync", []string{"leads", "learner"}, ActionPromoteLearner, 2, false},
		{"promote a learner that is cut off", []string{"leads", "learner cut"}, ActionWaitForSync, 2, false},
		{"promote while the voters are behind",
			[]string{"leads", "cut", "cut", "learner"}, ActionWaitForSync, 2, false},
		{"finish while a voter is cut off", []string{"leads", "", "cut"}, ActionWaitForSync, 3, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			state := ClusterState{ScanComplete: true, Progress: Progress{SnapshotDir: "evidence"}}
			var kept []ID
			for i, text := range tt.members {
				has := func(word string) bool { return slices.Contains(strings.Fields(text), word) }
				m := testMember(fmt.Sprint("e", i+1))
				m.Reachable = !has("down")
				m.IsLeader = has("leads")
				m.IsLearner = has("learner")
				m.OutOfSync = has("cut")
				state.Members = append(state.Members, m)
				if has("out") {
					state.Progress.MembersToReplace = append(state.Progress.MembersToReplace, m.ID)
				} else {
					kept = append(kept, m.ID)
				}
			}
			if len(state.Progress.MembersToReplace) > 0 {
				state.Divergences = []Divergence{
					{Subject: "a key", AgreeingGroups: [][]ID{kept, state.Progress.MembersToReplace}},
				}
			}
			plan, _, err := NewPlan(state)
			if err != nil {
				t.Fatal(err)
			}
			next := plan.NextStep
			if next.Action != tt.wantAction || next.Member != tt.wantMember {
				t.Fatalf("next step is %s e%d, want %s e%d", next.Action, next.Member, tt.wantAction, tt.wantMember)
			}
			if hasWarning := next.HasWarning(WarningMinimalQuorum); hasWarning != tt.wantWarning {
				t.Errorf("warnings = %q, want one: %v", next.Warnings, tt.wantWarning)
			}
			isSameWait := func(s Step) bool { return s.Action == ActionWaitForSync && s.Member == next.Member }
			if next.Action == ActionWaitForSync && slices.ContainsFunc(plan.LaterSteps, isSameWait) {
				t.Errorf("the plan does not get past the wait: %+v", plan.LaterSteps)
			}
		})
	}
}
