package report

// A Diagnosis is the analysis that "parallax diagnose" adds to a report.
type Diagnosis struct {
	// Cause is the most likely kind of failure. It is also the topic of "parallax
	// runbook" that describes it. It is absent if no failure was identified.
	Cause FailureCause `json:"cause,omitempty"`
	// Explanation describes the cause in words, without a final period. Its
	// wording may change between releases.
	Explanation string `json:"explanation,omitempty"`
	// Evidence lists the observations that point to the cause, as sentences. It
	// does not repeat the differences.
	Evidence List[string] `json:"evidence"`
	// Members holds the raft and database state of each member that responded.
	Members List[MemberDetails] `json:"members"`
	// NextSteps lists recommended actions in words. It is empty if there is a
	// repair plan.
	NextSteps List[string] `json:"next_steps"`
	// Repair is the repair plan, if there is one.
	Repair *RepairPlan `json:"repair,omitempty"`
}

// A FailureCause classifies the root cause of a problem that was diagnosed in
// an etcd cluster.
type FailureCause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply FailureCause = "apply"
	// CauseStorage means that a member's index or database is corrupt.
	CauseStorage FailureCause = "storage"
	// CauseReplication means that a member is lagging, or does not follow the same
	// leader as the others.
	CauseReplication FailureCause = "replication"
	// CauseMembership means that member lists differ, or that an endpoint belongs
	// to another cluster.
	CauseMembership FailureCause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease FailureCause = "lease"
	// CauseMemberLost means that a member disconnected while it was serving a read.
	CauseMemberLost FailureCause = "member-lost"
	// CauseAlarm means that etcd has raised a CORRUPT alarm, but no difference was
	// found.
	CauseAlarm FailureCause = "alarm"
	// CauseRestore means that the members started from different data.
	CauseRestore FailureCause = "restore"
)

// MemberDetails holds the raft and database state of one member.
type MemberDetails struct {
	// ID is the member ID in hexadecimal.
	ID string `json:"id"`
	// LeaderID is the ID of the leader according to this member. It is absent if
	// the member has no leader.
	LeaderID string `json:"leader_id,omitempty"`
	// RaftTerm is the member's current raft term.
	RaftTerm int64 `json:"raft_term"`
	// RaftCommitIndex is the index of the member's last committed raft log entry.
	RaftCommitIndex int64 `json:"raft_index"`
	// RaftAppliedIndex is the index of the last entry that the member has applied.
	RaftAppliedIndex int64 `json:"raft_applied_index"`
	// DBSizeBytes is the size of the database file in bytes.
	DBSizeBytes int64 `json:"db_size_bytes"`
	// DBSizeInUseBytes is the part of the database file that is in use, in bytes.
	DBSizeInUseBytes int64 `json:"db_size_in_use_bytes"`
	// NumLeases is the number of leases. It is absent if the member did not list
	// them.
	NumLeases *int `json:"leases,omitempty"`
	// HashKV is the member's response to HashKV, if --hash was set and the request
	// succeeded.
	HashKV *HashKV `json:"hash_kv,omitempty"`
}

// A HashKV is etcd's own hash of a member's keys. Healthy members can return
// different hashes, so a mismatch does not prove a divergence.
type HashKV struct {
	// Hash is the hash in hexadecimal.
	Hash string `json:"hash"`
	// Revision is the last revision that the hash covers.
	Revision int64 `json:"revision"`
	// CompactRevision is the member's compaction revision. Hashes are comparable
	// only if both of their revisions are equal.
	CompactRevision int64 `json:"compact_revision"`
}

