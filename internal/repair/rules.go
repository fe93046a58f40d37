package repair

import (
	"cmp"
	"slices"
	"time"
)

// A rule proposes the next repair step. Rules are evaluated in order, and the
// first rule to return a step wins.
type rule struct {
	// name identifies the rule in tests.
	name string
	// proposeStep returns nil if the rule does not apply.
	proposeStep func(*ClusterState) *Step
}

// repairRules lists the rules that choose the next repair step, in order of
// priority. In their names, a "replaced" member is a voter that is marked for
// replacement, and a "kept" member is any other voter. To show that the rules
// are needed, a test omits one at a time and expects a simulated repair to
// fail.
var repairRules = []rule{
	{"stop rebootstrapped member", (*ClusterState).stopRebootstrapped},
	{"confirm that divergence persists", (*ClusterState).requestLongerObservation},
	{"save snapshot before early stop", onlyIfReplacedMemberCanStop((*ClusterState).saveSnapshot)},
	{"move leader before early stop", onlyIfReplacedMemberCanStop((*ClusterState).moveLeader)},
	{"stop replaced member early", (*ClusterState).stopReplacedIfQuorumRemains},
	{"stop controllers", (*ClusterState).stopKubeControllers},
	{"request full scan", (*ClusterState).requestFullScan},
	{"start member to regain a leader", (*ClusterState).startToRegainLeader},
	{"inspect data of down member", (*ClusterState).inspectDownMember},
	{"ask operator to choose members", (*ClusterState).askOperatorToChoose},
	{"save snapshot", (*ClusterState).saveSnapshot},
	{"start voter for quorum", (*ClusterState).startVoterForQuorum},
	{"remove unreachable member", (*ClusterState).removeUnreachable},
	{"move leader before removal", (*ClusterState).moveLeaderBeforeRemoval},
	{"remove running member", (*ClusterState).removeWhileRunning},
	{"back up data directory", (*ClusterState).backUpDataDir},
	{"stop replaced member", (*ClusterState).stopReplaced},
	{"stop member that may restart", (*ClusterState).preventRestartOfReplaced},
	{"start kept member for quorum", (*ClusterState).startKeptForQuorum},
	{"disarm alarm", (*ClusterState).disarmAlarm},
	{"remove stopped member", (*ClusterState).removeStopped},
	{"start remaining kept members", (*ClusterState).startKept},
	{"start or remove learner", (*ClusterState).startOrRemoveLearner},
	{"promote learner", (*ClusterState).promoteLearner},
	{"add learner", (*ClusterState).addLearner},
	{"restore configuration", (*ClusterState).restoreOriginalConfig},
	{"start controllers", (*ClusterState).startKubeControllers},
}

// nextStep returns the step proposed by the first rule that applies, or
// ActionDone if none does. A step that relies on an out-of-sync member is
// replaced by a wait.
func (s *ClusterState) nextStep(rules []rule) Step {
	for _, r := range rules {
		if step := r.proposeStep(s); step != nil {
			return s.withConfirmationRequirements(s.guardQuorum(s.statefulSetPrerequisiteOr(*step)))
		}
	}

	return s.guardQuorum(Step{Action: ActionDone, Reason: ReasonAllAgree})
}

// withConfirmationRequirements returns step with the fields set that specify
// what the operator has to confirm, before and after performing it.
func (s *ClusterState) withConfirmationRequirements(step Step) Step {
	step.MustBeMarkedDone = step.Action.mustBeMarkedDone()
	switch step.Action {
	case ActionStop:
		step.AllowsQuorumLoss = !s.hasInSyncQuorumWithout(step.Member)
		step.RisksDataOrQuorum = true
	case ActionRestoreConfig:
		step.AllowsQuorumLoss = !s.hasInSyncQuorumWithout(step.Member)
		step.RisksDataOrQuorum = step.AllowsQuorumLoss
	case ActionRemove:
		step.RisksDataOrQuorum = s.hasMember(func(m Member) bool { return m.ID == step.Member && m.isVoter() })
	case ActionRestore:
		step.RisksDataOrQuorum = true
	}
	return step
}

