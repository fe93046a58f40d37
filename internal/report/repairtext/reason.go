package repairtext

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// reasonTexts holds the explanation of why a step is needed, for each reason
// that the planner can give. See [planDescriber.expandPlaceholders] for the
// placeholders.
var reasonTexts = map[repair.Reason]string{
	repair.ReasonRebootstrapped: "{member} lost its data and started a separate cluster. Writes that it " +
		"acknowledges never reach this cluster.",
	repair.ReasonKeysNowEqual: "All keys are equal now. {member} is replaced only if its revisions or leases " +
		"still differ.",
	repair.ReasonNotFullyScanned: "Not all keys of {member} have been compared. If it has diverged too, a new " +
		"member could copy its data.",
	repair.ReasonElectionPending: "Enough members are running for a quorum, but they have not elected a leader yet.",
	repair.ReasonComparedVoterDown: "There is no quorum without {member}, and its data was compared before it " +
		"went down.",
	repair.ReasonNoMemberResponds: "No member responds to requests until a quorum is running.",
	repair.ReasonTiebreaker: "No majority agrees on {unresolved}. {member} is down, and its database can break " +
		"the tie.",
	repair.ReasonNoMajority: "No majority agrees on {unresolved}, and no other member can break the tie. " +
		"Parallax cannot tell which data is correct, and does not recommend a side.",
	repair.ReasonStoppedTiebreaker: "The kept members turn out to disagree on {unresolved}. {member} " +
		"is replaced in any case, but its old database can break the tie. " +
		"Ignore the differences for which it was stopped.",
	repair.ReasonControllersRunning: "kube-apiserver may still serve divergent data from its cache, " +
		"and the controllers can delete or evict Pods because of it.",
	repair.ReasonControllersStopped: "kube-apiserver serves the data in its cache until it restarts, and Kubernetes " +
		"schedules no Pods while the controllers are stopped.",
	repair.ReasonConfigChanged:    "An earlier step changed how etcd starts on {member}.",
	repair.ReasonNoSnapshot:       "If the repair goes wrong, you can restore the cluster from this snapshot.",
	repair.ReasonNoKeptMemberRuns: "{member} has the data to keep, and no other member with that data is running.",
	repair.ReasonVoteNeeded: "There is no quorum without the vote of {member}, and no member can be removed " +
		"without a quorum.",
	repair.ReasonQuorumUnrecoverable: "There is no leader, and no member is left that could be started to " +
		"regain quorum.",
	repair.ReasonReplacedUnreachable: "{member} is being replaced and is down. While it is listed, it counts " +
		"toward the quorum size without voting.",
	repair.ReasonLeaderIsReplaced: "The current leader is being replaced. A leader can send its database to " +
		"other members, so a kept member has to take over.",
	repair.ReasonStopWouldLoseQuorum: "{member} is being replaced. It is removed while it is running, because " +
		"stopping it first would lose quorum.",
	repair.ReasonShortenOutage: "{member} has to start during a later write outage. Copying its data now makes " +
		"that outage shorter.",
	repair.ReasonReplacedRunning: "Until it is stopped, this member may be acknowledging writes that will be lost.",
	repair.ReasonReplacedStillLeads: "{member} does not respond to Parallax, but it is running: the other members " +
		"follow it as their leader.",
	repair.ReasonReplacedMayRestart: "{member} does not respond, but it may restart on its own. It could then " +
		"send its divergent data to the kept member that starts next.",
	repair.ReasonKeptMemberDown: "{member} is kept. It is safe to start once no divergent member is running.",
	repair.ReasonAlarmActive: "The alarm blocks all writes. No divergent member is running any more that would " +
		"raise it again.",
	repair.ReasonReplacedStopped: "{member} is down, and has to be removed before it can rejoin without its data.",
	repair.ReasonMemberMissing: "{member} rejoins as a learner, which has no vote until its " +
		"data has been verified.",
	repair.ReasonLearnerNotRunning: "{member} receives a fresh copy of the data from the leader.",
	repair.ReasonLearnerDiverged:   "The data of the learner {member} differs from that of the voters.",
	repair.ReasonLearnerTimedOut: "The learner {member} did not come up in time, so it is removed and added " +
		"again. For the cause, {log}.",
	repair.ReasonVolumeWillDetach:   "A later step gives the Pod a new volume, and the old one is then hard to read.",
	repair.ReasonVolumeMayBeDeleted: "A later step deletes the Pod's claim, and Kubernetes may then erase the volume.",
	repair.ReasonPodMustJoin:        "Otherwise, a Pod with an empty volume would not start as a learner.",
	repair.ReasonLearnerRunning:     "{member} is running as a learner. It gets a vote only if all of its keys match.",
	repair.ReasonOutOfSync: "{member} responds to clients, but it is behind or does not follow the leader. The " +
		"next step relies on it.",
	repair.ReasonNoLeader: "There is no leader, so Parallax cannot tell which members a quorum can rely on.",
	repair.ReasonAllAgree: "All members are running, are voters, and have the same data.",
}

