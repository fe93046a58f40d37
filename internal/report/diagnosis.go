package report

// A Diagnosis is the analysis that "parallax diagnose" adds to a report.
type Diagnosis struct {
	// Cause is the most likely kind of failure. It is also the topic of "parallax
	// runbook" that describes it. It is absent if no failure was identified.
	Cause Cause `json:"cause,omitempty"`
	// Explanation describes the cause in words, without a final period. Its
	// wording may change between releases.
	Explanation string `json:"explanation,omitempty"`
	// Evidence lists the observations that point to the cause, as sentences. It
	// does not repeat the differences.
	Evidence List[string] `json:"evidence"`
	// KnownBugs lists the known etcd bugs that affect the members' versions and
	// can make members diverge.
	KnownBugs List[KnownBug] `json:"known_bugs"`
	// Members holds the raft and database state of each member that responded.
	Members List[MemberDetails] `json:"members"`
	// NextSteps lists recommended actions in words. It is empty if there is a
	// repair plan.
	NextSteps List[string] `json:"next_steps"`
	// Repair is the repair plan, if there is one.
	Repair *RepairPlan `json:"repair,omitempty"`
}

// A Cause is a kind of failure.
type Cause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply Cause = "apply"
	// CauseStorage means that a member's index or database is corrupt.
	CauseStorage Cause = "storage"
	// CauseReplication means that a member is lagging, or does not follow the same
	// leader as the others.
	CauseReplication Cause = "replication"
	// CauseMembership means that member lists differ, or that an endpoint belongs
	// to another cluster.
	CauseMembership Cause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease Cause = "lease"
	// CauseMemberLost means that a member disconnected while it was serving a read.
	CauseMemberLost Cause = "member-lost"
	// CauseAlarm means that etcd has raised a CORRUPT alarm, but no difference was
	// found.
	CauseAlarm Cause = "alarm"
	// CauseRestore means that the members started from different data.
	CauseRestore Cause = "restore"
)

// A KnownBug is an etcd bug that can make members diverge.
type KnownBug struct {
	// Issue is the issue number in github.com/etcd-io/etcd.
	Issue int `json:"issue"`
	// Description explains what triggers the bug and what it does.
	Description string `json:"description"`
	// UpgradeTo names the etcd versions that fix the bug.
	UpgradeTo string `json:"upgrade_to"`
	// MemberIDs lists the members that run an affected version.
	MemberIDs List[string] `json:"member_ids"`
	// MatchesSymptoms is true if the bug can cause the kind of divergence that was
	// found. That does not prove that it did.
	MatchesSymptoms bool `json:"matches_symptoms"`
}

