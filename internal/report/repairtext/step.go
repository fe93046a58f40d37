package repairtext

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A staticActionWording holds the wording of an action that does not depend on
// the state of the cluster. See [planDescriber.expandPlaceholders] for the
// placeholders.
type staticActionWording struct {
	description, risk, dataLoss, rollback, note string

	// performedByParallax is true if "parallax repair next" performs the action.
	performedByParallax bool
}

const (
	noDataLoss       = "None."
	rollbackUnneeded = "Not needed."
	learnerRollback  = "Not needed. If the learner does not start or its data differs, the plan removes it."
)

var staticActionWordings = map[repair.Action]staticActionWording{
	repair.ActionFullScan: {
		description:         "Compare all keys on the running members",
		risk:                "None. The comparison only reads, but it can take long on a large database.",
		performedByParallax: true,
	},
	repair.ActionWaitForSync: {
		description:         "Wait until {member} follows the leader and has caught up",
		risk:                "Do not stop or remove any member now, because the cluster could lose quorum.",
		note:                "If this lasts, check the network between the members, and {log}.",
		performedByParallax: true,
	},
	repair.ActionInspectDataDir: {
		description: "Compare the database of {member} with the running members, without starting etcd",
		risk: "Do not start {member}: the leader could overwrite its database, which is the only independent " +
			"evidence. etcd stays stopped there, even after a reboot, until a later step starts it.",
		dataLoss: "None in this step. Your choice below decides which members' data the repair discards.",
		rollback: rollbackUnneeded,
	},
	repair.ActionChooseSurvivors: {
		description: "Decide which members have the correct data",
		risk: `If you choose wrongly, the repair discards the correct data. List the differences with ` +
			`"parallax check", ask the owners of those keys, and see "parallax runbook sides".`,
		dataLoss: "Every value that only the replaced members have leaves the cluster in the later steps.",
		rollback: "Your choice changes nothing in etcd until you perform the later steps.",
	},
	repair.ActionSaveSnapshot: {
		description:         "Save a snapshot of {member}",
		risk:                "None for etcd. The file contains every secret in the cluster.",
		dataLoss:            noDataLoss,
		rollback:            rollbackUnneeded,
		performedByParallax: true,
	},
	repair.ActionBackUpDataDir: {
		description: "Copy the data directory of {member}, without starting etcd",
		risk:        "None, as long as you do not start {member} yet. A divergent leader could overwrite its data.",
		dataLoss:    noDataLoss,
		rollback:    rollbackUnneeded,
	},
	repair.ActionMoveLeader: {
		description:         "Transfer leadership to {member}",
		risk:                "Requests can fail for a moment during the transfer.",
		dataLoss:            noDataLoss,
		rollback:            "Not needed. Any kept member can be the leader.",
		performedByParallax: true,
	},
	repair.ActionStop: {
		description: "Stop etcd on {member} and move its data directory aside",
		risk:        "Clients that use only {member} lose access to etcd until it has rejoined.",
		rollback:    "None. The separate cluster must not run again.",
	},
	repair.ActionStart: {
		description: "Copy the data directory of {member}, then start etcd with its existing data",
		risk:        "None for the other members.",
		dataLoss:    noDataLoss,
		rollback: "You can stop {member} again, but never start it from the copy: it would forget the votes and " +
			"writes that it has acknowledged since.",
	},
	repair.ActionDisarmAlarm: {
		description:         "Disarm etcd's CORRUPT alarm",
		risk:                "Clients can write again immediately.",
		dataLoss:            noDataLoss,
		rollback:            "None. etcd raises the alarm again if its own check finds a difference.",
		performedByParallax: true,
	},
	repair.ActionRemove: {
		description:         "Remove {member} from the member list",
		rollback:            "None. A removed member ID can never rejoin. The data stays on the member's disk.",
		performedByParallax: true,
	},
	repair.ActionAddLearner: {
		description:         "Add {member} to the member list as a learner",
		risk:                "None. A learner does not count toward quorum.",
		dataLoss:            noDataLoss,
		rollback:            learnerRollback,
		performedByParallax: true,
	},
	repair.ActionStartLearner: {
		description: "Start etcd on {member} as a learner with an empty data directory",
		risk: `Until {member} is promoted, requests sent to it can fail with "rpc not supported for learner". ` +
			"Continue without delay.",
		dataLoss: "None. Any old data on the host is moved aside, not deleted.",
		rollback: learnerRollback,
	},
	repair.ActionPromoteLearner: {
		description:         "Compare all keys of {member}, and promote it to a voter if they match",
		risk:                "If any key differs, the learner is not promoted, and the next step removes it.",
		dataLoss:            noDataLoss,
		rollback:            "None. A voter cannot become a learner again, which is why the comparison comes first.",
		performedByParallax: true,
	},
	repair.ActionStopControllers: {
		description: "Stop kube-controller-manager and kube-scheduler on every control plane node",
		risk: "Running Pods are not affected, but no Pods are scheduled or replaced until " +
			"the controllers start.",
		dataLoss: noDataLoss,
		rollback: "Start the controllers again. The last step of the plan does that.",
	},
	repair.ActionStartControllers: {
		description: "Restart every kube-apiserver, then start the Kubernetes controllers",
		risk:        "The Kubernetes API is unavailable if all kube-apiserver instances restart at once.",
		dataLoss:    noDataLoss,
		rollback:    rollbackUnneeded,
		note: "Also restart any operator or custom controller that has stopped reacting to changes. See " +
			`"parallax runbook kubernetes".`,
	},
	repair.ActionRestoreConfig: {
		description: "Undo the temporary changes to the etcd configuration of {member}",
		risk:        "With kubeadm, etcd restarts on {member}.",
		dataLoss:    noDataLoss,
		rollback:    "Not needed. The configuration returns to what it was before the repair.",
	},
	repair.ActionCopyDatabase: {
		description: "Copy the old database of {member} through a temporary Pod, and list the lost values",
		risk:        "None. This only reads the volume. The copy contains every secret in the cluster.",
		dataLoss:    noDataLoss,
		rollback:    rollbackUnneeded,
	},
	repair.ActionRetainVolume: {
		description: "Make Kubernetes keep the old volume of {member}",
		risk:        "None. The volume uses storage until you delete it.",
		dataLoss:    noDataLoss,
		rollback:    "Remove the label from the claim, and set the reclaim policy back.",
	},
	repair.ActionPrepareStatefulSet: {
		description: "Save the StatefulSet, and temporarily make new Pods join the existing cluster",
		risk:        "No Pod restarts, unless Helm, Argo CD or an operator resets the StatefulSet.",
		dataLoss:    noDataLoss,
		rollback:    "The last step of the repair restores the StatefulSet from the saved file.",
	},
	repair.ActionRestore: {
		description: "Restore the whole cluster from a snapshot",
		risk:        "All members have to be stopped for the restore.",
		dataLoss:    "Every write that was made after the snapshot was taken.",
		rollback:    "None. Keep the members' old data directories.",
	},
	repair.ActionDone: {description: "The repair is complete"},
}

