// Package repair plans the repair of an etcd cluster whose members have
// diverged. [NewPlan] turns an observed [ClusterState] into a [Plan] with
// exactly one next step. The package performs no I/O and executes nothing. In
// each run, the caller observes the cluster, calls NewPlan, saves the returned
// [Progress], and then performs or prints the next step.
//
// # Terms
//
// A kept member is a voter that remains in the cluster with its data. A
// replaced member is stopped, removed, and added again as a learner with an
// empty data directory. A snapshot transfer is a raft snapshot that the leader
// sends to a member that is far behind. It overwrites the receiver's database
// with the leader's, including any corruption.
//
// # Order of steps
//
// Steps always occur in the same order, and unnecessary steps are
// omitted. The order follows from four facts, each confirmed with real etcd
// members:
//
//   - A divergent member acknowledges writes that the others reject, for as
//     long as it runs. It is therefore stopped as soon as quorum allows, even
//     before the kept members have been compared completely. The stop preserves
//     its data, and the comparison precedes its removal, which is irreversible.
//   - A member that is down may hold the last independent copy of the data. If
//     it is started too early, a snapshot transfer overwrites that copy.
//   - Any voter in the member list can become the leader and then send
//     snapshots. All replaced members are therefore removed before a new member
//     joins.
//   - Once quorum is lost, no member can be removed.
package repair

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// ID is an etcd member ID.
type ID = quorum.MemberID

// Member describes an etcd member as observed by one run.
type Member struct {
	ID ID `json:"id"`
	// Name is empty if the member was added but has never started.
	Name string `json:"name"`
	// PeerURL holds the member's peer URLs, separated by commas. A replacement
	// has a new ID but the same PeerURL, which is how the two are matched.
	PeerURL   string `json:"peer_url"`
	ClientURL string `json:"client_url,omitempty"`
	IsLearner bool   `json:"is_learner,omitempty"`

	// The remaining fields are observed on every run and are not persisted.

	// Reachable is true if the member responded to requests.
	Reachable bool `json:"-"`
	// AwaitingLeader is true if the member accepts connections but does not
	// serve requests, which is how etcd behaves until it has seen a leader.
	AwaitingLeader bool `json:"-"`
	// IsLeader is true if the member is known to be the leader. It may be
	// unreachable even so, if other members report it as their leader.
	IsLeader bool `json:"-"`
	// DBSize is the size of the backend database in bytes.
	DBSize int64 `json:"-"`
	// OutOfSync is true if the member responds but is not known to follow the
	// current leader and to be caught up, for example because it is cut off
	// from its peers. A quorum cannot rely on it.
	OutOfSync bool `json:"-"`
	// StartTime is when the etcd process started, or zero if unknown.
	StartTime time.Time `json:"-"`
}

// isDown reports whether there is no sign that the member is running.
func (m Member) isDown() bool { return !m.Reachable && !m.AwaitingLeader }

func (m Member) isReachable() bool { return m.Reachable }

func (m Member) isVoter() bool { return !m.IsLearner }

func (m Member) isRunningVoter() bool { return m.isVoter() && !m.isDown() }

// Divergence describes one key, lease or revision on which members disagree. It
// holds what a plan needs to know about a verify.Finding. [Progress]
// persists only its AgreeingGroups.
type Divergence struct {
	// Subject names the key, lease or revision on which the members disagree. It
	// may contain a key name and is therefore not persisted. It is empty if only
	// an earlier run found the divergence.
	Subject string `json:"-"`
	// AgreeingGroups partitions the members that responded by what they returned
	// for the subject. Members in the same group agree with each other.
	AgreeingGroups [][]ID `json:"groups"`
	// ValueHashes maps each member that has the key to a hash of its value. It
	// is empty if the subject is not a key.
	ValueHashes map[ID]string `json:"-"`

	// isRestored is true if the divergence was found by an earlier run, and was
	// restored from [Progress].
	isRestored bool
}