// newStep returns a step that applies action to m.
func newStep(action Action, m *Member, reason Reason) *Step {
	return &Step{Action: action, Member: m.ID, Name: m.Name, PeerURL: m.PeerURL, Reason: reason}
}

// startWithoutCorruptCheck returns a step that starts m with etcd's initial
// corruption check disabled, or nil if m is nil. With the check enabled, m
// would refuse to start while its peers have diverged from it.
func startWithoutCorruptCheck(m *Member, reason Reason) *Step {
	if m == nil {
		return nil
	}
	step := newStep(ActionStart, m, reason)
	step.addWarning(WarningMayBeOverwritten)
	step.SkipCorruptCheck = true
	return step
}

// stopRebootstrapped proposes to stop a member that has lost its data and
// bootstrapped a new cluster, because writes that it accepts never reach the
// real cluster.
func (s *ClusterState) stopRebootstrapped() *Step {
	if len(s.Rebootstrapped) == 0 {
		return nil
	}
	return newStep(ActionStop, &s.Rebootstrapped[0], ReasonRebootstrapped)
}

// requestLongerObservation asks the caller to observe the cluster for longer
// if all keys are now equal, but the run was too short to determine whether a
// member marked for replacement still diverges in revisions or leases.
func (s *ClusterState) requestLongerObservation() *Step {
	m := s.findMember(s.isReplaced)
	if m == nil || !s.allMembersAgree() || s.MonitorComplete {
		return nil
	}
	return newStep(ActionFullScan, m, ReasonKeysNowEqual)
}

// stopReplacedIfQuorumRemains proposes to stop a member marked for replacement
// if the cluster keeps its quorum without it. Every write that the member
// acknowledges may be lost, so the rule does not wait for a comparison of all
// keys, for the Kubernetes controllers to be stopped, or for a decision about
// other members.
//
// The later comparison may show that the remaining members disagree too. No
// data is lost by then: the stopped member's database serves as a tiebreaker,
// and nothing is removed until the disagreement is resolved. If such a
// disagreement is known already, the comparison comes first, because it may
// change which member is considered wrong.
func (s *ClusterState) stopReplacedIfQuorumRemains() *Step {
	step := s.stopReplaced()
	if step == nil || !s.keptHaveQuorum() {
		return nil
	}
	// Require a quorum of reachable voters without the member to stop. Voters
	// that are out of sync count toward it, so that guardQuorum waits for them to
	// catch up. Otherwise, a later rule would propose a slower step, such as a
	// full scan, while the divergent member keeps running. Members that responded
	// but whose keys could not all be read do not count, because reading those
	// keys again in the scan that follows the stop could crash them.
	unreliable := slices.Concat(s.MembersWithUnreadableKeys, s.Progress.MembersWithUnreadableKeys, []ID{step.Member})
	if !s.isQuorum(func(m Member) bool { return m.isVoter() && m.Reachable && !slices.Contains(unreliable, m.ID) }) {
		return nil
	}
	if s.hasUnresolvedDivergence() && s.requestFullScan() != nil {
		return nil
	}
	return step
}

// onlyIfReplacedMemberCanStop returns a rule that calls proposeStep only if
// stopReplacedIfQuorumRemains would propose a step, and that proposes nothing
// otherwise.
func onlyIfReplacedMemberCanStop(proposeStep func(*ClusterState) *Step) func(*ClusterState) *Step {
	return func(s *ClusterState) *Step {
		if s.stopReplacedIfQuorumRemains() == nil {
			return nil
		}
		return proposeStep(s)
	}
}

// moveLeader proposes to transfer leadership to a voter that stays in the
// cluster, if the leader is marked for replacement. That spares clients an
// election, and keeps the leader from sending its data to another member in a
// raft snapshot.
func (s *ClusterState) moveLeader() *Step {
	leader := s.reachableLeader()
	if leader == nil || s.isKept(*leader) {
		return nil
	}
	target := cmp.Or(s.findMember(s.isKeptAndInSync), s.findMember(s.isKeptAndReachable))
	if target == nil {
		return nil
	}
	return newStep(ActionMoveLeader, target, ReasonLeaderIsReplaced)
}