// A RepairPlan lists the steps of a repair. Perform only the next step, and then
// run its follow-up command, because the later steps may change.
type RepairPlan struct {
	// StateDir is the directory that records the progress of the repair.
	StateDir string `json:"state_dir"`
	// Summary says which members are replaced and which are kept.
	Summary string `json:"summary"`
	// ProgressSummary says how far the repair has advanced.
	ProgressSummary string `json:"progress"`
	// AvailabilitySummary describes the members' availability and the leader.
	AvailabilitySummary string `json:"cluster_status"`
	// QuorumLossDetails is empty unless the cluster has no quorum. It then
	// describes the outage, and where to find the logs of the members that failed.
	QuorumLossDetails List[string] `json:"outage"`
	// WriteLossWarning is present while a member may be acknowledging writes that
	// will be lost.
	WriteLossWarning string `json:"warning,omitempty"`
	// KeepMemberIDs lists the voting members that keep their data.
	KeepMemberIDs List[string] `json:"keep_member_ids"`
	// ReplaceMemberIDs lists the current members that are to be replaced.
	ReplaceMemberIDs List[string] `json:"replace_member_ids"`
	// KeysAtRisk lists the keys found so far for which a member that is to be
	// replaced has a value that none of the kept members has. Such a value may
	// merely be outdated. The list is preliminary; "parallax repair lost-keys"
	// lists the writes that are actually lost.
	KeysAtRisk List[string] `json:"keys_at_risk"`
	// DataLossDescription describes the data that the repair discards.
	DataLossDescription string `json:"data_at_risk,omitempty"`
	// LostKeysCommands holds, for each replaced member whose data can be read, the
	// command that lists the values that the repair discards.
	LostKeysCommands List[LostKeysCommand] `json:"lost_keys_commands"`
	// FilesLeftByRepair lists the snapshot and the data directories that remain on
	// disk. It is empty until the repair is complete.
	FilesLeftByRepair List[string] `json:"left_behind"`
	// ContinueCommand is the "parallax repair next" command line that performs or
	// shows the next step. It is absent once the repair is complete.
	ContinueCommand string `json:"continue_command,omitempty"`
	// CompletedSteps lists the steps that are done, in order.
	CompletedSteps List[RepairStep] `json:"completed_steps"`
	// NextStep is the step to perform now.
	NextStep RepairStep `json:"next_step"`
	// LaterSteps predicts the steps that follow the next step. If the first of
	// them has a command, that command ends a write outage. In that case, run the
	// command of the next step, then this command as soon as that has succeeded,
	// and only then the next step's follow-up command.
	LaterSteps List[RepairStep] `json:"later_steps"`
}

// A LostKeysCommand is a "parallax repair lost-keys" command line.
type LostKeysCommand struct {
	// ReplacedMemberID is the ID that the replaced member had.
	ReplacedMemberID string `json:"member_id"`
	// Instruction says where to run the command.
	Instruction string `json:"instruction"`
	// RunOnHost is the host on which the command must run. It is absent while the
	// member is running, because any host will do then.
	RunOnHost string `json:"host,omitempty"`
	// Command is the command line. It is absent if the operator has to locate the
	// member's database file first.
	Command string `json:"command,omitempty"`
}

