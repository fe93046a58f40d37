package repair

import (
	"fmt"
	"slices"
	"time"
)

// A ConfirmError reports that the number given with --done is neither a
// completed step nor a pending step that needs confirmation.
type ConfirmError struct {
	Number int
}

func (e *ConfirmError) Error() string {
	return fmt.Sprintf("step %d is not waiting for confirmation", e.Number)
}

// outstandingStep returns the numbered step that the operator was last
// instructed to perform, or nil if that step has been recorded as completed.
func (p *Progress) outstandingStep() *Step {
	if p.PendingStep != nil && p.PendingStep.Action.isNumbered() {
		return p.PendingStep
	}
	return p.SuspendedStep
}

// applyConfirmation completes the step that the operator has confirmed.
func (s *ClusterState) applyConfirmation() error {
	if 0 <= s.ConfirmedStep && s.ConfirmedStep <= len(s.Progress.CompletedSteps) {
		return nil
	}
	step := s.Progress.outstandingStep()
	if step == nil || step.Number != s.ConfirmedStep || !step.NeedsConfirmation {
		return &ConfirmError{Number: s.ConfirmedStep}
	}
	s.recordCompleted(*step)
	s.Progress.SuspendedStep = nil
	if step == s.Progress.PendingStep {
		s.Progress.PendingStep = nil
	}
	return nil
}

// isConfirmed reports whether the operator has confirmed a step that applied
// action to the given member.
func (s *ClusterState) isConfirmed(action Action, id ID) bool {
	return slices.ContainsFunc(s.Progress.CompletedSteps, func(step Step) bool {
		return step.Action == action && step.Member == id
	})
}

// isCompleted reports whether the current state shows that step has been
// performed. It returns false for a step that needs confirmation.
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
		// Only a reachable member can show that the alarm is off.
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

// recordPromotionCheck records the outcome of the full comparison that the
// promotion command runs before it promotes or removes a learner.
func (s *ClusterState) recordPromotionCheck(learner ID, wasPromoted bool) {
	if wasPromoted {
		s.Progress.FullyScanned = unionIDs(s.Progress.FullyScanned, learner)
	}
	// The command removes the learner if it finds any divergence. That may be
	// one among the voters, so they all have to be scanned again.
	if !s.ScanComplete && !s.hasMember(hasID(learner)) {
		s.Progress.FullyScanned = nil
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
		p.Controllers = ControllersStopped
	case ActionStartControllers:
		p.Controllers = ControllersRestarted
	case ActionRestoreConfig:
		p.ChangedConfigs = filterOut(p.ChangedConfigs, func(peerURL string) bool { return peerURL == step.PeerURL })
	}
}

// recordPendingSteps records the steps that plan instructs the operator to
// perform, so that the next run can check whether they are done. outstanding is
// the step of an earlier plan that has not been performed, or nil.
func (s *ClusterState) recordPendingSteps(plan *Plan, outstanding *Step) {
	pending := plan.NextStep
	s.recordInstruction(pending)
	s.Progress.PendingStep = &pending

	s.Progress.SuspendedStep = nil
	if !pending.Action.isNumbered() {
		s.Progress.SuspendedStep = outstanding
	}

	s.Progress.PairedStart = nil
	if start := plan.PairedStart(); start != nil {
		s.recordInstruction(*start)
		paired := *start
		s.Progress.PairedStart = &paired
	}
}

// recordInstruction records that the operator has been shown step. Whatever has
// to be undone later is recorded at this point and not on completion, because
// the operator may perform a step without reporting it, or only part of it.
func (s *ClusterState) recordInstruction(step Step) {
	p := &s.Progress
	switch step.Action {
	case ActionSaveSnapshot:
		p.SnapshotSource = step.Member
	case ActionStopControllers:
		p.Controllers = ControllersStopRequested
	case ActionStartControllers:
		p.Controllers = ControllersStartRequested
	case ActionStart:
		p.StartRequested = unionIDs(p.StartRequested, step.Member)
	case ActionStartLearner:
		if step.Member != p.JoiningLearner {
			p.JoiningLearner, p.JoinRequestedAt = step.Member, time.Time{}
		}
		// A member has no name in the member list until it has run.
		hasRun := s.hasMember(func(m Member) bool { return m.ID == step.Member && m.Name != "" })
		if hasRun && p.JoinRequestedAt.IsZero() {
			p.JoinRequestedAt = s.Now
		}
	}

	changesConfig := step.Action == ActionStartLearner || step.SkipCorruptCheck
	if s.InStatefulSet {
		// All Pods share one configuration, which is restored only once.
		changesConfig = step.Action == ActionPrepareStatefulSet && len(p.ChangedConfigs) == 0
	}
	if changesConfig && !slices.Contains(p.ChangedConfigs, step.PeerURL) {
		p.ChangedConfigs = append(slices.Clone(p.ChangedConfigs), step.PeerURL)
	}
}