// involves reports whether the member with the given ID is in any group of d.
func (d Divergence) involves(id ID) bool {
	return slices.Contains(slices.Concat(d.AgreeingGroups...), id)
}

// hasSameGroups reports whether d and other partition the members in the same
// way, regardless of the order of the groups.
func (d Divergence) hasSameGroups(other Divergence) bool {
	if len(d.AgreeingGroups) != len(other.AgreeingGroups) {
		return false
	}
	for _, group := range d.AgreeingGroups {
		if !slices.ContainsFunc(other.AgreeingGroups, func(g []ID) bool { return slices.Equal(g, group) }) {
			return false
		}
	}
	return true
}

// ClusterState is the input to [NewPlan]. It combines what the current run
// observed, the operator's flags, and the progress of earlier runs.
type ClusterState struct {
	// Members is the cluster's member list.
	Members []Member
	// Rebootstrapped lists etcd processes that run at a member's peer URL but
	// have lost their data directory and bootstrapped a new cluster.
	Rebootstrapped []Member
	// VotersUnknown is true if the voter set could not be confirmed, for example
	// after quorum loss. No majority can then be established, so the planner does
	// not decide which side of a divergence is wrong.
	VotersUnknown bool
	// CorruptAlarm is true if etcd's CORRUPT alarm is active.
	CorruptAlarm bool
	// HasKubernetesData is true if the current run found that the cluster
	// stores the data of a Kubernetes control plane. A run that could not read
	// any keys may leave it false, because [Progress.HasKubernetesData] retains
	// what earlier runs found.
	HasKubernetesData bool
	// StartCommandsUndoTempConfig is true if the commands that start a member are
	// known to undo their temporary changes to its configuration themselves, as
	// they do with systemd. The plan then contains no [ActionRestoreConfig]. The
	// changes are still recorded in [Progress], because a later run may find that
	// the members are run in another way.
	StartCommandsUndoTempConfig bool
	// InStatefulSet is true if the members are the Pods of a StatefulSet. The
	// plan then has steps for their volumes, and none for the Kubernetes
	// controllers, which belong to the hosting cluster.
	InStatefulSet bool

	// Divergences lists the disagreements that the current run found.
	Divergences []Divergence
	// ScanComplete is true if every key was compared on every reachable member,
	// so that Divergences is complete for those members.
	ScanComplete bool
	// ScanMissedRecentWrites is true if keys were compared at an old revision
	// because a member was behind, so that recent writes were not covered.
	ScanMissedRecentWrites bool
	// MonitorComplete is true if the members were monitored for long enough to
	// confirm a divergence in revisions or leases.
	MonitorComplete bool
	// MembersWithUnreadableKeys lists members that responded but whose keys could
	// not all be read.
	MembersWithUnreadableKeys []ID

	// RaftSnapshotTransfers lists the raft snapshots that members are known to have
	// sent. A snapshot carries the sender's corruption, so a majority that includes
	// both sender and receiver has to be confirmed with --keep.
	RaftSnapshotTransfers []quorum.SnapshotTransfer
	// QuorumCaveat, if not empty, is a sentence that states how far back the
	// majority's snapshot counters reach. Earlier transfers cannot be ruled out.
	QuorumCaveat string

	// Keep lists all members that the operator has chosen to keep with their data
	// (--keep). It is nil if the flag is unset.
	Keep []ID
	// StoppedMembers lists members that the operator confirms will not restart on
	// their own (--stopped).
	StoppedMembers []ID
	// StepNumberMarkedDone is the number of the step that the operator confirms to
	// have performed (--done), or zero. It must be the step that the operator was
	// last instructed to perform, and that step must have [Step.MustBeMarkedDone]
	// set. Confirming a completed step again has no effect.
	StepNumberMarkedDone int

	// Now is the time of the current run.
	Now time.Time
	// Progress is what the previous call of [NewPlan] returned for this repair.
	Progress Progress
}