// requestFullScan requests a comparison of all keys if a reachable voter that
// is not marked for replacement has not taken part in one. That member may have
// diverged too and pass its data on in a raft snapshot, or it may complete a
// majority.
func (s *ClusterState) requestFullScan() *Step {
	// Request no scan while a member marked for replacement cannot be read,
	// because it would make every scan incomplete. The other members are compared
	// once it is stopped.
	hasUnreadableReplaced := s.hasMember(func(m Member) bool {
		isStillPresent := m.Reachable || slices.Contains(s.MembersWithUnreadableKeys, m.ID)
		return s.isReplaced(m) && slices.Contains(s.Progress.MembersWithUnreadableKeys, m.ID) && isStillPresent
	})
	if hasUnreadableReplaced || s.ScanComplete {
		return nil
	}
	if countMembers(s.Members, func(m Member) bool { return m.isVoter() && m.Reachable }) < 2 {
		return nil
	}

	// The last full scan may have run at an old revision because a member was
	// behind. If that member is gone or has caught up, a new scan can cover the
	// recent writes.
	canScanRecentWrites := s.Progress.ScanMissedRecentWrites && !s.ScanMissedRecentWrites
	unscanned := s.findMember(func(m Member) bool {
		return s.isKeptAndReachable(m) &&
			(canScanRecentWrites || !slices.Contains(s.Progress.FullyScannedMembers, m.ID))
	})
	if unscanned == nil {
		return nil
	}
	step := newStep(ActionFullScan, unscanned, ReasonNotFullyScanned)
	if pending := s.Progress.LastShownStep; pending != nil && pending.Action == ActionFullScan {
		step.addWarning(WarningScanFailed)
	}
	return step
}

// startToRegainLeader proposes to start one of the voters that are not marked
// for replacement, if those disagree with each other and the cluster has no
// leader. It prefers a member that went down after it was compared: without a
// leader, nothing has been written since, so starting it overwrites no
// independent data. No member is started if the running ones are a quorum,
// because they may only be stalled.
func (s *ClusterState) startToRegainLeader() *Step {
	if !s.hasUnresolvedDivergence() || s.hasLeader() {
		return nil
	}
	if step := s.waitForLeader(); step != nil {
		return step
	}

	canStart := func(m Member) bool { return s.isKeptAndDown(m) && !slices.Contains(s.Progress.StoppedMembers, m.ID) }
	if m := s.findMember(func(m Member) bool { return canStart(m) && s.isComparedAndCurrent(m.ID) }); m != nil {
		return startWithoutCorruptCheck(m, ReasonComparedVoterDown)
	}
	if s.hasMember(Member.isReachable) {
		return nil
	}
	return startWithoutCorruptCheck(s.findMember(canStart), ReasonNoMemberResponds)
}

// inspectDownMember proposes to use the database file of a member that is down
// as a tiebreaker, if the voters that are not marked for replacement disagree
// with each other. The member must not be started first, because a raft
// snapshot from the leader could overwrite that file.
func (s *ClusterState) inspectDownMember() *Step {
	if !s.hasUnresolvedDivergence() {
		return nil
	}
	if m := s.findMember(func(m Member) bool { return s.isKeptAndDown(m) && m.Name != "" }); m != nil {
		return newStep(ActionInspectDataDir, m, ReasonTiebreaker)
	}

	// Otherwise, inspect a member marked for replacement that was stopped before
	// it could be compared on a divergence that is still undecided. Although it
	// was wrong about one divergence, it may be right about this one.
	missedComparison := func(m Member) bool {
		return s.canRestartReplaced(m) && slices.ContainsFunc(s.Divergences, func(d Divergence) bool {
			return s.isUnresolved(d) && !d.involves(m.ID)
		})
	}
	if m := s.findMember(missedComparison); m != nil {
		return newStep(ActionInspectDataDir, m, ReasonStoppedTiebreaker)
	}
	return nil
}

