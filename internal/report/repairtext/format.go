package repairtext

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// FormatOverview returns the part of the output of "parallax diagnose" that
// describes the plan: the data at risk, one line per step, and how to continue.
func FormatOverview(p *report.RepairPlan) string {
	var w planWriter
	w.writeQuorumLoss(p)
	if p.NextStep.Action == report.ActionDone {
		w.line(p.ProgressSummary + ".")
		w.writeRepairResult(p)
		return w.String()
	}
	if p.WriteLossWarning != "" {
		w.paragraph("WARNING: ", p.WriteLossWarning)
	}
	if p.DataLossDescription != "" {
		w.writeDataLoss("Data at risk: ", p.DataLossDescription, p.LostKeysCommands)
	}
	w.blankLine()

	w.line("Repair plan: " + p.Summary + ".")
	var rows [][]string
	addRow := func(status string, step report.RepairStep) {
		number, actor, description := "", "you", escape.Text(step.Description)
		if step.Number > 0 {
			number = strconv.Itoa(step.Number)
		}
		if step.PerformedByParallax {
			actor = "Parallax"
		}
		if step.PausesWrites && status != "done" {
			description += " (WRITE OUTAGE)"
		}
		rows = append(rows, []string{number, status, actor, description})
	}
	for _, step := range p.CompletedSteps {
		addRow("done", step)
	}
	addRow("next", p.NextStep)
	for _, step := range p.LaterSteps {
		addRow("", step)
	}
	for _, line := range report.FormatTable([]string{"STEP", "STATUS", "BY", "ACTION"}, rows) {
		w.line("  " + line)
	}
	w.line("To continue, run the following command. It explains each step, and asks before it changes anything.")
	w.command("  ", p.ContinueCommand)
	return w.String()
}

// FormatNextStep returns the output of "parallax repair next" for the next
// step. If Parallax performs the step, the caller has to follow the output with
// a request for confirmation.
func FormatNextStep(p *report.RepairPlan) string {
	var w planWriter
	step := p.NextStep
	w.writeQuorumLoss(p)
	w.line(p.ProgressSummary + ". Cluster: " + p.AvailabilitySummary + ".")
	if step.Action == report.ActionDone {
		w.writeRepairResult(p)
		return w.String()
	}
	w.writeStep(p, step, "")
	printedWithNextStep := len(p.LaterSteps) > 0 && p.LaterSteps[0].Instruction != ""
	if printedWithNextStep {
		w.blankLine()
		w.writeStep(p, p.LaterSteps[0], fmt.Sprintf(
			"Do this as soon as step %d has succeeded, to end the outage. Do NOT do it if step %[1]d failed.",
			step.Number))
		w.blankLine()
	}
	w.writeFollowUpCommands(step, printedWithNextStep)
	return w.String()
}

// lineWidth is the number of columns at which paragraphs are wrapped. Commands
// are never wrapped, so that they can be copied.
const lineWidth = 100

// A planWriter builds text for a terminal. Its methods escape their arguments.
type planWriter struct{ strings.Builder }

func (w *planWriter) line(text string) { w.WriteString(escape.Text(text) + "\n") }

// blankLine ends a section, unless nothing has been written yet.
func (w *planWriter) blankLine() {
	if w.Len() > 0 && !strings.HasSuffix(w.String(), "\n\n") {
		w.WriteString("\n")
	}
}

func (w *planWriter) command(indent, command string) {
	for line := range strings.Lines(command) {
		w.line(indent + strings.TrimSuffix(line, "\n"))
	}
}

// wordPattern matches the words between which a paragraph may be wrapped.
// Quoted text counts as one word, because it is a key or a command.
var wordPattern = regexp.MustCompile(`(?:"[^"]*"|\S)+`)

// paragraph writes label and text, and aligns continuation lines with the start
// of text. It writes nothing if text is empty.
func (w *planWriter) paragraph(label, text string) {
	line, isEmpty := label, true
	for _, word := range wordPattern.FindAllString(escape.Text(text), -1) {
		switch {
		case isEmpty:
			line, isEmpty = line+word, false
		case utf8.RuneCountInString(line+" "+word) > lineWidth:
			w.line(line)
			line = strings.Repeat(" ", len(label)) + word
		default:
			line += " " + word
		}
	}
	if !isEmpty {
		w.line(line)
	}
}

func (w *planWriter) writeQuorumLoss(p *report.RepairPlan) {
	label := "OUTAGE: "
	for _, text := range p.QuorumLossDetails {
		w.paragraph(label, text)
		label = strings.Repeat(" ", len(label))
	}
	w.blankLine()
}