// SnapshotTransfer records that a member sent its database to another in a
// raft snapshot.
type SnapshotTransfer struct {
	From ID `json:"from"`
	To   ID `json:"to"`
}

// Progress is the state of a repair that is persisted between runs.
// It is needed because the cluster itself does not remember, for example, that
// a removed member has yet to be added again. It contains no keys or values.
type Progress struct {
	// KnownMembers lists every member seen since the repair began, in the order
	// in which they were first seen.
	KnownMembers []Member `json:"known_members"`
	// LastMemberList is the member list from the last run that reached a
	// member.
	LastMemberList []ID `json:"last_member_list,omitempty"`
	// MembersToReplace lists the members that are marked for replacement: each is
	// removed from the cluster and added again with an empty data directory. An ID
	// stays in the list after its member has been removed.
	MembersToReplace []ID `json:"to_replace,omitempty"`
	// MembersMissingWrites lists the members that were down when the cluster last
	// had a leader. When they start, the leader may send them a raft snapshot,
	// which overwrites their data.
	MembersMissingWrites []ID `json:"missed_writes,omitempty"`
	// StoppedMembers lists the members that will not restart on their own or cannot
	// be started at all, with the most recently reported one last.
	StoppedMembers []ID `json:"stopped,omitempty"`
	// Wiped lists the members that have lost their data directory and can
	// therefore never start again.
	Wiped []ID `json:"wiped,omitempty"`
	// RaftSnapshotTransfers lists the raft snapshots that members sent, or may have
	// sent, to each other. A majority that includes both sender and receiver has
	// to be confirmed with --keep. The transfers are persisted because etcd forgets
	// them when it restarts.
	RaftSnapshotTransfers []SnapshotTransfer `json:"snapshot_transfers,omitempty"`
	// OverwrittenByRaftSnapshot lists members whose data was to be kept, but was
	// overwritten by a raft snapshot from a member marked for replacement. Such a
	// member is normally replaced too. These were not, because no other member was
	// reachable that is being kept and that predates the repair. The plan reports
	// them as possible data loss; see [Plan.OverwrittenByRaftSnapshot].
	OverwrittenByRaftSnapshot []ID `json:"overwritten,omitempty"`

	// FullyScannedMembers lists the members whose keys have all been compared at
	// some point during the repair.
	FullyScannedMembers []ID `json:"fully_scanned,omitempty"`
	// ScanMissedRecentWrites is true if the last comparison of all keys ran at an
	// old revision because a member was behind, and therefore did not cover recent
	// writes.
	ScanMissedRecentWrites bool `json:"scan_stale,omitempty"`
	// UnresolvedDivergences lists the divergences among the voters that are not
	// marked for replacement. Neither a majority nor the operator has decided yet
	// which side of these is correct.
	UnresolvedDivergences []Divergence `json:"unresolved,omitempty"`
	// ProcessStartTimes holds the process start times of the members that were
	// reachable when the first of UnresolvedDivergences was found. Later runs use
	// them to detect restarts, in which etcd forgets the raft snapshots that it
	// has sent or received.
	ProcessStartTimes map[ID]time.Time `json:"start_times,omitempty"`
	// SnapshotDir is the directory that holds the snapshot file saved for this
	// repair, or empty if none has been saved yet.
	SnapshotDir string `json:"snapshot_dir,omitempty"`
	// SnapshotSource is the member from which the snapshot file is saved.
	SnapshotSource ID `json:"snapshot_source,omitempty"`
	// MembersWithUnreadableKeys lists members that responded but could not be read
	// during the last attempt to compare all keys.
	MembersWithUnreadableKeys []ID `json:"unreadable,omitempty"`
	// HasKubernetesData is true if any run has found Kubernetes data.
	HasKubernetesData bool `json:"has_kubernetes_data,omitempty"`
	// DivergenceSeen is true if any run has found a divergence or a
	// rebootstrapped member. It is false if the repair only replaces members
	// that are down.
	DivergenceSeen bool `json:"divergence_seen,omitempty"`
	// KubeControllerShutdown records whether the repair has stopped or restarted
	// kube-controller-manager and kube-scheduler.
	KubeControllerShutdown KubeControllerShutdownPhase `json:"controllers,omitempty"`
	// PeerURLsWithTempConfig lists the peer URLs of the members whose Pod
	// manifest or systemd unit may contain temporary changes from a repair step.
	// [ActionRestoreConfig] undoes those changes.
	PeerURLsWithTempConfig []string `json:"changed_configs,omitempty"`
	// MembersAwaitingStart lists the members that the operator was instructed to
	// start, and that have not been reachable since.
	MembersAwaitingStart []ID `json:"start_requested,omitempty"`
	// LastShownStep is the [Plan.NextStep] of the previous run. The current run
	// checks whether it has been performed.
	LastShownStep *Step `json:"pending_step,omitempty"`
	// EarlierUnfinishedStep is the numbered step that was still outstanding when a
	// scan or a wait took its place as LastShownStep. The operator may perform it
	// in the meantime.
	EarlierUnfinishedStep *Step `json:"suspended_step,omitempty"`
	// ShownQuorumRestoringStep is set if LastShownStep stops a member and thereby
	// loses quorum. It is the step that starts another member to regain quorum,
	// which was printed together with LastShownStep in order to shorten the write
	// outage.
	ShownQuorumRestoringStep *Step `json:"paired_start,omitempty"`
	// JoiningLearner is the learner that the operator was last instructed to
	// start.
	JoiningLearner ID `json:"joining_learner,omitempty"`
	// LearnerRestartRequestedAt is when the operator was first instructed to
	// restart JoiningLearner, which had run before but was unreachable. It is zero
	// until then. The timeout after which an unreachable learner is removed counts
	// from this time.
	LearnerRestartRequestedAt time.Time `json:"join_requested_at,omitzero"`
	// CompletedSteps lists the steps that are done, in order.
	CompletedSteps []Step `json:"completed_steps,omitempty"`
	// MajorityUnverified is true if a run could not rule out that the
	// majority agrees only because of a raft snapshot (see
	// [ClusterState.QuorumCaveat]), while a member marked for replacement may have
	// had unique data. It is persisted so that the step that removes the member can
	// repeat the warning, although the divergence is no longer visible by then.
	MajorityUnverified bool `json:"majority_unverified,omitempty"`
}