// askOperatorToChoose has the operator choose the members to keep if the voters
// that are not marked for replacement disagree with each other. It warns if, on
// the first such divergence, members may agree only because one of them
// received a raft snapshot from another.
func (s *ClusterState) askOperatorToChoose() *Step {
	i := slices.IndexFunc(s.Divergences, s.isUnresolved)
	if i < 0 {
		return nil
	}
	step := &Step{Action: ActionChooseSurvivors, Reason: ReasonNoMajority}
	for _, group := range s.Divergences[i].AgreeingGroups {
		isWithinGroup := func(t SnapshotTransfer) bool {
			return slices.Contains(group, t.From) && slices.Contains(group, t.To)
		}
		if slices.ContainsFunc(s.Progress.RaftSnapshotTransfers, isWithinGroup) {
			step.addWarning(WarningSharedVote)
		}
	}
	return step
}

// saveSnapshot proposes to save a snapshot file, as a backup, before any member
// is replaced. The source is a voter that is not marked for replacement,
// preferably one that took part in the comparison that found a divergence.
func (s *ClusterState) saveSnapshot() *Step {
	if s.Progress.SnapshotDir != "" || !s.hasMember(s.isReplaced) {
		return nil
	}
	source := cmp.Or(
		s.findMember(func(m Member) bool { return s.isKeptAndReachable(m) && s.isInAnyDivergence(m.ID) }),
		s.findMember(s.isKeptAndReachable),
	)
	if source == nil {
		return nil
	}

	step := newStep(ActionSaveSnapshot, source, ReasonNoSnapshot)
	if s.isQuorum(s.isReplaced) {
		// The members marked for replacement are a quorum. If source restarts, they
		// can elect a leader without it, and that leader may overwrite its data.
		step.addWarning(WarningMayBeOverwritten)
	}
	return step
}

// The next four rules apply only if the kept members (the voters that are not
// marked for replacement) are not a quorum of the current voters. Stopping the
// other members first would lose quorum, after which no member can be removed.
// The plan therefore gets a leader elected, moves leadership to a kept member,
// and removes the others while they run.

// startVoterForQuorum applies if the kept members (the voters that are not
// marked for replacement) are too few for a quorum. It proposes to start a
// voter if no kept member is running or there is no reachable leader. If no
// voter is left to start, the cluster has to be restored from a snapshot file.
func (s *ClusterState) startVoterForQuorum() *Step {
	if s.keptHaveQuorum() {
		return nil
	}
	keptDown := s.findMember(s.isKeptAndDown)
	if !s.hasMember(func(m Member) bool { return s.isKept(m) && !m.isDown() }) {
		return startWithoutCorruptCheck(keptDown, ReasonNoKeptMemberRuns)
	}
	if s.reachableLeader() != nil {
		return nil
	}
	if step := s.waitForLeader(); step != nil {
		return step
	}

	// A member marked for replacement is needed only for its vote. Prefer it to a
	// member whose data is being kept, which a raft snapshot from a diverged
	// leader could overwrite. Marked members that the operator has reported as
	// stopped come last.
	voter := cmp.Or(s.findMember(s.replacedMayRestartItself), keptDown, s.firstStopped(s.canRestartReplaced))
	if voter == nil {
		return &Step{Action: ActionRestore, Reason: ReasonQuorumUnrecoverable}
	}
	return startWithoutCorruptCheck(voter, ReasonVoteNeeded)
}

// removeUnreachable proposes to remove an unreachable voter that is marked for
// replacement, if the unmarked voters are too few for a quorum. It comes before
// removeWhileRunning because such a member counts toward the quorum size
// without contributing a vote.
func (s *ClusterState) removeUnreachable() *Step {
	if s.keptHaveQuorum() {
		return nil
	}
	m := s.findMember(func(m Member) bool { return s.isReplaced(m) && !m.Reachable })
	if m == nil {
		return nil
	}
	return newStep(ActionRemove, m, ReasonReplacedUnreachable)
}

// moveLeaderBeforeRemoval proposes to move leadership away from the members
// marked for replacement, if they have to be removed while running because the
// other voters are too few for a quorum.
func (s *ClusterState) moveLeaderBeforeRemoval() *Step {
	if s.keptHaveQuorum() {
		return nil
	}
	return s.moveLeader()
}

