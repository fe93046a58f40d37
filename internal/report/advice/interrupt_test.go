package advice_test

// This file interrupts the repairs of the model's operator.

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A stage is how far a repair has come. The phases between two stages, such as comparisons and
// snapshots, change nothing that a check can see.
type stage string

const (
	afterDecision  stage = "decision"
	afterStop      stage = "stop"
	afterRemoval   stage = "removal"
	afterAdd       stage = "add"
	afterStart     stage = "start"
	afterPromotion stage = "promotion"
)

var stages = []stage{afterDecision, afterStop, afterRemoval, afterAdd, afterStart, afterPromotion}

const (
	checkKept = "parallax check --endpoints=kept"
	// roundsPerInterruption allows for a check of the stopped member, and a check of the others.
	roundsPerInterruption = 2
)

// interruptions says where the operator's first repair is killed. The zero value kills nothing.
type interruptions struct {
	pending []stage
	// forgetsEndpoints means that the next check has no flags, and so asks only the host's own member.
	forgetsEndpoints bool
	// count is the number of commands that have been killed.
	count int
}

// take removes s from the pending stages, and reports whether it was among them.
func (in *interruptions) take(s stage) bool {
	wasPending := slices.Contains(in.pending, s)
	in.pending = slices.DeleteFunc(in.pending, func(other stage) bool { return other == s })
	return wasPending
}

// interrupt reports whether the repair of member i is killed at s. The operator then forgets the
// commands that it has printed, and runs all further checks on the member's host.
func (o *operator) interrupt(i int, s stage) bool {
	isOtherRepair := o.localRepair >= 0 && o.localRepair != i
	if isOtherRepair || o.nodes[i].isGone || !o.interruptions.take(s) {
		return false
	}
	o.interruptions.count++
	o.log = append(o.log, fmt.Sprint("killed after the ", s))
	o.localRepair, o.asksOnlyTarget = i, o.interruptions.forgetsEndpoints
	o.toRejoin = slices.DeleteFunc(o.toRejoin, func(other int) bool { return other == i })
	return true
}

// Wherever the steps cure a cluster by a repair, they must also do so if that repair is killed at
// any one stage, or at all of them.
func TestNextSteps_EndInterruptedRepair(t *testing.T) {
	type variant struct {
		stage      stage
		hasWarning bool
	}
	numRuns := map[variant]int{}
	plans := append(slices.Collect(slices.Chunk(stages, 1)), stages)

	forEachSituation(2, func(s situation) {
		undisturbed := newOperator(s, viewpoints[0], true)
		undisturbed.work()
		if undisturbed.outcome != passed || undisturbed.numRepairCommands == 0 || s.localRepair >= 0 {
			return
		}

		for _, plan := range plans {
			for _, forgetsEndpoints := range []bool{false, true} {
				o := newOperator(s, viewpoints[0], true)
				o.interruptions = interruptions{pending: slices.Clone(plan), forgetsEndpoints: forgetsEndpoints}
				o.work()
				if o.interruptions.count > 0 {
					requireEndWithoutCircle(t, s, o)
					numRuns[variant{plan[0], s.read(false).IsMajorityInDoubt()}]++
				}
			}
		}
	})

	for _, s := range stages {
		with, without := numRuns[variant{s, true}], numRuns[variant{s, false}]
		t.Logf("First killed after the %s: %d runs with the snapshot warning, and %d without.", s, with, without)
		assert.Positive(t, with)
		assert.Positive(t, without)
	}
}

// An operator who begins on the host of a member that is down must take the same actions as elsewhere.
func TestNextSteps_LeadAwayFromHostOfSilentMember(t *testing.T) {
	forEachSituation(1, func(s situation) {
		if s.localRepair >= 0 || s.count(node.responds) == len(s.nodes) {
			return
		}
		elsewhere, here := newOperator(s, viewpoints[0], true), newOperator(s, viewpoints[0], true)
		here.isOnSilentHost = true
		elsewhere.work()
		here.work()

		log := s.name + "\n" + strings.Join(here.log, "\n")
		require.Equal(t, elsewhere.actions, here.actions, log)
		require.True(t, here.outcome.isAcceptable(1), "%s: %s", here.outcome, log)
	})
}

func requireEndWithoutCircle(t *testing.T, s situation, o *operator) {
	t.Helper()
	log := s.name + "\n" + strings.Join(o.log, "\n")

	// A host with an unfinished repair offers no second repair for a member that has lost its data,
	// and refers to the runbook instead.
	hasLostMember := s.count(func(n node) bool { return n.data == lostData }) > 0
	if isReferred := s.numFaults > 1 && hasLostMember && o.outcome == deferred; !isReferred {
		require.Equal(t, passed, o.outcome, log)
	}

	_, afterKill, _ := strings.Cut(log, "killed after")
	require.NotContains(t, afterKill, "quorum-lost", log)

	// A fault takes at most a removal and a rejoin, and each interruption adds one command.
	require.LessOrEqual(t, o.numRepairCommands, 2*s.numFaults+o.interruptions.count, log)
}