// writeDataLoss writes text, a description of lost data, after label. It then
// writes the commands that list the affected keys.
func (w *planWriter) writeDataLoss(label, text string, commands []report.LostKeysCommand) {
	indent := strings.Repeat(" ", len(label))
	for _, c := range commands {
		w.paragraph(label, text+" "+c.Instruction)
		w.command(indent+"  ", c.Command)
		label, text = indent, ""
	}
	w.paragraph(label, text)
}

// writeStep writes the explanation of step and how to perform it. If
// whenToPerform is not empty, it is a sentence that precedes the instruction.
func (w *planWriter) writeStep(p *report.RepairPlan, step report.RepairStep, whenToPerform string) {
	switch {
	case step.Number == 0:
		w.line("Before the next step: " + step.Description)
	case step.PerformedByParallax:
		w.line(fmt.Sprintf("Step %d (Parallax performs it): %s", step.Number, step.Description))
	default:
		w.line(fmt.Sprintf("Step %d: %s", step.Number, step.Description))
	}
	// Omit the warning that members may be acknowledging writes that will be lost
	// if the step has one of the following two reason codes, because the
	// explanation of such a step already says so.
	reason := repair.Reason(step.ReasonCode)
	explainsLoss := reason == repair.ReasonReplacedRunning || reason == repair.ReasonRebootstrapped
	if !explainsLoss && whenToPerform == "" {
		w.paragraph("  WARNING:   ", p.WriteLossWarning)
	}
	var lostKeys []report.LostKeysCommand
	if step.Action == report.ActionRemove || step.Action == report.ActionStop && step.LostKeysCommand == "" {
		lostKeys = slices.DeleteFunc(slices.Clone(p.LostKeysCommands), func(c report.LostKeysCommand) bool {
			return c.ReplacedMemberID != step.MemberID
		})
	}
	w.paragraph("  Why:       ", step.Reason)
	w.paragraph("  Risk:      ", step.RiskDescription)
	w.writeDataLoss("  Data loss: ", step.DataLossDescription, lostKeys)
	w.paragraph("  Rollback:  ", step.UndoInstructions)
	for _, warning := range step.Warnings {
		w.paragraph("  WARNING:   ", warning)
	}
	for _, note := range step.Notes {
		w.paragraph("  Note:      ", note)
	}

	if step.Instruction == "" {
		return
	}
	w.blankLine()
	w.paragraph("", whenToPerform)
	if step.Prerequisite != "" {
		w.line(step.Prerequisite)
	}
	w.paragraph("", step.Instruction)
	w.command("  ", step.Command)
	if step.LostKeysCommand != "" {
		w.line("Then list the lost keys there, before etcd compacts. Add --save-values FILE to save their values.")
		w.command("  ", step.LostKeysCommand)
	}
	if step.VendorDocsURL != "" {
		w.line("  See " + step.VendorDocsURL)
	}
}

// writeFollowUpCommands writes the commands with which the operator continues
// after step. printedWithNextStep is true if step causes a write outage and was
// printed together with the step that ends it.
func (w *planWriter) writeFollowUpCommands(step report.RepairStep, printedWithNextStep bool) {
	choices := step.CommandsByOutcome
	switch {
	case step.PerformedByParallax:
		return
	case printedWithNextStep:
		w.line("After both steps, back in this terminal: " + step.FollowUpCommand)
		return
	case step.FollowUpCommand == "" && len(choices) > 0:
		w.blankLine()
		w.line("To continue, run ONE of these commands in this terminal. Their order is not a recommendation.")
	case step.FollowUpCommand != "" && (len(choices) == 0 || choices[0].Command != step.FollowUpCommand):
		w.line("Then, back in this terminal: " + step.FollowUpCommand)
	}
	for _, c := range choices {
		if step.FollowUpCommand == "" {
			w.blankLine()
			w.paragraph("  ", c.OutcomeDescription+":")
			w.paragraph("    ", c.Consequence)
			w.command("    ", c.Command)
			continue
		}
		w.paragraph("", c.OutcomeDescription+", run the following command in this terminal. "+c.Consequence)
		w.command("  ", c.Command)
	}
}

// writeRepairResult writes the outcome of a complete repair.
func (w *planWriter) writeRepairResult(p *report.RepairPlan) {
	w.line(p.NextStep.Reason)
	if p.DataLossDescription != "" {
		w.blankLine()
		w.writeDataLoss("Data loss: ", p.DataLossDescription, p.LostKeysCommands)
	}
	if len(p.FilesLeftByRepair) == 0 {
		return
	}
	w.blankLine()
	w.paragraph("", "The repair left these files behind. They contain every secret in the cluster. Delete them "+
		"only after you have taken a new backup and recovered any lost values that you need.")
	for _, item := range p.FilesLeftByRepair {
		w.paragraph("  - ", item)
	}
}