// removeWhileRunning proposes to remove a member marked for replacement while
// it is still running, so that it can vote for its own removal. That is
// necessary if the unmarked voters are too few for a quorum.
func (s *ClusterState) removeWhileRunning() *Step {
	if s.keptHaveQuorum() {
		return nil
	}
	m := s.nextToStopOrRemove(func(m Member) bool { return s.isReplaced(m) && m.Reachable })
	if m == nil {
		return nil
	}
	return newStep(ActionRemove, m, ReasonStopWouldLoseQuorum)
}

// backUpDataDir proposes to copy the data directory of an unreachable voter
// that has to start, in order to restore quorum, as soon as a member marked for
// replacement is stopped. The cluster cannot accept writes between the stop and
// the start, and copying a large data directory then would prolong the outage.
func (s *ClusterState) backUpDataDir() *Step {
	if s.reachableKeptHaveQuorum() || s.reachableLeader() == nil || !s.hasMember(s.isReplaced) {
		return nil
	}
	m := s.findMember(func(m Member) bool {
		return s.isKeptAndUnreachable(m) && !s.isMarkedDone(ActionBackUpDataDir, m.ID)
	})
	if m == nil {
		return nil
	}
	return newStep(ActionBackUpDataDir, m, ReasonShortenOutage)
}

// stopReplaced proposes to stop a voter that is marked for replacement and is
// known to be running.
func (s *ClusterState) stopReplaced() *Step {
	if m := s.nextToStopOrRemove(func(m Member) bool { return s.isReplaced(m) && !m.isDown() }); m != nil {
		return newStep(ActionStop, m, ReasonReplacedRunning)
	}
	if m := s.findMember(func(m Member) bool { return s.isReplaced(m) && m.IsLeader }); m != nil {
		return newStep(ActionStop, m, ReasonReplacedStillLeads)
	}
	return nil
}

// preventRestartOfReplaced proposes to stop a member marked for replacement
// although it appears to be down, before a member whose data is being kept is
// started. The marked member may only have crashed or be behind a firewall,
// which can be determined only on its host. If it became the leader again, it
// could send its corrupt data to the starting member.
func (s *ClusterState) preventRestartOfReplaced() *Step {
	if s.reachableKeptHaveQuorum() {
		return nil
	}
	replaced := s.findMember(s.replacedMayRestartItself)
	kept := s.findMember(s.isKeptAndUnreachable)
	if replaced == nil || kept == nil {
		return nil
	}
	return newStep(ActionStop, replaced, ReasonReplacedMayRestart)
}

// startKeptForQuorum proposes to start a voter that is not marked for
// replacement, if its vote is needed before the marked members, which have been
// stopped, can be removed.
func (s *ClusterState) startKeptForQuorum() *Step {
	if s.reachableKeptHaveQuorum() {
		return nil
	}
	return s.startKept()
}

// startKept proposes to start a voter that is down and is not marked for
// replacement. If there is none, it proposes to wait for any pending leader
// election.
func (s *ClusterState) startKept() *Step {
	m := s.findMember(s.isKeptAndDown)
	if m == nil {
		return s.waitForLeader()
	}
	step := newStep(ActionStart, m, ReasonKeptMemberDown)
	step.addWarning(WarningMayBeOverwritten)
	// Skip etcd's initial corruption check if a running member may have diverged
	// unnoticed. The check would then keep m from starting, and m would be
	// mistaken for the faulty member.
	step.SkipCorruptCheck = s.hasMember(func(other Member) bool {
		if other.IsLearner {
			return other.Reachable
		}
		return !other.isDown() && !slices.Contains(s.Progress.FullyScannedMembers, other.ID)
	})
	return step
}

// waitForLeader has the caller observe the cluster again if the running voters
// are a quorum but have not elected a leader yet. A member that has just
// started serves no requests until there is one.
func (s *ClusterState) waitForLeader() *Step {
	if s.hasLeader() || !s.isQuorum(Member.isRunningVoter) {
		return nil
	}
	return newStep(ActionFullScan, s.findMember(Member.isRunningVoter), ReasonElectionPending)
}

// disarmAlarm proposes to disarm etcd's CORRUPT alarm. The rule comes after
// those that stop the divergent members, because etcd would otherwise raise the
// alarm again.
func (s *ClusterState) disarmAlarm() *Step {
	if !s.CorruptAlarm {
		return nil
	}
	return &Step{Action: ActionDisarmAlarm, Reason: ReasonAlarmActive}
}