// A RepairStep is one step of a repair. Explanations and commands are present
// only for steps that are due.
type RepairStep struct {
	// Number is the position of the step in the plan, starting at 1. It is absent
	// for the actions full_scan, wait_for_sync and done.
	Number int `json:"number,omitempty"`
	// Action identifies what the step does.
	Action RepairAction `json:"action"`
	// Description says in one line what the step changes.
	Description string `json:"description"`
	// MemberID is the member that the step applies to, if it has an ID.
	MemberID string `json:"member_id,omitempty"`
	// MemberName is the name of the member that the step applies to, if it is
	// known.
	MemberName string `json:"member_name,omitempty"`
	// PeerURL holds the comma-separated peer URLs of the member that the step
	// applies to.
	PeerURL string `json:"peer_url,omitempty"`
	// PerformedByParallax is true if "parallax repair next" performs the step
	// itself.
	PerformedByParallax bool `json:"automatic"`
	// PausesWrites is true if the cluster has no quorum from this step until the
	// following one is done.
	PausesWrites bool `json:"pauses_writes,omitempty"`
	// SkipsInitialCorruptCheck is true if the step starts the member with etcd's
	// initial corruption check disabled.
	SkipsInitialCorruptCheck bool `json:"skips_corruption_check,omitempty"`
	// ReasonCode identifies why the step is needed, for example "replaced_running".
	ReasonCode string `json:"reason_code,omitempty"`
	// Reason explains why the step is needed.
	Reason string `json:"reason,omitempty"`
	// RiskDescription describes what can go wrong during or after the step.
	RiskDescription string `json:"risk,omitempty"`
	// DataLossDescription describes the data that the step removes from the
	// cluster.
	DataLossDescription string `json:"data_loss,omitempty"`
	// UndoInstructions describes how to undo the step.
	UndoInstructions string `json:"rollback,omitempty"`
	// Warnings lists what the operator must know before the step is performed.
	Warnings List[string] `json:"warnings"`
	// Notes gives additional information.
	Notes List[string] `json:"notes"`
	// Prerequisite says what has to be copied to the host before the command can
	// run there.
	Prerequisite string `json:"prerequisite,omitempty"`
	// Instruction says where to run the command. If there is no command, it says
	// what the operator has to achieve by other means.
	Instruction string `json:"instruction,omitempty"`
	// Host is the host of the member, if the step has to be performed there. The
	// steps for the Kubernetes controllers have no host, because they have to be
	// performed on every control plane node.
	Host string `json:"host,omitempty"`
	// Command is the command with which the operator performs the step.
	Command string `json:"command,omitempty"`
	// LostKeysCommand lists the values that only the member had. Run it on the same
	// host, right after Command has stopped the member. It is absent if the cluster
	// may have no quorum then.
	LostKeysCommand string `json:"lost_keys_command,omitempty"`
	// VendorDocsURL links to the vendor's documentation, on a platform for which
	// Parallax has no commands.
	VendorDocsURL string `json:"procedure_url,omitempty"`
	// FollowUpCommand is the complete follow-up command. Run it once the step has
	// succeeded, on the host that printed the plan. It is absent if the operator
	// has to pick one of the commands in choices instead, or if the repair cannot
	// continue.
	FollowUpCommand string `json:"next_command,omitempty"`
	// CommandsByOutcome lists the follow-up commands for outcomes that only the
	// operator can observe. At most one applies, and their order is not a
	// recommendation.
	CommandsByOutcome List[OutcomeReportingCommand] `json:"choices"`
}

// An OutcomeReportingCommand is a follow-up command that reports an outcome of
// a step.
type OutcomeReportingCommand struct {
	// Outcome identifies the outcome to which the choice applies.
	Outcome RepairStepOutcome `json:"outcome"`
	// OutcomeDescription describes the outcome of the repair step in words, as
	// the condition under which the operator should run the command of this
	// choice.
	OutcomeDescription string `json:"condition"`
	// Consequence says which members the choice keeps, and whose data it discards.
	Consequence string `json:"consequence,omitempty"`
	// AgreeingMemberIDs lists the running members that the outcome is about. It is
	// empty if the outcome is about the member of the step.
	AgreeingMemberIDs List[string] `json:"member_ids"`
	// KeepMemberIDs lists the IDs of the members that the command passes to --keep.
	KeepMemberIDs List[string] `json:"keep"`
	// ReplaceMemberIDs lists the IDs of the members that the repair replaces if
	// the operator runs the command of this choice.
	ReplaceMemberIDs List[string] `json:"replace"`
	// StoppedFlagMemberID is the member ID that the command passes to
	// --stopped, if any.
	StoppedFlagMemberID string `json:"stopped,omitempty"`
	// Command is the complete command line.
	Command string `json:"command"`
}

// A RepairStepOutcome is a result of a step that only the operator can observe.
type RepairStepOutcome string

const (
	// OutcomeFileMatches means that the inspected database agrees with the members.
	OutcomeFileMatches RepairStepOutcome = "file_matches"
	// OutcomeMembersCorrect means that the operator has decided that the members
	// have the correct data.
	OutcomeMembersCorrect RepairStepOutcome = "members_correct"
	// OutcomeKeysRewritten means that the members agree because the divergent keys
	// have been rewritten.
	OutcomeKeysRewritten RepairStepOutcome = "keys_rewritten"
	// OutcomeMemberStopped means that the member will not restart on its own.
	OutcomeMemberStopped RepairStepOutcome = "member_stopped"
	// OutcomeStartFailed means that the member cannot be started.
	OutcomeStartFailed RepairStepOutcome = "start_failed"
)

