package diagnose

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// printReport writes r, and returns the error that determines the exit code.
func (o *Options) printReport(stdout io.Writer, r *report.Report) error {
	planText := ""
	if plan := r.Diagnosis.Repair; plan != nil {
		planText = repairtext.FormatOverview(plan)
	} else if cause := r.Diagnosis.Cause; cause != "" {
		r.NextCommand = "parallax runbook " + string(cause)
	}

	var err error
	if o.OutputFormat == "json" {
		err = r.WriteJSON(stdout)
	} else {
		opts := report.TextOptions{Verbose: o.Verbose, Brief: planText != "", Color: cli.UseColor()}
		_, err = io.WriteString(stdout, formatReport(r, planText, opts))
	}
	return cli.ExitErrorFor(r, err)
}

// formatReport formats r for a terminal. planText, which must already be escaped,
// is inserted unchanged before the verdict.
func formatReport(r *report.Report, planText string, opts report.TextOptions) string {
	sections := [][]string{causeLines(r), bulleted("Evidence:", r.Diagnosis.Evidence)}
	switch {
	case opts.Verbose:
		sections = append(sections, knownBugLines(r, true), raftTable(r))
	case planText != "":
		// Summarize the known bugs in one line. The repair plan needs the space on
		// the screen, and etcd should not be upgraded until after the repair.
		sections[0] = append(sections[0], knownBugSummary(r)...)
	default:
		sections = append(sections, knownBugLines(r, false))
	}
	for _, lines := range append(sections, hashTable(r)) {
		if len(lines) > 0 && len(opts.LinesAfterTables) > 0 {
			opts.LinesAfterTables = append(opts.LinesAfterTables, "")
		}
		opts.LinesAfterTables = append(opts.LinesAfterTables, lines...)
	}
	opts.AdviceLines = append(moveClientsAdvice(r), bulleted("Next steps:", r.Diagnosis.NextSteps)...)
	if opts.AdviceLines != nil {
		opts.AdviceLines = append(opts.AdviceLines, "")
	}

	var b strings.Builder
	_ = r.WriteText(&b, opts) // A strings.Builder never fails.
	text := b.String()
	if planText == "" {
		return text
	}
	verdictStart := strings.LastIndex(strings.TrimSuffix(text, "\n"), "\n") + 1
	return text[:verdictStart] + strings.Trim(planText, "\n") + "\n\n" + text[verdictStart:]
}

// moveClientsAdvice returns the advice to move clients off the divergent members,
// unless the plan is about to stop them or has its own warning about them, or
// the operator has chosen to keep one of them.
func moveClientsAdvice(r *report.Report) []string {
	plan := r.Diagnosis.Repair
	if plan != nil && (plan.WriteLossWarning != "" || hasStopMemberStep(plan)) {
		return nil
	}
	for _, m := range r.Members {
		if m.Status == report.MemberDivergent && plan != nil && slices.Contains(plan.KeepMemberIDs, m.ID) {
			return nil
		}
	}
	advice := r.MoveClientsAdvice()
	if len(advice) > 0 {
		advice[0] += " The repair does not move clients: change their endpoints or their load balancer."
	}
	return advice
}

func hasStopMemberStep(plan *report.RepairPlan) bool {
	isStop := func(step report.RepairStep) bool { return step.Action == report.ActionStop }
	return isStop(plan.NextStep) || slices.ContainsFunc(plan.LaterSteps, isStop)
}

// bulleted returns items as a list under title, or nil if there are none.
func bulleted(title string, items []string) []string {
	if len(items) == 0 {
		return nil
	}
	lines := []string{title}
	for _, item := range items {
		lines = append(lines, "  - "+item)
	}
	return lines
}

// causeLines explains the likely cause. Unless a plan replaces members, it adds
// that differing from the majority does not prove a member wrong.
func causeLines(r *report.Report) []string {
	d := r.Diagnosis
	if d.Cause == "" {
		return nil
	}
	lines := []string{
		"Likely cause: " + d.Explanation + ".",
		fmt.Sprintf(`Run "parallax runbook %s" to read about this kind of failure.`, d.Cause),
	}
	isDivergent := func(m report.Member) bool { return m.Status == report.MemberDivergent }
	if slices.ContainsFunc(r.Members, isDivergent) && (d.Repair == nil || len(d.Repair.ReplaceMemberIDs) == 0) {
		lines = append(lines, "The majority agrees, but that does not prove that it has the correct data.")
	}
	return lines
}

