package repairtext

import (
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// acknowledgedWriteLossWarning returns a warning about running members that may
// still be acknowledging writes that the repair will discard. It returns "" if
// there are no such members.
func (d *planDescriber) acknowledgedWriteLossWarning() string {
	running := slices.Clone(d.state.Rebootstrapped)
	for _, m := range d.state.Members {
		isRunningVoter := !m.IsLearner && (m.Reachable || m.IsLeader)
		if isRunningVoter && slices.Contains(d.plan.Replace, m.ID) && !d.clusterRejectsWrites() {
			running = append(running, m)
		}
	}
	switch {
	case len(running) > 0:
		return fmt.Sprintf("%s may be acknowledging writes that will be lost, for as long as %s.",
			joinNames(running), singularOrPlural(len(running), "it runs", "they run"))
	case d.awaitsChoiceOfMembersToKeep() && !d.clusterRejectsWrites():
		return "Until you decide, members may be acknowledging writes that will be lost."
	}
	return ""
}

// clusterRejectsWrites reports whether no member of the cluster can acknowledge
// a write.
func (d *planDescriber) clusterRejectsWrites() bool {
	return d.plan.OngoingQuorumLoss != nil || d.state.CorruptAlarm
}

// describeDataAtRisk describes the data that the whole repair discards.
func (d *planDescriber) describeDataAtRisk() string {
	var sentences []string
	if members := slices.DeleteFunc(d.replacedMembers(), d.hasLostDataDir); len(members) > 0 {
		sentences = append(sentences, d.describeDiscardedValues(members))
	}
	if len(d.state.Progress.Wiped) > 0 {
		sentences = append(sentences, "Writes that a member accepted after it lost its data and started a "+
			"cluster of its own are not in this cluster.")
	}
	return strings.Join(append(sentences, d.raftSnapshotOverwriteWarnings()...), " ")
}

// hasLostDataDir reports whether m is known to have lost its data directory.
func (d *planDescriber) hasLostDataDir(m repair.Member) bool {
	return slices.Contains(d.state.Progress.Wiped, m.ID)
}

// describeDiscardedValues describes the values that are lost because only the
// given members, which the repair replaces, have them. The keys in
// [repair.Plan.KnownLostKeyNames] do not measure the loss reliably: a scan may
// have been partial, a running member accepts further writes, and a value may
// merely be outdated. Those keys are therefore shown only until one of the
// members has been stopped, when "parallax repair lost-keys" can give a final
// result.
func (d *planDescriber) describeDiscardedValues(members []repair.Member) string {
	holders := joinNamesWithOr(members)
	if d.plan.NextStep.Action == repair.ActionDone {
		return "The cluster no longer has any value that only " + holders + " had. Such values can be the right " +
			"ones (etcd #18667), and are recoverable from the old data."
	}
	if len(d.plan.KnownLostKeyNames) == 0 || slices.ContainsFunc(members, d.wasStoppedByRepair) {
		return "Any value that only " + holders + " has. " + minorityMayBeRight
	}
	return fmt.Sprintf("So far, %s has a value that no kept member has for %s (%s). The final list can be longer "+
		"or shorter. %s", holders, report.Plural(int64(len(d.plan.KnownLostKeyNames)), "key"),
		formatKeyList(d.plan.KnownLostKeyNames), minorityMayBeRight)
}

// minorityMayBeRight tells the operator to continue although the member that is
// being replaced may have the correct value, and the majority the wrong one.
const minorityMayBeRight = "Continue even if such a value may be right (etcd #18667): it stays on disk."

// joinNamesWithOr returns the names of members as alternatives, such as "cp1 or
// cp2".
func joinNamesWithOr(members []repair.Member) string {
	var names []string
	for _, m := range members {
		names = append(names, displayName(m))
	}
	return strings.Join(names, " or ")
}

// stepDataLoss describes the data that the cluster loses when step stops or
// removes its member.
func (d *planDescriber) stepDataLoss(step repair.Step) string {
	members := slices.DeleteFunc(d.replacedMembers(), d.hasLostDataDir)
	m := d.member(step.Member)
	switch {
	case step.Reason == repair.ReasonRebootstrapped:
		return "Writes that the separate cluster accepted remain only in the moved data directory."
	case d.hasLostDataDir(m):
		return "None. The member has already lost its data."
	case m.IsLearner || len(members) == 0:
		return "None. A learner has no data of its own."
	case step.Action == repair.ActionRemove && d.wasStoppedByRepair(m):
		return "Any value that only " + displayName(m) + " has."
	}
	return "Any value that only " + displayName(m) + " has. " + minorityMayBeRight
}

// raftSnapshotOverwriteWarnings returns a warning for each member whose data
// the repair meant to keep, but which a divergent member has overwritten with a
// raft snapshot. The warning says how to recover the data.
func (d *planDescriber) raftSnapshotOverwriteWarnings() []string {
	var warnings []string
	for _, id := range d.plan.OverwrittenByRaftSnapshot {
		warnings = append(warnings, fmt.Sprintf("%[1]s was to be kept, but a divergent member has overwritten its "+
			"database with a raft snapshot. Data that only %[1]s had survives in the saved snapshot or in the copy "+
			`of its data directory (copy.%[2]s). Run "parallax check-snapshot" on that file with --endpoints to `+
			"list the keys, and have their owners write them again.", displayName(d.member(id)), id))
	}
	return warnings
}

// formatKeyList names as many keys as fit on part of a line, and counts the
// rest.
func formatKeyList(subjects []string) string {
	const maxWidth = 50
	first := []rune(subjects[0])
	if len(first) > maxWidth {
		first = append(first[:maxWidth:maxWidth], []rune("...")...)
	}
	listed, width := []string{string(first)}, len(first)
	for _, subject := range subjects[1:] {
		width += len(", ") + len(subject)
		if width > maxWidth {
			break
		}
		listed = append(listed, subject)
	}
	if omitted := len(subjects) - len(listed); omitted > 0 {
		listed = append(listed, report.FormatCount(int64(omitted))+" more")
	}
	return report.JoinWords(listed)
}

// lostKeysCommands returns the "parallax repair lost-keys" commands, which list
// the keys whose values the repair discards. There is one for each member to be
// replaced that is running, or whose data directory has been moved aside.
func (d *planDescriber) lostKeysCommands() []report.LostKeysCommand {
	var commands []report.LostKeysCommand
	members := slices.DeleteFunc(d.replacedMembers(), func(m repair.Member) bool {
		return d.hasLostDataDir(m) && !d.wasStoppedByRepair(m)
	})
	for _, m := range members {
		keys := "the lost keys"
		if len(members) > 1 {
			keys = "the lost keys of " + displayName(m)
		}
		var command report.LostKeysCommand
		switch {
		case m.Reachable && slices.Contains(d.plan.Replace, m.ID):
			command.Instruction = "in this terminal:"
			command.Command = d.env.LostKeysCommand + d.lostKeysFlags(m)
			if d.env.LostKeysCommand == "" {
				command.Command = d.commandForMemberHost(m, "repair lost-keys"+d.lostKeysFlags(m))
			}
		case d.wasDataMovedAside(m):
			command = d.platform.lostKeysCommand(d, m)
			keys += " (add --save-values FILE to save their values)"
		default:
			continue
		}
		command.ReplacedMemberID = m.ID.String()
		command.Instruction = "To list " + keys + ", run " + command.Instruction
		commands = append(commands, command)
	}
	return commands
}

// lostKeysFlags returns the flags with which "parallax repair lost-keys"
// compares m with the members whose data the repair keeps. If the reachable
// ones among them are not a majority of the voters, the command cannot identify
// them itself, so the flags include --keep.
func (d *planDescriber) lostKeysFlags(m repair.Member) string {
	flags := " --id " + m.ID.String()
	kept := slices.DeleteFunc(slices.Clone(d.plan.Keep), func(id repair.ID) bool { return !d.member(id).Reachable })
	voters := slices.DeleteFunc(slices.Clone(d.state.Members), func(m repair.Member) bool { return m.IsLearner })
	if len(kept) == 0 || quorum.IsMajority(len(kept), len(voters)) {
		return flags
	}
	return flags + " " + d.formatKeepFlag(kept)
}

// wasStoppedByRepair reports whether a completed step has stopped the member
// with m's ID.
func (d *planDescriber) wasStoppedByRepair(m repair.Member) bool {
	return slices.ContainsFunc(d.plan.CompletedSteps, func(step repair.Step) bool {
		return step.Action == repair.ActionStop && step.Member == m.ID
	})
}

// wasDataMovedAside reports whether a completed step has moved the data of m
// aside.
func (d *planDescriber) wasDataMovedAside(m repair.Member) bool {
	return d.wasStoppedByRepair(m) || findStep(d.plan.CompletedSteps, repair.ActionStartLearner, m.PeerURL) != nil
}

// filesLeftByRepair lists the files that remain after the repair.
func (d *planDescriber) filesLeftByRepair() []string {
	var items []string
	if path := d.state.Progress.SnapshotDir; path != "" {
		items = append(items, "On this host: the snapshot, in "+path)
	}
	items = append(items, d.platform.leftBehind(d)...)
	if len(d.lostKeysCommands()) > 0 {
		items = append(items, "Any file that you saved with lost-keys --save-values")
	}
	return items
}
