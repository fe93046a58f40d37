package repair

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// An invariant describes how plan, which was made for the given state, violates
// it. It returns "" if there is no violation.
type invariant func(*simulatedOperator, *ClusterState, Plan) string

var allInvariants = []invariant{
	checkStopComesFirst,
	checkQuorumLossIsDeclared,
	checkNumbering,
	checkLostKeys,
	checkKeptMemberIsReachable,
	checkBackups,
	checkAgreementPrecedesRemoval,
	checkDecisionIsPossible,
	checkControllers,
	checkOutage,
}

// checkStopComesFirst checks that only a snapshot and a leadership transfer
// delay the stop of a replaced member that the quorum can do without.
func checkStopComesFirst(_ *simulatedOperator, s *ClusterState, plan Plan) string {
	if len(s.Rebootstrapped) > 0 && plan.NextStep.Action != ActionStop {
		return "a member keeps serving clients as a separate cluster"
	}
	numReachable := countMembers(s.Members, func(m Member) bool { return m.isVoter() && m.Reachable })
	isServing := s.hasMember(func(m Member) bool { return s.isReplaced(m) && m.Reachable })
	if !isServing || !s.keptHaveQuorum() || !quorum.IsMajority(numReachable-1, s.numVoters()) {
		return ""
	}

	next := plan.NextStep
	switch next.Action {
	case ActionSaveSnapshot, ActionMoveLeader, ActionWaitForSync:
		return ""
	case ActionStop:
		if leader := s.reachableLeader(); leader != nil && leader.ID == next.Member {
			return "the leader is stopped without a leadership transfer"
		}
		return ""
	case ActionFullScan:
		if len(s.Progress.UnresolvedDivergences) > 0 {
			return ""
		}
	}
	return "a divergent member keeps serving clients although quorum allows stopping it"
}

// checkQuorumLossIsDeclared checks that a step allows quorum loss if and only
// if it has to, and that a restart never needs to if the cluster is large
// enough.
func checkQuorumLossIsDeclared(_ *simulatedOperator, s *ClusterState, plan Plan) string {
	restoreLosesQuorum := func(step Step) bool { return step.Action == ActionRestoreConfig && step.AllowsQuorumLoss }
	peerURLs := map[string]bool{}
	for _, m := range s.Progress.KnownMembers {
		peerURLs[m.PeerURL] = true
	}
	if len(peerURLs) > 2 && slices.ContainsFunc(listedSteps(plan), restoreLosesQuorum) {
		return "restoring a configuration loses quorum"
	}

	next := plan.NextStep
	if next.Action != ActionStop && next.Action != ActionRestoreConfig {
		return ""
	}
	isOther := func(m Member) bool { return m.isVoter() && m.Reachable && m.ID != next.Member }
	keepsQuorum := s.isQuorum(func(m Member) bool { return isOther(m) && !m.OutOfSync })
	switch {
	case next.AllowsQuorumLoss == keepsQuorum:
		return "the step is wrong about the loss of quorum"
	case next.AllowsQuorumLoss && !next.RisksDataOrQuorum:
		return "the operator does not have to confirm the loss of quorum"
	case next.AllowsQuorumLoss && s.hasLeader() && s.isQuorum(isOther) && next.Reason != ReasonRebootstrapped:
		return "the step gives up quorum instead of waiting for a member to catch up"
	case next.Action == ActionRestoreConfig && s.hasMember(func(m Member) bool { return m.IsLearner }):
		return "a configuration is restored while a learner still needs its changes"
	}
	return ""
}

// listedSteps returns the steps that the operator sees in the list of plan.
func listedSteps(plan Plan) []Step {
	if plan.NextStep.Number == 0 {
		return slices.Concat(plan.CompletedSteps, plan.LaterSteps)
	}
	return slices.Concat(plan.CompletedSteps, []Step{plan.NextStep}, plan.LaterSteps)
}

// checkNumbering checks that the listed steps are numbered consecutively, and
// include no scans or waits.
func checkNumbering(_ *simulatedOperator, _ *ClusterState, plan Plan) string {
	for i, step := range listedSteps(plan) {
		if step.Action == ActionFullScan || step.Action == ActionWaitForSync {
			return "a scan or a wait is listed as a step"
		}
		if step.Number != i+1 {
			return "the steps are not numbered consecutively"
		}
	}
	return ""
}

// checkLostKeys checks that a key is reported if and only if one of its values
// is stored only on replaced members. In the model, each group has its own
// value.
func checkLostKeys(_ *simulatedOperator, s *ClusterState, plan Plan) string {
	isNotReplaced := func(id ID) bool { return !slices.Contains(plan.Replace, id) }
	for _, d := range s.Divergences {
		isLost := slices.ContainsFunc(d.AgreeingGroups, func(group []ID) bool {
			return d.ValueHashes[group[0]] != "" && !slices.ContainsFunc(group, isNotReplaced)
		})
		if isLost != slices.Contains(plan.KnownLostKeyNames, d.Subject) {
			return "the plan is wrong about a key at risk"
		}
	}
	return ""
}