// Validate returns an error if p refers to members that it does not describe.
// A Progress that was read from a file must be validated before it is used.
func (p *Progress) Validate() error {
	if len(p.LastMemberList) == 0 {
		return errors.New("the member list is empty")
	}
	for _, id := range slices.Concat(p.LastMemberList, p.OverwrittenByRaftSnapshot) {
		if !slices.ContainsFunc(p.KnownMembers, hasID(id)) {
			return fmt.Errorf("unknown member %s", id)
		}
	}
	return nil
}

// LastKnownMembers returns the most recently observed member list, with every
// member marked as down. It substitutes for the member list when no member is
// reachable.
func (p *Progress) LastKnownMembers() []Member {
	var members []Member
	for _, id := range p.LastMemberList {
		m := findMemberIn(p.KnownMembers, hasID(id))
		m.Reachable = false
		m.AwaitingLeader = false
		m.IsLeader = false
		members = append(members, *m)
	}
	return members
}

// IsResolvedWithoutRepair reports whether the repair has become unnecessary
// before any step changed the cluster: a member is reachable at every known
// peer URL, a complete scan found no divergence, and there is nothing to undo.
func (s *ClusterState) IsResolvedWithoutRepair() bool {
	if !s.ScanComplete || len(s.Divergences) > 0 {
		return false
	}
	if s.Progress.KubeControllerShutdown.MightStillBeStopped() || len(s.Progress.PeerURLsWithTempConfig) > 0 {
		return false
	}
	preliminary := []Action{
		ActionInspectDataDir, ActionChooseSurvivors, ActionSaveSnapshot, ActionBackUpDataDir, ActionMoveLeader,
	}
	for _, step := range s.Progress.CompletedSteps {
		if !slices.Contains(preliminary, step.Action) {
			return false
		}
	}
	for _, known := range slices.Concat(s.Members, s.Progress.KnownMembers) {
		if !s.hasMember(func(m Member) bool { return m.PeerURL == known.PeerURL && m.Reachable }) {
			return false
		}
	}
	return true
}