// removeStopped proposes to remove a voter that is marked for replacement. The
// rules with higher priority have already had that member stopped.
func (s *ClusterState) removeStopped() *Step {
	m := s.findMember(s.isReplaced)
	if m == nil {
		return nil
	}
	return newStep(ActionRemove, m, ReasonReplacedStopped)
}

// learnerStartTimeout returns how long a learner may take to become reachable
// before it is removed. The timeout is generous because the learner may only be
// slow: the kubelet waits up to five minutes before it restarts a Pod that
// exited, and a disk may write the snapshot at only a few MiB per second.
func (s *ClusterState) learnerStartTimeout() time.Duration {
	const (
		baseTimeout    = 6 * time.Minute
		bytesPerSecond = 10 << 20
	)
	return baseTimeout + time.Duration(s.maxDBSize()/bytesPerSecond)*time.Second
}

// startOrRemoveLearner starts a learner that is in the member list but is not
// reachable. A learner that has diverged or did not come back in time is
// removed instead, which is safe because it has no vote. A learner that has
// never run may only be waiting for the operator, so it has no time limit, and
// is removed only if the operator gives up on it with --stopped.
func (s *ClusterState) startOrRemoveLearner() *Step {
	m := s.findMember(func(m Member) bool {
		return m.IsLearner && (!m.Reachable || s.isMarkedForReplacement(m.ID))
	})
	if m == nil {
		return nil
	}
	if s.isMarkedForReplacement(m.ID) {
		return newStep(ActionRemove, m, ReasonLearnerDiverged)
	}
	alreadyRequested := s.Progress.JoiningLearner == m.ID
	since := s.Progress.LearnerRestartRequestedAt
	hasTimedOut := alreadyRequested && !since.IsZero() && s.Now.Sub(since) > s.learnerStartTimeout()
	if hasTimedOut || slices.Contains(s.Progress.StoppedMembers, m.ID) {
		return newStep(ActionRemove, m, ReasonLearnerTimedOut)
	}

	m.Name = s.originalMemberAt(m.PeerURL).Name
	step := newStep(ActionStartLearner, m, ReasonLearnerNotRunning)
	if alreadyRequested {
		step.addWarning(WarningAlreadyRequested)
	}
	return step
}

// promoteLearner promotes a running learner. The step compares all keys first.
func (s *ClusterState) promoteLearner() *Step {
	m := s.findMember(func(m Member) bool { return m.IsLearner })
	if m == nil {
		return nil
	}
	step := newStep(ActionPromoteLearner, m, ReasonLearnerRunning)
	if s.originalMemberAt(m.PeerURL).IsLearner {
		step.addWarning(WarningWasLearner)
	}
	return step
}

// addLearner adds a learner at a known peer URL that is no longer in the member
// list. etcd allows one learner at a time, so members that were learners when
// the repair began are added last.
func (s *ClusterState) addLearner() *Step {
	for _, wasLearner := range []bool{false, true} {
		for _, m := range s.membersInJoinOrder() {
			if s.originalMemberAt(m.PeerURL).IsLearner == wasLearner && !s.hasMember(hasPeerURL(m.PeerURL)) {
				m.ID = 0 // etcd assigns a new ID.
				return newStep(ActionAddLearner, &m, ReasonMemberMissing)
			}
		}
	}
	return nil
}

// restoreOriginalConfig proposes to undo the temporary changes that earlier
// steps made to the Pod manifest or systemd unit of one member. That restarts a
// static Pod, so the rule comes after all members have become voters, and
// guardQuorum waits until they are in sync. The restart then interrupts writes
// only in a cluster of fewer than three members, where that is unavoidable.
func (s *ClusterState) restoreOriginalConfig() *Step {
	if s.StartCommandsUndoTempConfig {
		return nil
	}
	for _, peerURL := range s.Progress.PeerURLsWithTempConfig {
		if m := s.findMember(hasPeerURL(peerURL)); m != nil {
			return newStep(ActionRestoreConfig, m, ReasonConfigChanged)
		}
	}
	return nil
}
