package repairtext

import (
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// ongoingLoss warns of members that may still be acknowledging writes that the
// other members reject. It returns "" if there are none.
func (d *describer) ongoingLoss() string {
	running := slices.Clone(d.state.Rebootstrapped)
	for _, m := range d.state.Members {
		if slices.Contains(d.plan.Replace, m.ID) && !m.IsLearner && (m.Reachable || m.IsLeader) {
			running = append(running, m)
		}
	}
	switch {
	case len(running) > 0:
		return fmt.Sprintf("%s may be acknowledging writes that will be lost, for as long as %s.",
			joinNames(running), byNumber(len(running), "it runs", "they run"))
	case d.awaitsDecision() && d.plan.Outage == nil && !d.state.CorruptAlarm:
		return "Members that disagree are still serving clients. Writes that only one side accepts can be lost."
	}
	return ""
}

// dataAtRisk describes the data that the whole repair discards.
func (d *describer) dataAtRisk() string {
	var sentences []string
	if members := slices.DeleteFunc(d.replacedMembers(), d.isWiped); len(members) > 0 {
		sentences = append(sentences, d.discardedValues(members))
	}
	if len(d.state.Progress.Wiped) > 0 {
		sentences = append(sentences, "Writes that a member accepted after it lost its data and started a "+
			"cluster of its own are not in this cluster.")
	}
	return strings.Join(append(sentences, d.overwrittenWarnings()...), " ")
}

func (d *describer) isWiped(m repair.Member) bool {
	return slices.Contains(d.state.Progress.Wiped, m.ID)
}

// discardedValues describes the values that only the given replaced members
// have. The numbers are lower bounds, because a scan may have been partial, and
// a running member accepts further writes.
func (d *describer) discardedValues(members []repair.Member) string {
	holders, has := joinNames(members), byNumber(len(members), "has", "have")
	isDone := d.plan.NextStep.Action == repair.ActionDone
	if isDone {
		has = "had"
	}

	var finding string
	numKeys := max(len(d.plan.LostKeys), d.plan.NumPreviouslyLostKeys)
	switch {
	case numKeys == 0 && isDone:
		finding = fmt.Sprintf("%s may have had values that no other member has.", holders)
	case numKeys == 0:
		finding = fmt.Sprintf("%s may have values that no kept member has, although none were found so far.", holders)
	default:
		finding = fmt.Sprintf("%s %s %s for at least %s", holders, has,
			byNumber(len(members), "its own value", "their own values"), report.Plural(int64(numKeys), "key"))
		if len(d.plan.LostKeys) > 0 {
			finding += ": " + listSubjects(d.plan.LostKeys)
		}
		finding += "."
	}
	if isDone {
		return finding + " Such values are no longer in the cluster, although they can be the correct ones " +
			"(as after etcd #18667)."
	}
	return finding + " The repair discards such values, although they can be the correct ones (as after etcd #18667)."
}

// stepDataLoss describes the data that the cluster loses with the member of step.
func (d *describer) stepDataLoss(step repair.Step) string {
	// The keys at risk are known only for all replaced members together.
	members := slices.DeleteFunc(d.replacedMembers(), d.isWiped)
	m := d.member(step.Member)
	switch {
	case step.Reason == repair.ReasonRebootstrapped:
		return "Writes that the separate cluster accepted remain only in the moved data directory."
	case d.isWiped(m):
		return "None. The member has already lost its data."
	case m.IsLearner || len(members) == 0:
		return "None. A learner has no data of its own."
	}
	return d.discardedValues(members)
}

// overwrittenWarnings reports kept members whose data a replaced member has
// overwritten.
func (d *describer) overwrittenWarnings() []string {
	var warnings []string
	for _, id := range d.plan.Overwritten {
		warnings = append(warnings, fmt.Sprintf("%[1]s was to be kept, but a divergent member has overwritten its "+
			"database with a raft snapshot. Data that only %[1]s had survives in the saved snapshot or in the copy "+
			`of its data directory (copy.%[2]s). Run "parallax check-snapshot" on that file with --endpoints to `+
			"list the keys, and have their owners write them again.", displayName(d.member(id)), id))
	}
	return warnings
}

// listSubjects names as many keys as fit on part of a line, and counts the rest.
func listSubjects(subjects []string) string {
	const maxWidth = 60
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

// lostKeysCommands returns a command for each replaced member that is running,
// or whose data directory has been moved aside.
func (d *describer) lostKeysCommands() []report.LostKeysCommand {
	var commands []report.LostKeysCommand
	members := slices.DeleteFunc(d.replacedMembers(), d.isWiped)
	for _, m := range members {
		values := "them"
		if len(members) > 1 {
			values = "those of " + displayName(m)
		}
		var command report.LostKeysCommand
		switch {
		case m.Reachable && slices.Contains(d.plan.Replace, m.ID):
			command.Instruction = "in this terminal:"
			command.Command = d.env.LostKeysCommand + " --id " + m.ID.String()
			if d.env.LostKeysCommand == "" {
				command.Command = d.portableCommand(m, "repair lost-keys --id "+m.ID.String())
			}
		case d.wasMovedAside(m):
			command = d.platform.lostKeysCommand(d, m)
		default:
			continue
		}
		command.MemberID = m.ID.String()
		command.Instruction = "To list " + values + ", run " + command.Instruction
		commands = append(commands, command)
	}
	return commands
}

// wasMovedAside reports whether a completed step has moved the data of m aside.
func (d *describer) wasMovedAside(m repair.Member) bool {
	return findStep(d.plan.CompletedSteps, repair.ActionStop, m.PeerURL) != nil ||
		findStep(d.plan.CompletedSteps, repair.ActionStartLearner, m.PeerURL) != nil
}

// leftBehind lists the files that remain after the repair.
func (d *describer) leftBehind() []string {
	var items []string
	if path := d.state.Progress.SnapshotDir; path != "" {
		items = append(items, "On this host: the snapshot, in "+path)
	}
	return append(items, d.platform.leftBehind(d)...)
}