// describeStepBriefly returns a summary of step, without explanations and
// commands, for the lists of completed and later steps.
func (d *planDescriber) describeStepBriefly(step repair.Step) report.RepairStep {
	full := d.describeStep(step)
	return report.RepairStep{
		Number:                   full.Number,
		Action:                   full.Action,
		Description:              full.Description,
		MemberID:                 full.MemberID,
		MemberName:               full.MemberName,
		PeerURL:                  full.PeerURL,
		PerformedByParallax:      full.PerformedByParallax,
		PausesWrites:             full.PausesWrites,
		SkipsInitialCorruptCheck: full.SkipsInitialCorruptCheck,
		ReasonCode:               full.ReasonCode,
		Host:                     full.Host,
	}
}

// describeStep returns the text for step, with all the explanations, warnings
// and commands that the operator needs to perform it.
func (d *planDescriber) describeStep(step repair.Step) report.RepairStep {
	text := staticActionWordings[step.Action]
	out := report.RepairStep{
		Number:                   step.Number,
		Action:                   report.RepairAction(step.Action),
		Description:              d.expandPlaceholders(cmp.Or(text.description, string(step.Action)), step),
		MemberName:               d.stepMember(step).Name,
		PeerURL:                  step.PeerURL,
		PerformedByParallax:      text.performedByParallax,
		PausesWrites:             step.PausesWrites,
		SkipsInitialCorruptCheck: step.SkipCorruptCheck,
		ReasonCode:               string(step.Reason),
		Reason:                   d.expandPlaceholders(cmp.Or(reasonTexts[step.Reason], string(step.Reason)), step),
		RiskDescription:          d.expandPlaceholders(text.risk, step),
		DataLossDescription:      text.dataLoss,
		UndoInstructions:         d.expandPlaceholders(text.rollback, step),
	}
	if step.Member != 0 {
		out.MemberID = step.Member.String()
	}
	if text.note != "" {
		out.Notes = append(out.Notes, d.expandPlaceholders(text.note, step))
	}
	d.adaptTextToClusterState(step, &out)
	for _, w := range step.Warnings {
		d.addWarning(w, step, &out)
	}
	d.addFollowUpCommands(step, &out)
	d.platform.instruct(d, step, &out)
	return out
}