// checkKeptMemberIsReachable checks that a request to etcd has a recipient.
func checkKeptMemberIsReachable(_ *simulatedOperator, s *ClusterState, plan Plan) string {
	requests := []Action{ActionDisarmAlarm, ActionRemove, ActionAddLearner, ActionPromoteLearner}
	if slices.Contains(requests, plan.NextStep.Action) && !s.hasMember(s.isKeptAndReachable) {
		return "the step needs a reachable kept member, and there is none"
	}
	return ""
}

func removesVoter(s *ClusterState, step Step) bool {
	return step.Action == ActionRemove && s.findMember(hasID(step.Member)).isVoter()
}

// checkBackups checks that snapshots and copies precede the steps that rely on
// them.
func checkBackups(o *simulatedOperator, s *ClusterState, plan Plan) string {
	if start := plan.QuorumRestoringStep(); start != nil && !slices.Contains(o.backedUpInAdvance, start.Member) {
		return "a data directory has to be copied during a write outage"
	}
	needsSnapshot := removesVoter(s, plan.NextStep) || plan.NextStep.Reason == ReasonReplacedRunning
	hasSnapshot := slices.ContainsFunc(o.snapshotSources, func(id ID) bool { return slices.Contains(plan.Keep, id) })
	if needsSnapshot && s.hasMember(s.isKeptAndReachable) && !hasSnapshot {
		return "a member is stopped or removed without a snapshot of a kept member"
	}
	return ""
}

// checkAgreementPrecedesRemoval checks that a voter is removed only if the
// reachable kept members really have the same data, whatever the scans found.
func checkAgreementPrecedesRemoval(o *simulatedOperator, s *ClusterState, plan Plan) string {
	first := s.findMember(s.isKeptAndReachable)
	disagrees := func(m Member) bool {
		return s.isKeptAndReachable(m) && !agreeOnCommonLog(o.runningData(m.ID), o.runningData(first.ID))
	}
	if removesVoter(s, plan.NextStep) && s.hasMember(disagrees) {
		return "a voter is removed although the kept members disagree"
	}
	return ""
}

// checkDecisionIsPossible checks that the operator is not asked to choose among
// the running members while there is none and one could be started.
func checkDecisionIsPossible(_ *simulatedOperator, s *ClusterState, plan Plan) string {
	canStart := s.hasMember(func(m Member) bool {
		return s.isKept(m) && !slices.Contains(s.Progress.StoppedMembers, m.ID)
	})
	isAnyRunning := s.hasMember(func(m Member) bool { return !m.isDown() })
	if isDecision(plan.NextStep) && canStart && !isAnyRunning {
		return "the operator has to decide while no member is running"
	}
	return ""
}

func isDecision(step Step) bool {
	return step.Action == ActionInspectDataDir || step.Action == ActionChooseSurvivors
}

// checkControllers checks that the controllers are mentioned only if they
// exist, and that they are stopped while the operator decides or a member is
// replaced.
func checkControllers(o *simulatedOperator, _ *ClusterState, plan Plan) string {
	concernsControllers := func(step Step) bool {
		return step.Action == ActionStopControllers || step.Action == ActionStartControllers
	}
	if !o.hasKubernetesData {
		if slices.ContainsFunc(listedSteps(plan), concernsControllers) {
			return "the plan has controller steps although there is no Kubernetes data"
		}
		return ""
	}

	next := plan.NextStep
	if (isDecision(next) || next.Reason == ReasonReplacedStopped) && !o.controllersStopped {
		return "the controllers keep running while they may read divergent data"
	}
	return ""
}

// checkOutage checks that the plan reports a loss of quorum, and names a member
// that has just failed to start.
func checkOutage(o *simulatedOperator, s *ClusterState, plan Plan) string {
	if s.hasLeader() && plan.OngoingQuorumLoss != nil {
		return "the plan reports an outage although the cluster has a leader"
	}
	// The member list is out of date if it changed just before the outage.
	if voters, _ := o.voters(); o.leader != 0 || s.numVoters() != len(voters) {
		return ""
	}
	if plan.OngoingQuorumLoss == nil {
		return "the plan does not report the loss of quorum"
	}
	hasFailed := hasID(o.lastFailedStart)
	if slices.ContainsFunc(plan.OngoingQuorumLoss.DownVoters, hasFailed) &&
		!slices.ContainsFunc(plan.OngoingQuorumLoss.FailedToStart, hasFailed) {
		return "the plan does not name the member that failed to start"
	}
	return ""
}
