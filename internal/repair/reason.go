package repair

import "fmt"

// A Reason explains why a step is needed. Its values appear in JSON output.
// Package repairtext puts them into words.
type Reason string

const (
	// ReasonRebootstrapped means that the member has lost its data and runs a
	// new cluster, whose writes never reach the real one.
	ReasonRebootstrapped Reason = "rebootstrapped"
	// ReasonKeysNowEqual means that a member marked for replacement has the same
	// keys as the others, but may still diverge in revisions or leases.
	ReasonKeysNowEqual Reason = "keys_now_equal"
	// ReasonNotFullyScanned means that a member that is to stay in the cluster has
	// keys that have not been compared.
	ReasonNotFullyScanned Reason = "not_fully_scanned"
	// ReasonElectionPending means that the running voters are a quorum, but have
	// no leader yet.
	ReasonElectionPending Reason = "election_pending"
	// ReasonComparedVoterDown means that quorum depends on a member that went
	// down after its data had been compared.
	ReasonComparedVoterDown Reason = "compared_voter_down"
	// ReasonNoMemberResponds means that no member can be queried until a quorum
	// is running.
	ReasonNoMemberResponds Reason = "no_member_responds"
	// ReasonTiebreaker means that no majority agrees, and that the database file
	// of a member that is down may show which side is correct.
	ReasonTiebreaker Reason = "tiebreaker"
	// ReasonStoppedTiebreaker means that the remaining members turned out to
	// disagree after a member marked for replacement was stopped. The stopped
	// member's database may show which of them is right, although that member is
	// replaced in any case.
	ReasonStoppedTiebreaker Reason = "stopped_tiebreaker"
	// ReasonNoMajority means that no majority agrees, and that no other member
	// can be consulted.
	ReasonNoMajority Reason = "no_majority"
	// ReasonNoSnapshot means that no snapshot file has been saved for this repair.
	ReasonNoSnapshot Reason = "no_snapshot"
	// ReasonNoKeptMemberRuns means that all members whose data is being kept are
	// down.
	ReasonNoKeptMemberRuns Reason = "no_kept_member_runs"
	// ReasonVoteNeeded means that no member can be removed without the vote of a
	// member that is down.
	ReasonVoteNeeded Reason = "vote_needed"
	// ReasonQuorumUnrecoverable means that there is no leader, and no voter left
	// to start.
	ReasonQuorumUnrecoverable Reason = "quorum_unrecoverable"
	// ReasonReplacedUnreachable means that a member marked for replacement is
	// unreachable, and so counts toward the quorum size without contributing a
	// vote.
	ReasonReplacedUnreachable Reason = "replaced_unreachable"
	// ReasonLeaderIsReplaced means that the leader is marked for replacement.
	ReasonLeaderIsReplaced Reason = "leader_is_replaced"
	// ReasonStopWouldLoseQuorum means that a member marked for replacement has to
	// keep running and vote for its own removal, because the other voters are not
	// a quorum.
	ReasonStopWouldLoseQuorum Reason = "stop_would_lose_quorum"
	// ReasonShortenOutage means that the member has to start during a write
	// outage, which copying its data would prolong.
	ReasonShortenOutage Reason = "shorten_outage"
	// ReasonReplacedRunning means that a member marked for replacement is still
	// running.
	ReasonReplacedRunning Reason = "replaced_running"
	// ReasonReplacedStillLeads means that a member marked for replacement is
	// unreachable, but that other members report it as their leader.
	ReasonReplacedStillLeads Reason = "replaced_still_leads"
	// ReasonReplacedMayRestart means that a member marked for replacement is
	// unreachable, but could return and send a raft snapshot to a member that has
	// to start and whose data is being kept.
	ReasonReplacedMayRestart Reason = "replaced_may_restart"
	// ReasonKeptMemberDown means that a member whose data is being kept is down.
	// It can be started now, because the members marked for replacement can no
	// longer overwrite its data with a raft snapshot.
	ReasonKeptMemberDown Reason = "kept_member_down"
	// ReasonAlarmActive means that the CORRUPT alarm is active although no
	// divergent member is running.
	ReasonAlarmActive Reason = "alarm_active"
	// ReasonReplacedStopped means that a member marked for replacement is down,
	// and can now be removed.
	ReasonReplacedStopped Reason = "replaced_stopped"
	// ReasonMemberMissing means that a removed member has not been added again.
	ReasonMemberMissing Reason = "member_missing"
	// ReasonLearnerNotRunning means that a learner is listed but unreachable.
	ReasonLearnerNotRunning Reason = "learner_not_running"
	// ReasonLearnerDiverged means that a learner disagrees with the voters.
	ReasonLearnerDiverged Reason = "learner_diverged"
	// ReasonLearnerTimedOut means that a learner did not become reachable in time.
	ReasonLearnerTimedOut Reason = "learner_timed_out"
	// ReasonLearnerRunning means that a learner is running and can be verified.
	ReasonLearnerRunning Reason = "learner_running"
	// ReasonOutOfSync means that the following step relies on a member that does
	// not follow the leader or is behind.
	ReasonOutOfSync Reason = "out_of_sync"
	// ReasonNoLeader means that without a leader, it is unknown which members a
	// quorum can rely on.
	ReasonNoLeader Reason = "no_leader"
	// ReasonControllersRunning means that the Kubernetes controllers may act on
	// divergent data, which kube-apiserver caches even after the member stops.
	ReasonControllersRunning Reason = "controllers_running"
	// ReasonControllersStopped means that the members agree again, and that the
	// operator was instructed to stop the Kubernetes controllers.
	ReasonControllersStopped Reason = "controllers_stopped"
	// ReasonConfigChanged means that an earlier step made temporary changes to
	// the member's manifest or unit.
	ReasonConfigChanged Reason = "config_changed"
	// ReasonVolumeWillDetach means that the member's old data is hard to reach
	// once its Pod has a new volume.
	ReasonVolumeWillDetach Reason = "volume_will_detach"
	// ReasonVolumeMayBeDeleted means that Kubernetes may delete the member's
	// volume along with its claim.
	ReasonVolumeMayBeDeleted Reason = "volume_may_be_deleted"
	// ReasonPodMustJoin means that a Pod with an empty volume would try to
	// bootstrap a cluster instead of joining as a learner.
	ReasonPodMustJoin Reason = "pod_must_join"
	// ReasonAllAgree means that all members are voters and agree.
	ReasonAllAgree Reason = "all_agree"
)