// adaptTextToClusterState adds the wording that depends on the state of the
// cluster.
func (d *planDescriber) adaptTextToClusterState(step repair.Step, out *report.RepairStep) {
	note := func(text string) { out.Notes = append(out.Notes, d.expandPlaceholders(text, step)) }
	switch step.Action {
	case repair.ActionFullScan:
		if step.Reason == repair.ReasonElectionPending {
			out.Description = "Wait for the running members to elect a leader"
			out.RiskDescription = "Do not stop or remove any member now."
			note("If this lasts, {log}. If a member is stopped, and only a tunnel or proxy accepts connections " +
				"for it, add --stopped with its ID to the command.")
		}
	case repair.ActionInspectDataDir, repair.ActionChooseSurvivors:
		if d.state.CorruptAlarm {
			note("The CORRUPT alarm blocks all writes until a later step disarms it. Do not disarm it yourself.")
		}
	case repair.ActionSaveSnapshot:
		out.Notes = append(out.Notes, fmt.Sprintf("The file is saved in %s%s. If this host runs an etcd member, "+
			"copy the file to another host too.", d.env.StateDir, formatRequiredDiskSpace(" and needs about %s", step)))
	case repair.ActionStop:
		if step.Reason == repair.ReasonReplacedRunning && d.clusterRejectsWrites() {
			out.Reason = "This member has divergent data, and has to be stopped before clients can write again."
		}
		out.DataLossDescription = d.stepDataLoss(step)
		if step.PausesWrites {
			out.RiskDescription = fmt.Sprintf("WRITE OUTAGE. The cluster has no quorum from this step until "+
				"step %d is done. Open a root shell on both hosts before you begin.", step.Number+1)
		} else if step.AllowsQuorumLoss {
			out.RiskDescription = "WRITE OUTAGE until a later step restores quorum, unless the other members are a " +
				"quorum, which Parallax cannot confirm."
		}
	case repair.ActionStart:
		if findStep(d.plan.CompletedSteps, repair.ActionBackUpDataDir, step.PeerURL) != nil ||
			findStep(d.remainingSteps(), repair.ActionBackUpDataDir, step.PeerURL) != nil {
			out.Description = d.expandPlaceholders("Start etcd on {member} with its existing data", step)
		}
		if step.SkipCorruptCheck {
			out.RiskDescription = d.expandPlaceholders(
				"etcd's startup corruption check is disabled for now, because it would keep "+
					"{member} from starting while members differ.", step)
		}
		if step.Reason == repair.ReasonVoteNeeded {
			note(`If every member that is down has lost its data, quorum cannot return. See ` +
				`"parallax runbook restore".`)
		}
	case repair.ActionRemove:
		out.DataLossDescription = d.stepDataLoss(step)
		out.RiskDescription = d.removalRisk(step)
	case repair.ActionRestoreConfig:
		out.RiskDescription += " " + d.restartRisk(step)
	case repair.ActionRestore:
		out.Instruction = `Parallax does not perform this step. Follow "parallax runbook restore".`
		if path := d.state.Progress.SnapshotDir; path != "" {
			out.Notes = append(out.Notes, "The snapshot that this repair saved is in "+path+".")
		}
	}
}