// MemberDetails holds the raft and database state of one member.
type MemberDetails struct {
	// ID is the member ID in hexadecimal.
	ID string `json:"id"`
	// LeaderID is the ID of the leader according to this member. It is absent if
	// the member has no leader.
	LeaderID string `json:"leader_id,omitempty"`
	// RaftTerm is the member's current raft term.
	RaftTerm int64 `json:"raft_term"`
	// RaftIndex is the index of the member's last committed raft log entry.
	RaftIndex int64 `json:"raft_index"`
	// RaftAppliedIndex is the index of the last entry that the member has applied.
	RaftAppliedIndex int64 `json:"raft_applied_index"`
	// DBSizeBytes is the size of the database file in bytes.
	DBSizeBytes int64 `json:"db_size_bytes"`
	// DBSizeInUseBytes is the part of the database file that is in use, in bytes.
	DBSizeInUseBytes int64 `json:"db_size_in_use_bytes"`
	// Leases is the number of leases. It is absent if the member did not list them.
	Leases *int `json:"leases,omitempty"`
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
// run "parallax diagnose" again, because the later steps may change.
type RepairPlan struct {
	// StateFile is the path of the file that records the progress of the repair.
	StateFile string `json:"state_file"`
	// KeepMemberIDs lists the voting members that keep their data.
	KeepMemberIDs List[string] `json:"keep_member_ids"`
	// ReplaceMemberIDs lists the members that are to be replaced.
	ReplaceMemberIDs List[string] `json:"replace_member_ids"`
	// KeysAtRisk lists the keys found so far that exist only on the members to be
	// replaced, or are newer there. The repair does not preserve them.
	KeysAtRisk List[string] `json:"keys_at_risk"`
	// CompletedSteps lists the steps that are done, in order.
	CompletedSteps List[RepairStep] `json:"completed_steps"`
	// NextStep is the step to perform now.
	NextStep RepairStep `json:"next_step"`
	// LaterSteps predicts the remaining steps. If the first one has a command, run
	// it as soon as the next step has succeeded.
	LaterSteps List[RepairStep] `json:"later_steps"`
}

// A RepairStep is one step of a repair.
type RepairStep struct {
	// Action identifies what the step does.
	Action RepairAction `json:"action"`
	// Description describes the step in one line.
	Description string `json:"description"`
	// MemberID is the member that the step applies to, if it has an ID.
	MemberID string `json:"member_id,omitempty"`
	// PeerURL holds the peer URLs of that member, separated by commas.
	PeerURL string `json:"peer_url,omitempty"`
	// Reason explains why the step is needed.
	Reason string `json:"reason,omitempty"`
	// Warning is what the operator must know before running the command.
	Warning string `json:"warning,omitempty"`
	// Note gives additional instructions.
	Note string `json:"note,omitempty"`
	// Rollback describes how to undo the step.
	Rollback string `json:"rollback,omitempty"`
	// PausesWrites is true if the cluster has no quorum from this step until the
	// following one is done.
	PausesWrites bool `json:"pauses_writes,omitempty"`
	// SkipsCorruptionCheck is true if the step starts the member with etcd's initial
	// corruption check disabled.
	SkipsCorruptionCheck bool `json:"skips_corruption_check,omitempty"`
	// Host is the host on which the command must run. It is absent if any host
	// will do.
	Host string `json:"host,omitempty"`
	// Command is the shell command that performs the step, if there is one.
	Command string `json:"command,omitempty"`
	// Choices lists flags for the next run of "parallax diagnose", of which one may
	// apply depending on the outcome of the step.
	Choices List[RepairChoice] `json:"choices"`
}

// A RepairChoice is a decision that the operator passes to "parallax diagnose".
type RepairChoice struct {
	// Condition describes the outcome to which the choice applies.
	Condition string `json:"condition"`
	// Keep holds the member names or IDs to pass to --keep.
	Keep List[string] `json:"keep"`
	// Stopped is the member ID to pass to --stopped instead, if any.
	Stopped string `json:"stopped,omitempty"`
}

// A RepairAction identifies what a repair step does.
type RepairAction string

const (
	// ActionFullScan runs "parallax diagnose" again to compare all keys.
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
	// ActionRestore restores the whole cluster from a snapshot.
	ActionRestore RepairAction = "restore_cluster"
	// ActionDone means that the repair is complete.
	ActionDone RepairAction = "done"
)

// These codes are reported by "parallax diagnose".
const (
	// CodeLeaderMismatch means that a member has no leader, or that members follow
	// different leaders.
	CodeLeaderMismatch Code = "leader_mismatch"
	// CodeReplicationLag means that a member has not applied raft log entries that
	// another member had applied when the command started.
	CodeReplicationLag Code = "replication_lag"
	// CodeAlarmUnexplained means that etcd has raised a CORRUPT alarm, but no
	// difference was found that explains it.
	CodeAlarmUnexplained Code = "alarm_unexplained"
	// CodeHashUnavailable means that a member did not return the hash that --hash
	// requests.
	CodeHashUnavailable Code = "hash_unavailable"
	// CodeRepairBlocked means that a repair cannot be planned or resumed until the
	// operator has resolved a problem.
	CodeRepairBlocked Code = "repair_blocked"
	// CodeRepairEnded means that a repair in progress is no longer needed, and that
	// controllers that were stopped for it should be started again.
	CodeRepairEnded Code = "repair_ended"
)