// expandPlaceholders replaces the placeholders in text: {member} by the name of
// the step's member, {log} by the location of its log, and {unresolved} by the
// keys on which no majority agrees.
func (d *planDescriber) expandPlaceholders(text string, step repair.Step) string {
	unresolved := "the differences that an earlier run found"
	if len(d.plan.UnresolvedDivergenceSubjects) > 0 {
		unresolved = formatKeyList(d.plan.UnresolvedDivergenceSubjects)
	}
	m := d.stepMember(step)
	return strings.NewReplacer(
		"{member}", displayName(m), "{log}", d.platform.logLocation(m), "{unresolved}", unresolved,
	).Replace(text)
}

// addWarning adds the text for one of the planner's warnings to out.
func (d *planDescriber) addWarning(w repair.Warning, step repair.Step, out *report.RepairStep) {
	warn := func(text string) { out.Warnings = append(out.Warnings, d.expandPlaceholders(text, step)) }
	switch w {
	case repair.WarningMinimalQuorum:
		out.RiskDescription = d.noFaultToleranceRisk(step)
	case repair.WarningMajorityUnverified:
		// A kept member may have copied bad data from another in a raft snapshot.
		// Ask the operator to search the etcd logs for such a transfer only before
		// the member is removed. The planner also attaches this warning to the
		// steps that save the snapshot and stop the member, but those are too
		// urgent to wait for the search. The first of them only says how far back
		// the counters reach.
		switch step.Action {
		case repair.ActionRemove:
			warn(`First search the etcd log of each kept member for "received and saved database snapshot". If ` +
				`there is no match, continue. "parallax runbook sides" says where the logs are, and what a ` +
				"match means.")
		case repair.ActionSaveSnapshot:
			warn(d.state.QuorumCaveat)
		}
	case repair.WarningSharedVote:
		warn("Do not choose the larger group because it is larger. One of its members may have copied another " +
			"in a raft snapshot, including any corruption.")
	case repair.WarningMayBeOverwritten:
		if step.Action == repair.ActionSaveSnapshot {
			warn("Do not restart {member} until the other members have been removed, because they could overwrite " +
				"its data. Whatever only {member} had would then survive only in this snapshot.")
			return
		}
		out.DataLossDescription = d.expandPlaceholders(
			"If {member} is far behind, the leader overwrites its database. Whatever only "+
				"{member} had then survives only in the copy of its data directory.", step)
	case repair.WarningScanFailed:
		warn("The previous attempt to compare all keys failed too. Fix the problem that it reported first. " +
			`"parallax check" shows it again.`)
	case repair.WarningAlreadyRequested:
		warn("If you have already done this, do not repeat it: {member} may still be receiving its data. If it " +
			"stays down, {log}. To give up on this learner and add a new one, pass --stopped " +
			step.Member.String() + ".")
	case repair.WarningWasLearner:
		warn("{member} was a learner before the repair. To keep it one, do not perform this step. If other " +
			"members still have to rejoin, install etcdctl, remove {member} with it, and continue: the plan " +
			"adds it again last, and you can end the repair before its promotion.")
	default:
		warn(string(w))
	}
}

// DescribeError explains an error from [repair.NewPlan] for the given state. The
// result is escaped.
func DescribeError(err error, state repair.ClusterState) string {
	if confirmErr, ok := errors.AsType[*repair.InvalidDoneFlagError](err); ok {
		return fmt.Sprintf("--done: step %d is not waiting for your confirmation; run the command without --done "+
			"to see the current step", confirmErr.StepNumber)
	}
	keepErr, ok := errors.AsType[*repair.InvalidKeepFlagError](err)
	if !ok {
		return escape.Text(err.Error())
	}
	d := &planDescriber{state: state}
	name := displayName(d.member(keepErr.RejectedMember))
	text := keepErr.Error()
	switch keepErr.Problem {
	case repair.KeepUnknownMember:
		text = fmt.Sprintf("--keep: the cluster has no member %s; pass the name or ID of a current member", name)
	case repair.KeepOverrulesMajority:
		text = fmt.Sprintf("--keep: %s cannot be kept, because it differs from a majority that agrees; if its "+
			`values are the correct ones, save them with "parallax repair lost-keys" and write them again after `+
			"the repair", name)
	case repair.KeepAllDown:
		text = "--keep: all of these members are down, and the leader could overwrite their data when they " +
			"start; leave them stopped, keep a running member instead, and write the affected keys again after " +
			`the repair; if there are too many keys for that, see "parallax runbook restore"`
	case repair.KeepMembersDisagree:
		text = fmt.Sprintf("--keep: these members disagree with each other on %s; pass only members that agree",
			cmp.Or(keepErr.DivergenceSubject, "a difference that an earlier run found"))
	}
	return escape.Text(text)
}