// formatRequiredDiskSpace substitutes the disk space that step needs for the %s
// in format. It returns "" if the amount is unknown.
func formatRequiredDiskSpace(format string, step repair.Step) string {
	if step.RequiredDiskBytes == 0 {
		return ""
	}
	return fmt.Sprintf(format, cli.FormatSize(step.RequiredDiskBytes))
}

// remainingVoters describes the voters other than the member of step. It
// returns how many there are, and the names of those that a quorum can rely on
// because they are reachable and in sync with the leader.
func (d *planDescriber) remainingVoters(step repair.Step) (total int, inSync []string) {
	for _, m := range d.state.Members {
		if m.IsLearner || m.ID == step.Member {
			continue
		}
		total++
		if m.Reachable && !m.OutOfSync {
			inSync = append(inSync, displayName(m))
		}
	}
	return total, inSync
}

// noFaultToleranceRisk describes the risk of a step after which the cluster
// loses quorum if one more voter fails.
func (d *planDescriber) noFaultToleranceRisk(step repair.Step) string {
	total, inSync := d.remainingVoters(step)
	// Say that the risk lasts until the new member is promoted only if at most two
	// voters remain. With more voters, removing the member can already let the
	// cluster tolerate a failure again.
	promotion := findStep(d.plan.LaterSteps, repair.ActionPromoteLearner, step.PeerURL)
	if total <= 2 && promotion != nil {
		return fmt.Sprintf("Until step %d, losing %s means losing quorum.",
			promotion.Number, strings.Join(inSync, " or "))
	}
	return fmt.Sprintf("The cluster loses quorum if any one of %s fails after this step.", report.JoinWords(inSync))
}

// restartRisk says what a restart of the member of step means for the quorum.
func (d *planDescriber) restartRisk(step repair.Step) string {
	others, inSync := d.remainingVoters(step)
	switch {
	case step.AllowsQuorumLoss:
		return "The cluster is too small to keep its quorum meanwhile, so this is a brief WRITE OUTAGE."
	case quorum.IsMajority(len(inSync)-1, others+1):
		return "The other voters keep a quorum, even if one of them fails."
	}
	return "Another failure during that time can lose quorum."
}

// removalRisk says what removing the member of step means for the quorum.
func (d *planDescriber) removalRisk(step repair.Step) string {
	if d.member(step.Member).IsLearner {
		return "None. A learner does not count toward quorum."
	}
	total, inSync := d.remainingVoters(step)
	quorumSize := total/2 + 1
	if len(inSync) == quorumSize {
		return d.noFaultToleranceRisk(step)
	}
	return fmt.Sprintf("The cluster then has %s, and needs %d of them for a quorum.",
		report.Plural(int64(total), "voter"), quorumSize)
}

// addFollowUpCommands adds the commands with which the operator continues after
// step.
func (d *planDescriber) addFollowUpCommands(step repair.Step, out *report.RepairStep) {
	switch step.Action {
	case repair.ActionInspectDataDir, repair.ActionChooseSurvivors, repair.ActionRestore, repair.ActionDone:
	default:
		out.FollowUpCommand = d.env.RepairNextCommand
	}
	if step.MustBeMarkedDone {
		out.FollowUpCommand = fmt.Sprintf("%s --done %d", d.env.RepairNextCommand, step.Number)
	}
	for _, c := range step.CLIFlagsByOutcome {
		choice := d.describeOutcomeCommand(step, c)
		out.CommandsByOutcome = append(out.CommandsByOutcome, choice)
		if c.Outcome == repair.OutcomeMemberStopped {
			out.FollowUpCommand = choice.Command
		}
	}
}