// Action identifies what a repair step does. Its values are persisted and
// appear in JSON output.
type Action string

const (
	// ActionFullScan has the caller observe the cluster again, this time
	// comparing all keys.
	ActionFullScan Action = "full_scan"
	// ActionInspectDataDir compares the database file of a member that is down
	// with the running members, without starting it.
	ActionInspectDataDir Action = "inspect_data_dir"
	// ActionChooseSurvivors has the operator choose the members to keep,
	// because it takes knowledge of the data to decide which are correct.
	ActionChooseSurvivors Action = "choose_members"
	// ActionSaveSnapshot saves a snapshot file, as a backup, from a member whose
	// data is being kept.
	ActionSaveSnapshot Action = "save_snapshot"
	// ActionBackUpDataDir copies, ahead of time, the data directory of a member
	// that will have to start during a write outage.
	ActionBackUpDataDir Action = "back_up_data_dir"
	// ActionWaitForSync waits until a member follows the leader and has caught
	// up.
	ActionWaitForSync Action = "wait_for_sync"
	// ActionMoveLeader transfers leadership to a member.
	ActionMoveLeader Action = "move_leader"
	// ActionStop stops a member and moves its data to a backup directory.
	ActionStop Action = "stop_member"
	// ActionStart starts a member with its existing data.
	ActionStart Action = "start_member"
	// ActionDisarmAlarm disarms etcd's CORRUPT alarm.
	ActionDisarmAlarm Action = "disarm_alarm"
	// ActionRemove removes a member from the member list.
	ActionRemove Action = "remove_member"
	// ActionAddLearner adds a learner to the member list.
	ActionAddLearner Action = "add_learner"
	// ActionStartLearner starts a learner with an empty data directory.
	ActionStartLearner Action = "start_learner"
	// ActionPromoteLearner compares all keys, and promotes the learner to a voter
	// only if they are equal on the learner and the other members.
	ActionPromoteLearner Action = "promote_learner"
	// ActionStopControllers stops kube-controller-manager and kube-scheduler on
	// every control plane node, so that they do not act on divergent data.
	ActionStopControllers Action = "stop_controllers"
	// ActionStartControllers restarts every kube-apiserver, whose cache may hold
	// divergent data, and then starts the controllers again.
	ActionStartControllers Action = "start_controllers"
	// ActionRestoreConfig undoes the temporary changes that earlier steps made
	// to the manifest or unit of a member. It may restart the member.
	ActionRestoreConfig Action = "restore_config"
	// ActionCopyDatabase copies the database of a removed member out of its Pod.
	ActionCopyDatabase Action = "copy_database"
	// ActionRetainVolume makes the PersistentVolume of a Pod outlive its
	// PersistentVolumeClaim, so that deleting the claim does not delete the
	// member's old data.
	ActionRetainVolume Action = "retain_volume"
	// ActionPrepareStatefulSet temporarily changes a StatefulSet, so that new Pods
	// join the existing cluster and running Pods are not restarted.
	ActionPrepareStatefulSet Action = "prepare_statefulset"
	// ActionRestore restores the cluster from a snapshot file, because quorum
	// is lost and cannot be regained.
	ActionRestore Action = "restore_cluster"
	// ActionDone indicates that the repair is complete.
	ActionDone Action = "done"
)

// getsStepNumber reports whether a step with this action is listed and counted
// in a plan. Scans and waits change nothing, and the caller performs them
// itself.
func (a Action) getsStepNumber() bool {
	return a != ActionFullScan && a != ActionWaitForSync && a != ActionDone
}

