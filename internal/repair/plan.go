package repair

import (
	"fmt"
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Plan describes a repair: the steps that are done, the single next step, and
// the steps that are expected to follow.
type Plan struct {
	// OngoingQuorumLoss is set if the cluster has no quorum. It takes precedence
	// over everything else in the plan, and should be shown first.
	OngoingQuorumLoss *OngoingQuorumLoss `json:"outage,omitempty"`

	// Keep lists the voters that remain in the cluster with their data.
	Keep []ID `json:"keep,omitempty"`
	// Replace lists the current members that are marked for replacement.
	Replace []ID `json:"replace,omitempty"`
	// CompletedSteps lists the numbered steps that are done, in order.
	CompletedSteps []Step `json:"completed_steps,omitempty"`
	// NextStep is the step to perform now. Only this step can be a scan or a
	// wait, which have no number.
	NextStep Step `json:"next_step"`
	// LaterSteps predicts the remaining numbered steps, assuming that each one
	// succeeds and nothing else happens.
	LaterSteps []Step `json:"later_steps,omitempty"`

	// UnresolvedDivergenceSubjects names the keys, leases or revisions on which
	// the members in Keep still disagree with each other, as far as the current
	// run found them.
	UnresolvedDivergenceSubjects []string `json:"unresolved,omitempty"`

	// KnownLostKeyNames lists the keys found so far whose value the repair
	// discards, because a member marked for replacement has a value that no other
	// member has. Revisions play no part, because they are not comparable between
	// members that have diverged. The values are not written back, because
	// resurrecting an object such as a Kubernetes Pod or Lease does harm.
	KnownLostKeyNames []string `json:"lost_keys,omitempty"`

	// OverwrittenByRaftSnapshot lists members that were the only reachable holder
	// of the data to keep, and whose database was then overwritten by a raft
	// snapshot from a member marked for replacement. Data that only they had
	// survives in the snapshot file saved from them and in the copy of their data
	// directory.
	OverwrittenByRaftSnapshot []ID `json:"overwritten,omitempty"`
}

// An OngoingQuorumLoss describes a cluster in which too few voters are running
// to form a quorum.
type OngoingQuorumLoss struct {
	// NumVoters is the number of voters in the member list.
	NumVoters int `json:"num_voters"`
	// DownVoters lists the voters that are not running.
	DownVoters []Member `json:"down"`
	// FailedToStart lists the members of DownVoters that an earlier run already
	// instructed the operator to start. Unless the operator has yet to do so,
	// their logs explain the outage.
	FailedToStart []Member `json:"failed_to_start,omitempty"`
}

// NewPlan plans the repair of the cluster described by state. The caller must
// pass the returned Progress to the next call. An error is either a
// [*InvalidKeepFlagError] or a [*InvalidDoneFlagError].
func NewPlan(state ClusterState) (Plan, Progress, error) {
	return state.planWithRules(repairRules)
}

// planWithRules implements [NewPlan]. Tests call it with modified rules.
func (s ClusterState) planWithRules(rules []rule) (Plan, Progress, error) {
	s.Progress.CompletedSteps = slices.Clone(s.Progress.CompletedSteps)
	if err := s.recordStepMarkedDone(); err != nil {
		return Plan{}, s.Progress, err
	}
	if err := s.selectReplacements(); err != nil {
		return Plan{}, s.Progress, err
	}
	s.updateNeedToStopKubeControllers()
	outstanding := s.Progress.outstandingStep()
	isPerformed := outstanding != nil && s.isCompleted(*outstanding)
	if outstanding != nil && outstanding.Action == ActionPromoteLearner {
		s.updateScannedMembersForLearner(outstanding.Member, isPerformed)
	}

	plan := Plan{OngoingQuorumLoss: s.ongoingQuorumLoss(), NextStep: s.nextStep(rules)}
	next := &plan.NextStep
	// Record the step that the operator was last instructed to perform as
	// completed only if it is not also the next step. A step can still be needed
	// although its effect is visible, for example if a member is down but the
	// operator has not confirmed that it stays down.
	if isPerformed && (outstanding.Action != next.Action || outstanding.Member != next.Member) {
		s.recordCompleted(*outstanding)
		outstanding = nil
	}
	if start := s.Progress.ShownQuorumRestoringStep; start != nil && s.isCompleted(*start) {
		s.recordCompleted(*start)
	}

	plan.CompletedSteps = s.Progress.CompletedSteps
	plan.LaterSteps = s.predictLaterSteps(rules, next)
	for i, step := range plan.LaterSteps {
		// Clear the ID of a learner that has yet to be added, because the
		// prediction gave it only a placeholder.
		if !slices.ContainsFunc(s.Progress.KnownMembers, hasID(step.Member)) {
			plan.LaterSteps[i].Member = 0
		}
	}
	plan.numberSteps()
	s.addOperatorGuidance(next)
	plan.UnresolvedDivergenceSubjects = s.unresolvedDivergenceSubjects()
	s.reportDataLoss(&plan)
	s.recordStepsForNextRun(&plan, outstanding)
	for _, m := range s.Members {
		switch {
		case s.isKept(m):
			plan.Keep = append(plan.Keep, m.ID)
		case s.isMarkedForReplacement(m.ID):
			plan.Replace = append(plan.Replace, m.ID)
		}
	}
	return plan, s.Progress, nil
}

// numberSteps numbers the next and later steps, continuing from the completed
// ones. It drops scans and waits, which get no number, from the later steps.
func (p *Plan) numberSteps() {
	number := len(p.CompletedSteps) + 1
	if p.NextStep.Action.getsStepNumber() {
		p.NextStep.Number = number
		number++
	}
	p.LaterSteps = filterOut(p.LaterSteps, func(step Step) bool { return !step.Action.getsStepNumber() })
	for i := range p.LaterSteps {
		p.LaterSteps[i].Number = number + i
	}
}

// ongoingQuorumLoss describes the loss of quorum. It returns nil if the cluster
// has a leader, or if enough voters are running to elect one.
func (s *ClusterState) ongoingQuorumLoss() *OngoingQuorumLoss {
	if s.hasLeader() || s.isQuorum(Member.isRunningVoter) {
		return nil
	}
	outage := &OngoingQuorumLoss{NumVoters: s.numVoters()}
	for _, m := range s.Members {
		if !m.isVoter() || !m.isDown() {
			continue
		}
		outage.DownVoters = append(outage.DownVoters, m)
		if slices.Contains(s.Progress.MembersAwaitingStart, m.ID) {
			outage.FailedToStart = append(outage.FailedToStart, m)
		}
	}
	return outage
}

// addOperatorGuidance adds the warnings, choices and requirements that are
// shown only for the next step.
func (s *ClusterState) addOperatorGuidance(next *Step) {
	isUnverified := s.QuorumCaveat != "" && s.replacedMayHaveUniqueData()
	s.Progress.MajorityUnverified = s.Progress.MajorityUnverified || isUnverified
	precedesDataLoss := next.Action == ActionSaveSnapshot || next.Action == ActionStop
	removesVoter := next.Action == ActionRemove &&
		s.hasMember(func(m Member) bool { return m.ID == next.Member && !m.IsLearner })
	if precedesDataLoss && isUnverified || removesVoter && s.Progress.MajorityUnverified {
		next.addWarning(WarningMajorityUnverified)
	}
	if next.Action == ActionStop && s.leavesMinimalQuorum(next.Member) {
		next.addWarning(WarningMinimalQuorum)
	}
	next.CLIFlagsByOutcome = s.cliFlagsByOutcome(*next)
	next.IsReversible = s.isReversible(*next)
	switch next.Action {
	case ActionSaveSnapshot, ActionBackUpDataDir, ActionStart, ActionStartLearner:
		next.RequiredDiskBytes = s.maxDBSize()
	}
}

// unresolvedDivergenceSubjects returns the distinct keys, leases or revisions
// on which the current run found a disagreement among the voters that are not
// marked for replacement.
func (s *ClusterState) unresolvedDivergenceSubjects() (keysLeasesOrRevisions []string) {
	var subjects []string
	for _, d := range s.Divergences {
		if s.isUnresolved(d) && !d.isRestored && !slices.Contains(subjects, d.Subject) {
			subjects = append(subjects, d.Subject)
		}
	}
	return subjects
}

// replacedMayHaveUniqueData reports whether a member marked for replacement may
// store data that none of the remaining members has. That is the case if not
// all of its keys have been compared, or if it is known to have such a value
// for a key.
func (s *ClusterState) replacedMayHaveUniqueData() bool {
	if s.hasMember(func(m Member) bool {
		return s.isReplaced(m) && !slices.Contains(s.Progress.FullyScannedMembers, m.ID)
	}) {
		return true
	}
	return slices.ContainsFunc(s.Divergences, s.replacementLosesUniqueValue)
}

// replacementLosesUniqueValue reports whether a member that is marked for
// replacement has a value for the key of d that no other member has.
func (s *ClusterState) replacementLosesUniqueValue(d Divergence) bool {
	isPreserved := map[string]bool{}
	for id, hash := range d.ValueHashes {
		isPreserved[hash] = isPreserved[hash] || !s.isMarkedForReplacement(id)
	}
	return slices.Contains(slices.Collect(maps.Values(isPreserved)), false)
}

// reportDataLoss fills in the fields of plan that describe lost keys and
// overwritten members.
func (s *ClusterState) reportDataLoss(plan *Plan) {
	for _, d := range s.Divergences {
		if s.replacementLosesUniqueValue(d) {
			plan.KnownLostKeyNames = append(plan.KnownLostKeyNames, d.Subject)
		}
	}
	plan.OverwrittenByRaftSnapshot = s.Progress.OverwrittenByRaftSnapshot
}

// leavesMinimalQuorum reports whether stopping the given member leaves exactly
// a quorum of reachable, in-sync voters, so that no further member may fail. It
// returns false if the member is not such a voter anyway.
func (s *ClusterState) leavesMinimalQuorum(toStop ID) bool {
	remaining := countMembers(s.Members, func(m Member) bool { return m.isInSyncVoter() && m.ID != toStop })
	if remaining == countMembers(s.Members, Member.isInSyncVoter) {
		return false
	}
	voters := s.numVoters()
	return quorum.IsMajority(remaining, voters) && !quorum.IsMajority(remaining-1, voters)
}

// QuorumRestoringStep returns the start step that ends the write outage caused
// by the next step, or nil. The two steps are printed together, so that the
// outage does not have to last for another run.
func (p *Plan) QuorumRestoringStep() *Step {
	if p.NextStep.Action != ActionStop || !p.NextStep.PausesWrites || len(p.LaterSteps) == 0 {
		return nil
	}
	start := &p.LaterSteps[0]
	if start.Action != ActionStart || start.SkipCorruptCheck {
		return nil
	}
	return start
}

// isReversible reports whether step can be undone safely. Starting a member
// with its existing data cannot be undone: the member may since have voted and
// acknowledged entries that the backup of its data directory does not contain.
func (s *ClusterState) isReversible(step Step) bool {
	switch step.Action {
	case ActionMoveLeader, ActionAddLearner, ActionStartLearner:
		return true
	case ActionStop:
		return !slices.ContainsFunc(s.Rebootstrapped, hasID(step.Member))
	}
	return false
}

// cliFlagsByOutcome returns the flags with which the operator can report an
// outcome of step that a run cannot observe.
func (s *ClusterState) cliFlagsByOutcome(step Step) (alternatives []StepOutcomeCLIFlags) {
	switch step.Action {
	case ActionInspectDataDir, ActionChooseSurvivors:
		return append(s.keepFlagsByAgreeingGroup(step), s.flagsToReportRewrittenKeys(step)...)
	case ActionStop:
		return s.flagsToConfirmMemberStopped(step)
	case ActionStart:
		return s.flagsToReportFailedStart(step)
	}
	return nil
}

// flagsToConfirmMemberStopped returns the choice with which the operator
// confirms (--stopped) that the member of step is stopped. It is offered only
// if another member has to start afterwards to restore quorum, because the
// stopped member could overwrite that member's data if it came back.
func (s *ClusterState) flagsToConfirmMemberStopped(step Step) (alternatives []StepOutcomeCLIFlags) {
	if s.reachableKeptHaveQuorum() || !s.hasMember(s.isKeptAndUnreachable) {
		return nil
	}
	if !s.hasMember(hasID(step.Member)) || slices.Contains(s.Progress.Wiped, step.Member) {
		return nil
	}
	return []StepOutcomeCLIFlags{{Outcome: OutcomeMemberStopped, StoppedFlagMember: step.Member}}
}

// flagsToReportFailedStart returns the choice with which the operator reports
// that the member of step cannot be started, or nil if such a report would not
// change the next step.
func (s *ClusterState) flagsToReportFailedStart(step Step) (alternatives []StepOutcomeCLIFlags) {
	if s.hasUnresolvedDivergence() {
		// The repair can continue with the other members, so the operator does
		// not have to choose the ones to keep yet.
		return []StepOutcomeCLIFlags{{Outcome: OutcomeStartFailed, StoppedFlagMember: step.Member}}
	}

	// Offer to keep only the other members, provided that the flag would be
	// accepted and would lead to a different step.
	choice := StepOutcomeCLIFlags{Outcome: OutcomeStartFailed}
	trial := *s
	trial.Keep = nil
	trial.Progress.MembersToReplace = slices.Clone(s.Progress.MembersToReplace)
	trial.Progress.LastShownStep = &step
	for _, m := range s.Members {
		if s.isKept(m) && m.ID != step.Member {
			choice.MembersToKeep = append(choice.MembersToKeep, m.ID)
			trial.Keep = append(trial.Keep, m.ID)
		}
	}
	if len(trial.Keep) == 0 || trial.applyKeepFlag(nil) != nil {
		return nil
	}
	next := trial.nextStep(repairRules)
	if next.Action == ActionStart && next.Member == step.Member && next.SkipCorruptCheck == step.SkipCorruptCheck {
		return nil
	}
	return []StepOutcomeCLIFlags{choice}
}

// keepFlagsByAgreeingGroup returns the --keep values from which the operator
// can choose: one for each set of running voters that agree with each other and
// are not marked for replacement. If step inspects the database file of a
// member that is down, each set is offered twice: for a file that matches the
// set's data and for one that does not. The inspected member is kept too if its
// file matches, unless it is known to have diverged.
func (s *ClusterState) keepFlagsByAgreeingGroup(step Step) (alternatives []StepOutcomeCLIFlags) {
	var withInspected, withoutInspected []StepOutcomeCLIFlags
	for _, ids := range s.groupVotersToKeepByData() {
		if step.Action == ActionInspectDataDir {
			matches := StepOutcomeCLIFlags{Outcome: OutcomeFileMatches, AgreeingMembers: ids, MembersToKeep: ids}
			if !s.isMarkedForReplacement(step.Member) {
				matches.MembersToKeep = unionIDs(ids, step.Member)
			}
			withInspected = append(withInspected, matches)
		}
		withoutInspected = append(withoutInspected,
			StepOutcomeCLIFlags{Outcome: OutcomeMembersCorrect, AgreeingMembers: ids, MembersToKeep: ids})
	}
	return append(withInspected, withoutInspected...)
}

// groupVotersToKeepByData partitions the running voters that are not marked for
// replacement into sets whose members agree on every divergence in
// [Progress.UnresolvedDivergences].
func (s *ClusterState) groupVotersToKeepByData() [][]ID {
	var (
		sets       [][]ID
		signatures []string // for each set, its group index in every divergence
	)
	for _, m := range s.Members {
		if !s.isKept(m) || m.isDown() {
			continue
		}
		signature := ""
		for _, d := range s.Progress.UnresolvedDivergences {
			groupIndex := slices.IndexFunc(d.AgreeingGroups, func(group []ID) bool {
				return slices.Contains(group, m.ID)
			})
			signature += fmt.Sprint(groupIndex, " ")
		}
		i := slices.Index(signatures, signature)
		if i < 0 {
			i = len(sets)
			signatures = append(signatures, signature)
			sets = append(sets, nil)
		}
		sets[i] = append(sets[i], m.ID)
	}
	return sets
}

// flagsToReportRewrittenKeys returns the choices with which the operator
// reports that the divergent keys have been rewritten. They are offered if a
// comparison of all keys shows that the voters not marked for replacement,
// which disagreed in an earlier run, now agree.
func (s *ClusterState) flagsToReportRewrittenKeys(step Step) (alternatives []StepOutcomeCLIFlags) {
	stillDiverges := func(d Divergence) bool { return !d.isRestored && s.isUnresolved(d) }
	if !s.ScanComplete || slices.ContainsFunc(s.Divergences, stillDiverges) {
		return nil
	}
	var reachable []ID
	for _, m := range s.Members {
		if s.isKeptAndReachable(m) {
			reachable = append(reachable, m.ID)
		}
	}

	onlyReachable := StepOutcomeCLIFlags{
		Outcome:         OutcomeKeysRewritten,
		AgreeingMembers: reachable,
		MembersToKeep:   reachable,
	}
	if step.Action != ActionInspectDataDir || s.isMarkedForReplacement(step.Member) {
		return []StepOutcomeCLIFlags{onlyReachable}
	}
	withInspected := onlyReachable
	withInspected.MembersToKeep = unionIDs(reachable, step.Member)
	return []StepOutcomeCLIFlags{withInspected, onlyReachable}
}

// predictLaterSteps returns the steps that follow next if every step succeeds
// and nothing else happens. It also sets PausesWrites on next and on the
// returned steps.
func (s ClusterState) predictLaterSteps(rules []rule, next *Step) []Step {
	s.Members = slices.Clone(s.Members)
	s.Rebootstrapped = slices.Clone(s.Rebootstrapped)
	s.Progress.CompletedSteps = slices.Clone(s.Progress.CompletedSteps)
	s.Progress.LearnerRestartRequestedAt = s.Now

	// Every step eliminates the condition that made it necessary, so the loop ends
	// by itself and this limit is only a safeguard.
	const maxSteps = 100
	var later []Step
	for range maxSteps {
		switch next.Action {
		case ActionInspectDataDir, ActionChooseSurvivors, ActionRestore, ActionDone:
			// Either nothing follows, or it depends on the operator.
			return later
		}
		hadLeader := s.reachableLeader() != nil
		s.recordStepShown(*next)
		s.applyExpectedEffect(*next)
		s.recordScanCoverage()
		next.PausesWrites = hadLeader && s.reachableLeader() == nil

		following := s.nextStep(rules)
		if following.Action == ActionDone {
			return later
		}
		later = append(later, following)
		next = &later[len(later)-1]
	}
	return later
}

// applyExpectedEffect changes s as if step had been performed successfully.
func (s *ClusterState) applyExpectedEffect(step Step) {
	hadLeader := s.hasLeader()
	var m *Member
	if i := slices.IndexFunc(s.Members, hasID(step.Member)); i >= 0 {
		m = &s.Members[i]
	}
	if step.MustBeMarkedDone {
		s.recordCompleted(step)
	}

	switch step.Action {
	case ActionFullScan:
		s.ScanComplete = true
		s.MonitorComplete = true
	case ActionSaveSnapshot:
		s.Progress.SnapshotDir = "assumed"
	case ActionWaitForSync:
		m.OutOfSync = false
	case ActionMoveLeader:
		for i := range s.Members {
			s.Members[i].IsLeader = s.Members[i].ID == step.Member
		}
	case ActionStop:
		s.Rebootstrapped = slices.DeleteFunc(s.Rebootstrapped, hasPeerURL(step.PeerURL))
		if m != nil {
			m.Reachable = false
			m.AwaitingLeader = false
			m.IsLeader = false
			s.MembersWithUnreadableKeys = nil
			s.Progress.StoppedMembers = unionIDs(s.Progress.StoppedMembers, m.ID)
		}
	case ActionStart, ActionStartLearner:
		m.AwaitingLeader = true
		m.Name = step.Name
	case ActionDisarmAlarm:
		s.CorruptAlarm = false
	case ActionRemove:
		s.Members = slices.DeleteFunc(s.Members, hasID(step.Member))
	case ActionAddLearner:
		// etcd assigns the learner's ID. Until then, any distinct one will do.
		placeholderID := ^ID(len(s.Members))
		s.Members = append(s.Members, Member{ID: placeholderID, PeerURL: step.PeerURL, IsLearner: true})
	case ActionPromoteLearner:
		m.IsLearner = false
		s.Progress.FullyScannedMembers = unionIDs(s.Progress.FullyScannedMembers, m.ID)
	}
	s.applyExpectedElection(hadLeader)
}

// applyExpectedElection updates leadership after a predicted step. If the
// running voters are a quorum, members that await a leader become reachable,
// and a voter that is not marked for replacement is elected unless there is a
// reachable leader already. Otherwise, the cluster has no leader. hadLeader is
// whether it had one before the step.
func (s *ClusterState) applyExpectedElection(hadLeader bool) {
	hasQuorum := s.isQuorum(Member.isRunningVoter)
	for i := range s.Members {
		m := &s.Members[i]
		m.IsLeader = m.IsLeader && m.Reachable && hasQuorum
	}
	if !hasQuorum {
		return
	}

	for i := range s.Members {
		m := &s.Members[i]
		if !hadLeader {
			// Assume that members catch up once a leader is elected.
			m.OutOfSync = false
		}
		if m.AwaitingLeader {
			m.Reachable = true
			m.AwaitingLeader = false
		}
		if s.reachableLeader() == nil && s.isKeptAndReachable(*m) {
			m.IsLeader = true
		}
	}
}