// describeOutcomeCommand describes one possible outcome of step, together with
// the "parallax repair next" command that the operator runs in that case.
func (d *planDescriber) describeOutcomeCommand(
	step repair.Step, flags repair.StepOutcomeCLIFlags,
) report.OutcomeReportingCommand {
	out := report.OutcomeReportingCommand{
		Outcome:            report.RepairStepOutcome(flags.Outcome),
		OutcomeDescription: d.describeOutcomeCondition(step, flags),
		AgreeingMemberIDs:  formatIDs(flags.AgreeingMembers),
		KeepMemberIDs:      formatIDs(flags.MembersToKeep),
	}
	if flags.StoppedFlagMember != 0 {
		out.StoppedFlagMemberID = flags.StoppedFlagMember.String()
		out.Command = d.env.RepairNextCommand + " --stopped " + out.StoppedFlagMemberID
		return out
	}

	out.Command = d.env.RepairNextCommand + " " + d.formatKeepFlag(flags.MembersToKeep)
	replaced := slices.DeleteFunc(slices.Clone(d.plan.Keep), func(id repair.ID) bool {
		return slices.Contains(flags.MembersToKeep, id)
	})
	out.ReplaceMemberIDs = formatIDs(replaced)
	out.Consequence = "This keeps " + d.joinNamesByID(flags.MembersToKeep)
	if len(replaced) > 0 {
		out.Consequence += ", and DISCARDS the data of " + d.joinNamesByID(replaced)
	}
	out.Consequence += "."
	return out
}

// describeOutcomeCondition returns a clause, such as "If you decide that cp1 is
// correct", that states when the operator should pass flags after step.
func (d *planDescriber) describeOutcomeCondition(step repair.Step, flags repair.StepOutcomeCLIFlags) string {
	name, members := displayName(d.stepMember(step)), d.joinNamesByID(flags.AgreeingMembers)
	isInspection := step.Action == repair.ActionInspectDataDir
	switch flags.Outcome {
	case repair.OutcomeFileMatches:
		return fmt.Sprintf("If the database of %s agrees with %s on those keys", name, members)
	case repair.OutcomeMembersCorrect:
		decision := fmt.Sprintf("you decide that %s %s correct",
			members, singularOrPlural(len(flags.AgreeingMembers), "is", "are"))
		if isInspection {
			return fmt.Sprintf("If the database of %s is lost or agrees with no side, and %s", name, decision)
		}
		return "If " + decision
	case repair.OutcomeKeysRewritten:
		condition := "If the running members agree only because the differing keys were written again on purpose"
		if isInspection && !slices.Contains(flags.MembersToKeep, step.Member) {
			condition += ", and " + name + " is lost"
		}
		return condition
	case repair.OutcomeMemberStopped:
		return fmt.Sprintf("Only once %s has been stopped, or if its host is permanently lost", name)
	case repair.OutcomeStartFailed:
		return fmt.Sprintf("Only if %s can never be started again", name)
	}
	return string(flags.Outcome)
}

// formatKeepFlag returns the --keep flag that selects the given members as the
// ones whose data the repair keeps.
func (d *planDescriber) formatKeepFlag(membersKeepingData []repair.ID) string {
	var names []string
	for _, id := range membersKeepingData {
		names = append(names, d.memberFlagValue(id))
	}
	return "--keep " + strings.Join(names, ",")
}

// memberFlagValue returns the member's name if that identifies it and needs no
// quoting in a comma-separated flag value, and its ID otherwise.
func (d *planDescriber) memberFlagValue(id repair.ID) string {
	name := d.member(id).Name
	isAmbiguous := slices.ContainsFunc(d.state.Members, func(m repair.Member) bool {
		return m.ID != id && (m.Name == name || m.ID.String() == name)
	})
	if isAmbiguous || !plainName.MatchString(name) {
		return id.String()
	}
	return name
}

// plainName matches member names that need no quoting in a command line or in a
// comma-separated list.
var plainName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)