// A RepairAction identifies what a repair step does.
type RepairAction string

const (
	// ActionFullScan compares all keys.
	ActionFullScan RepairAction = "full_scan"
	// ActionInspectDataDir compares the database of a stopped member with the
	// running members.
	ActionInspectDataDir RepairAction = "inspect_data_dir"
	// ActionChooseSurvivors has the operator choose the members to keep.
	ActionChooseSurvivors RepairAction = "choose_members"
	// ActionSaveSnapshot saves a snapshot of a member that is kept.
	ActionSaveSnapshot RepairAction = "save_snapshot"
	// ActionBackUpDataDir copies the data directory of a stopped member.
	ActionBackUpDataDir RepairAction = "back_up_data_dir"
	// ActionWaitForSync waits until a member has caught up with the leader.
	ActionWaitForSync RepairAction = "wait_for_sync"
	// ActionMoveLeader transfers leadership to a member.
	ActionMoveLeader RepairAction = "move_leader"
	// ActionStop stops a member and moves its data to a backup directory.
	ActionStop RepairAction = "stop_member"
	// ActionStart starts a member with its existing data.
	ActionStart RepairAction = "start_member"
	// ActionDisarmAlarm disarms etcd's CORRUPT alarm.
	ActionDisarmAlarm RepairAction = "disarm_alarm"
	// ActionRemove removes a member from the member list.
	ActionRemove RepairAction = "remove_member"
	// ActionAddLearner adds a learner to the member list.
	ActionAddLearner RepairAction = "add_learner"
	// ActionStartLearner starts a learner with an empty data directory.
	ActionStartLearner RepairAction = "start_learner"
	// ActionPromoteLearner compares all keys, and promotes the learner if they
	// match.
	ActionPromoteLearner RepairAction = "promote_learner"
	// ActionStopControllers stops the Kubernetes controllers on every control plane
	// node.
	ActionStopControllers RepairAction = "stop_controllers"
	// ActionStartControllers restarts every kube-apiserver, and then starts the
	// Kubernetes controllers.
	ActionStartControllers RepairAction = "start_controllers"
	// ActionRestoreConfig undoes the temporary changes to a member's manifest or
	// unit.
	ActionRestoreConfig RepairAction = "restore_config"
	// ActionCopyDatabase copies the database of a removed member out of its Pod.
	ActionCopyDatabase RepairAction = "copy_database"
	// ActionRetainVolume makes the volume of a Pod outlive its claim.
	ActionRetainVolume RepairAction = "retain_volume"
	// ActionPrepareStatefulSet temporarily changes a StatefulSet, so that new Pods
	// join the existing cluster and running Pods are not restarted.
	ActionPrepareStatefulSet RepairAction = "prepare_statefulset"
	// ActionRestore restores the whole cluster from a snapshot.
	ActionRestore RepairAction = "restore_cluster"
	// ActionDone means that the repair is complete.
	ActionDone RepairAction = "done"
)

// These codes are reported by "parallax diagnose".
const (
	// CodeLeaderMismatch means that a member has no leader, or that members follow
	// different leaders.
	CodeLeaderMismatch NoticeCode = "leader_mismatch"
	// CodeReplicationLag means that a member has not applied raft log entries that
	// another member had applied when the command started.
	CodeReplicationLag NoticeCode = "replication_lag"
	// CodeAlarmUnexplained means that etcd has raised a CORRUPT alarm, but no
	// difference was found that explains it.
	CodeAlarmUnexplained NoticeCode = "alarm_unexplained"
	// CodeHashUnavailable means that a member did not return the hash that --hash
	// requests.
	CodeHashUnavailable NoticeCode = "hash_unavailable"
	// CodeRepairBlocked means that a repair cannot be planned or resumed until the
	// operator has resolved a problem.
	CodeRepairBlocked NoticeCode = "repair_blocked"
	// CodeRepairEnded means that a repair in progress is no longer needed, and that
	// controllers that were stopped for it should be started again.
	CodeRepairEnded NoticeCode = "repair_ended"
)