// knownBugSummary names the known bugs and their fixed versions in one line, or
// returns nil if there are none. If more than three bugs do not match the
// symptoms, the line gives their number instead of naming them.
func knownBugSummary(r *report.Report) []string {
	const maxOthers = 3
	matching, others := etcdbugs.PartitionBySymptoms(r)
	var sentences []string
	if len(matching) > 0 {
		sentences = append(sentences, "Known etcd bugs that could explain this: "+etcdbugs.Summarize(matching)+".")
	}
	if len(others) > maxOthers {
		sentences = append(sentences, fmt.Sprintf("Use --verbose to list %d other known etcd bugs.", len(others)))
	} else if len(others) > 0 {
		sentences = append(sentences, "Other known etcd bugs: "+etcdbugs.Summarize(others)+".")
	}
	if sentences == nil {
		return nil
	}
	return []string{strings.Join(sentences, " ")}
}

// knownBugLines describes the known bugs that match the symptoms, followed by the
// remaining ones, which share one line unless verbose is set.
func knownBugLines(r *report.Report, verbose bool) []string {
	if r.KnownBugs == nil {
		return nil
	}
	matching, others := etcdbugs.PartitionBySymptoms(r)
	lines := etcdbugs.Describe(r, "Known etcd bugs that could explain this (repair the data before you upgrade):",
		matching)
	title := "Known bugs in etcd " + etcdbugs.FormatMemberVersions(r) + " that do not match any finding:"
	if verbose {
		lines = append(lines, etcdbugs.Describe(r, title, others)...)
	} else if len(others) > 0 {
		lines = append(lines, title+" "+etcdbugs.Summarize(others)+".")
	}
	return append(lines, r.KnownBugs.Caveats...)
}

// raftTable lists the raft and database state of each member that responded.
func raftTable(r *report.Report) []string {
	var rows [][]string
	for _, details := range r.Diagnosis.Members {
		m := r.Member(details.ID)
		leases := "-" // A learner does not serve lease requests.
		if details.NumLeases != nil {
			leases = strconv.Itoa(*details.NumLeases)
		}
		leader := cmp.Or(r.MemberNames([]string{details.LeaderID})[0], "none")
		rows = append(rows, []string{
			escape.Text(m.DisplayName()), m.ID, escape.Text(m.Version), escape.Text(leader),
			fmt.Sprint(details.RaftTerm), fmt.Sprint(details.RaftCommitIndex), fmt.Sprint(details.RaftAppliedIndex),
			cli.FormatSize(details.DBSizeBytes), cli.FormatSize(details.DBSizeInUseBytes), leases,
			escape.Text(m.Endpoint),
		})
	}
	if rows == nil {
		return nil
	}
	return append([]string{"Raft and database state of cluster " + r.Cluster.ID + ":"}, report.FormatTable([]string{
		"MEMBER", "ID", "VERSION", "LEADER", "TERM", "RAFT INDEX", "APPLIED", "DB SIZE", "IN USE", "LEASES", "ENDPOINT",
	}, rows)...)
}

// hashTable lists the members' HashKV responses, if they were requested.
func hashTable(r *report.Report) []string {
	var rows [][]string
	for _, details := range r.Diagnosis.Members {
		if h := details.HashKV; h != nil {
			name := escape.Text(r.Member(details.ID).DisplayName())
			rows = append(rows, []string{name, h.Hash, fmt.Sprint(h.Revision), fmt.Sprint(h.CompactRevision)})
		}
	}
	if rows == nil {
		return nil
	}
	return append(report.FormatTable([]string{"MEMBER", "HASH", "REVISION", "COMPACT REVISION"}, rows),
		"Compare hashes only if both revisions are equal. Even then, healthy members can return different hashes.")
}
