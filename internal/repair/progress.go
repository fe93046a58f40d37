package repair

import (
	"fmt"
	"slices"
	"time"
)

// An InvalidDoneFlagError reports that the number given with --done is
// neither a completed step nor a pending step that needs confirmation.
type InvalidDoneFlagError struct {
	StepNumber int
}

func (e *InvalidDoneFlagError) Error() string {
	return fmt.Sprintf("step %d is not waiting for confirmation", e.StepNumber)
}

// outstandingStep returns the numbered step that the operator was last
// instructed to perform, or nil if that step has been recorded as completed.
func (p *Progress) outstandingStep() *Step {
	if p.LastShownStep != nil && p.LastShownStep.Action.getsStepNumber() {
		return p.LastShownStep
	}
	return p.EarlierUnfinishedStep
}

// recordStepMarkedDone records the step that the operator has confirmed with
// --done as completed. It returns a [*InvalidDoneFlagError] if that step is
// neither completed already nor waiting for confirmation.
func (s *ClusterState) recordStepMarkedDone() error {
	if 0 <= s.StepNumberMarkedDone && s.StepNumberMarkedDone <= len(s.Progress.CompletedSteps) {
		return nil
	}
	step := s.Progress.outstandingStep()
	if step == nil || step.Number != s.StepNumberMarkedDone || !step.MustBeMarkedDone {
		return &InvalidDoneFlagError{StepNumber: s.StepNumberMarkedDone}
	}
	s.recordCompleted(*step)
	s.Progress.EarlierUnfinishedStep = nil
	if step == s.Progress.LastShownStep {
		s.Progress.LastShownStep = nil
	}
	return nil
}

// isMarkedDone reports whether the operator has confirmed a step that applied
// action to the given member.
func (s *ClusterState) isMarkedDone(action Action, id ID) bool {
	return slices.ContainsFunc(s.Progress.CompletedSteps, func(step Step) bool {
		return step.Action == action && step.Member == id
	})
}

// isCompleted reports whether the current state shows that step has been
// performed. It returns false for a step whose effect cannot be observed, which
// the operator confirms with --done instead.
func (s *ClusterState) isCompleted(step Step) bool {
	m := s.findMember(hasID(step.Member))
	switch step.Action {
	case ActionInspectDataDir, ActionChooseSurvivors:
		return len(s.Keep) > 0
	case ActionSaveSnapshot:
		return s.Progress.SnapshotDir != ""
	case ActionMoveLeader:
		return m != nil && m.IsLeader
	case ActionStop:
		isStopped := m == nil || m.isDown() && !m.IsLeader
		return isStopped && !slices.ContainsFunc(s.Rebootstrapped, hasPeerURL(step.PeerURL))
	case ActionStart, ActionStartLearner:
		return m != nil && !m.isDown()
	case ActionDisarmAlarm:
		// Require a reachable member, because CorruptAlarm is also false if no
		// member could be asked.
		return !s.CorruptAlarm && s.hasMember(Member.isReachable)
	case ActionRemove:
		return m == nil
	case ActionAddLearner:
		return s.hasMember(hasPeerURL(step.PeerURL))
	case ActionPromoteLearner:
		return m != nil && !m.IsLearner
	}
	return false
}

// updateScannedMembersForLearner updates [Progress.FullyScannedMembers] after
// an [ActionPromoteLearner] step, which compares all keys before the learner is
// promoted or removed.
func (s *ClusterState) updateScannedMembersForLearner(learner ID, wasPromoted bool) {
	if wasPromoted {
		s.Progress.FullyScannedMembers = unionIDs(s.Progress.FullyScannedMembers, learner)
	}
	// The learner may have been removed because that comparison found a
	// divergence, possibly one among the voters. If the learner is gone, require
	// another full scan of all members, unless this run has just completed one.
	if !s.ScanComplete && !s.hasMember(hasID(learner)) {
		s.Progress.FullyScannedMembers = nil
	}
}

// recordCompleted appends step to the completed steps, and records the effects
// that later runs cannot observe.
func (s *ClusterState) recordCompleted(step Step) {
	p := &s.Progress
	step.Number = len(p.CompletedSteps) + 1
	p.CompletedSteps = append(p.CompletedSteps, step)

	switch step.Action {
	case ActionStopControllers:
		p.KubeControllerShutdown = ControllersStopped
	case ActionStartControllers:
		p.KubeControllerShutdown = ControllersRestarted
	case ActionRestoreConfig:
		p.PeerURLsWithTempConfig = filterOut(p.PeerURLsWithTempConfig, func(peerURL string) bool {
			return peerURL == step.PeerURL
		})
	}
}

// recordStepsForNextRun records the steps that plan instructs the operator to
// perform, so that the next run can check whether they are done.
// earlierUnfinished is the step of an earlier plan that has not been performed,
// or nil.
func (s *ClusterState) recordStepsForNextRun(plan *Plan, earlierUnfinished *Step) {
	pending := plan.NextStep
	s.recordStepShown(pending)
	s.Progress.LastShownStep = &pending

	s.Progress.EarlierUnfinishedStep = nil
	if !pending.Action.getsStepNumber() {
		s.Progress.EarlierUnfinishedStep = earlierUnfinished
	}

	s.Progress.ShownQuorumRestoringStep = nil
	if start := plan.QuorumRestoringStep(); start != nil {
		s.recordStepShown(*start)
		paired := *start
		s.Progress.ShownQuorumRestoringStep = &paired
	}
}

// recordStepShown records that the operator has been shown step. Whatever has
// to be undone later is recorded at this point and not on completion, because
// the operator may perform a step without reporting it, or only part of it.
func (s *ClusterState) recordStepShown(step Step) {
	p := &s.Progress
	switch step.Action {
	case ActionSaveSnapshot:
		p.SnapshotSource = step.Member
	case ActionStopControllers:
		p.KubeControllerShutdown = ControllersStopRequested
	case ActionStartControllers:
		p.KubeControllerShutdown = ControllersStartRequested
	case ActionStart:
		p.MembersAwaitingStart = unionIDs(p.MembersAwaitingStart, step.Member)
	case ActionStartLearner:
		if step.Member != p.JoiningLearner {
			p.JoiningLearner, p.LearnerRestartRequestedAt = step.Member, time.Time{}
		}
		// A member has no name in the member list until it has started, so a name
		// shows that this step restarts the learner.
		hasRun := s.hasMember(func(m Member) bool { return m.ID == step.Member && m.Name != "" })
		if hasRun && p.LearnerRestartRequestedAt.IsZero() {
			p.LearnerRestartRequestedAt = s.Now
		}
	}

	changesConfig := step.Action == ActionStartLearner || step.SkipCorruptCheck
	if s.InStatefulSet {
		// All Pods share one configuration, which is restored only once, so record
		// only the first change to it.
		changesConfig = step.Action == ActionPrepareStatefulSet && len(p.PeerURLsWithTempConfig) == 0
	}
	if changesConfig && !slices.Contains(p.PeerURLsWithTempConfig, step.PeerURL) {
		p.PeerURLsWithTempConfig = append(slices.Clone(p.PeerURLsWithTempConfig), step.PeerURL)
	}
}