// A Warning identifies a circumstance that the operator has to know about
// before a step is performed.
type Warning string

const (
	// WarningMinimalQuorum means that after the step, no further member may fail.
	WarningMinimalQuorum Warning = "minimal_quorum"
	// WarningMajorityUnverified means that the majority might agree only
	// because one of its members sent a raft snapshot to another, while a member
	// marked for replacement may have data that no other member has.
	WarningMajorityUnverified Warning = "majority_unverified"
	// WarningSharedVote means that one of the members that agree may have received
	// a raft snapshot from another, so that their agreement is not independent
	// evidence.
	WarningSharedVote Warning = "shared_vote"
	// WarningMayBeOverwritten means that the member may receive a snapshot from a
	// leader whose data is wrong, which no order of steps can rule out. Data that
	// only the member had then survives only in the copy that the step makes.
	WarningMayBeOverwritten Warning = "may_be_overwritten"
	// WarningScanFailed means that the previous attempt to compare all keys
	// failed too.
	WarningScanFailed Warning = "scan_failed"
	// WarningAlreadyRequested means that the operator has been instructed to
	// start the learner before, so it may be receiving its data.
	WarningAlreadyRequested Warning = "already_requested"
	// WarningWasLearner means that the member was a learner before the repair.
	WarningWasLearner Warning = "was_learner"
)

// An Outcome is a result of a step that only the operator can observe.
type Outcome string

const (
	// OutcomeFileMatches means that the inspected database file agrees with the
	// members in [StepOutcomeCLIFlags.AgreeingMembers].
	OutcomeFileMatches Outcome = "file_matches"
	// OutcomeMembersCorrect means that the operator has decided that the members
	// in [StepOutcomeCLIFlags.AgreeingMembers] have the correct data.
	OutcomeMembersCorrect Outcome = "members_correct"
	// OutcomeKeysRewritten means that the members agree because clients have
	// rewritten the divergent keys.
	OutcomeKeysRewritten Outcome = "keys_rewritten"
	// OutcomeMemberStopped means that the step's member will not restart on its
	// own.
	OutcomeMemberStopped Outcome = "member_stopped"
	// OutcomeStartFailed means that the step's member cannot be started.
	OutcomeStartFailed Outcome = "start_failed"
)

// A KeepProblem is a reason to reject the members given with --keep.
type KeepProblem string

const (
	// KeepUnknownMember means that a member given with --keep is not in the
	// member list.
	KeepUnknownMember KeepProblem = "unknown_member"
	// KeepOverrulesMajority means that a member given with --keep disagrees with
	// a majority of the voters.
	KeepOverrulesMajority KeepProblem = "overrules_majority"
	// KeepAllDown means that all members given with --keep are down, and could be
	// overwritten by a raft snapshot when they start.
	KeepAllDown KeepProblem = "all_down"
	// KeepMembersDisagree means that the members given with --keep disagree with
	// each other.
	KeepMembersDisagree KeepProblem = "members_disagree"
)

// An InvalidKeepFlagError reports that the members given with --keep cannot be
// kept.
type InvalidKeepFlagError struct {
	Problem KeepProblem
	// RejectedMember is the member given with --keep that is not in the member list
	// (KeepUnknownMember) or that disagrees with the majority
	// (KeepOverrulesMajority). It is zero for other problems.
	RejectedMember ID
	// DivergenceSubject is the [Divergence.Subject] for KeepMembersDisagree.
	DivergenceSubject string
}

// Error returns the problem's code. Use repairtext.DescribeError for operators.
func (e *InvalidKeepFlagError) Error() string { return fmt.Sprintf("invalid --keep: %s", e.Problem) }