// mustBeMarkedDone reports whether the effect of this action cannot be
// observed, so that the operator has to confirm the step with --done.
func (a Action) mustBeMarkedDone() bool {
	switch a {
	case ActionBackUpDataDir, ActionStopControllers, ActionStartControllers, ActionRestoreConfig,
		ActionCopyDatabase, ActionRetainVolume, ActionPrepareStatefulSet:
		return true
	}
	return false
}

// Step is one step of a repair, with what the operator has to know about it.
type Step struct {
	Action Action `json:"action"`
	// Number is the position of the step in the plan, starting at 1. It is zero
	// for ActionFullScan, ActionWaitForSync and ActionDone, which the operator
	// does not perform.
	Number int `json:"number,omitempty"`
	// Member is the member that the step applies to. It is zero if that member
	// has no ID yet, or if the step concerns the whole cluster.
	Member ID `json:"member,omitempty"`
	// Name is the member's name, if it is known.
	Name string `json:"name,omitempty"`
	// PeerURL holds the member's peer URLs, which identify its host.
	PeerURL string `json:"peer_url,omitempty"`
	// Reason explains why the step is needed.
	Reason Reason `json:"reason,omitempty"`
	// Warnings lists what the operator must know before the step is performed.
	Warnings []Warning `json:"-"`
	// PausesWrites is true if the cluster has no quorum from this step until
	// the next one is done.
	PausesWrites bool `json:"pauses_writes,omitempty"`
	// SkipCorruptCheck is true if the member must start with etcd's initial
	// corruption check disabled. kubeadm enables the check, which prevents a
	// member from starting while its peers have diverged from it.
	SkipCorruptCheck bool `json:"skip_corrupt_check,omitempty"`
	// AllowsQuorumLoss is true if the step stops or restarts a member although
	// the other in-sync voters are not a quorum (--allow-quorum-loss).
	AllowsQuorumLoss bool `json:"allows_quorum_loss,omitempty"`
	// RisksDataOrQuorum is true if the step can lose data or quorum, so that
	// the operator has to confirm it by typing the member's name.
	RisksDataOrQuorum bool `json:"risks_data_or_quorum,omitempty"`
	// MustBeMarkedDone is true if the effect of the step cannot be observed, so
	// that the operator has to confirm it with --done. The step is complete once
	// [ClusterState.StepNumberMarkedDone] names it.
	MustBeMarkedDone bool `json:"needs_confirmation,omitempty"`

	// The remaining fields are set only in [Plan.NextStep].

	// IsReversible is true if the step changes something and can be undone safely
	// as long as no other step has been performed.
	IsReversible bool `json:"-"`
	// RequiredDiskBytes estimates the free disk space that the step needs.
	RequiredDiskBytes int64 `json:"-"`
	// CLIFlagsByOutcome lists the flags that the operator may pass to the next run,
	// depending on the outcome of the step.
	CLIFlagsByOutcome []StepOutcomeCLIFlags `json:"-"`
}

// HasWarning reports whether the step carries the given warning.
func (s Step) HasWarning(w Warning) bool { return slices.Contains(s.Warnings, w) }

func (s *Step) addWarning(w Warning) {
	if !s.HasWarning(w) {
		s.Warnings = append(s.Warnings, w)
	}
}

// StepOutcomeCLIFlags pairs a possible outcome of a step with the flag that
// reports that outcome to the next run. The operator chooses the pair that
// matches what happened.
type StepOutcomeCLIFlags struct {
	Outcome Outcome
	// AgreeingMembers lists the running members that the outcome is about. It is
	// empty if the outcome is about the step's member.
	AgreeingMembers []ID
	// MembersToKeep lists the members to pass to --keep.
	MembersToKeep []ID
	// StoppedFlagMember, if not zero, is the member to pass to --stopped, which
	// declares that the member is down and will not restart on its own. A choice
	// sets either this field or MembersToKeep.
	StoppedFlagMember ID
}
