package diagnose

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// printReport writes the report, followed by the repair plan if saved is not
// nil. It returns the error that determines the exit code.
func (o *Options) printReport(stdout io.Writer, report diagnosis.Report, saved *savedPlan) error {
	var plan *repair.Plan
	planText := ""
	if saved != nil {
		plan = saved.Plan
		planText = saved.format(o.rerunCommand())
	}

	var err error
	if o.OutputFormat == "json" {
		err = cli.NewJSONEncoder(stdout, "  ").Encode(struct {
			diagnosis.Report
			Repair *repair.Plan `json:"repair,omitempty"`
		}{report, plan})
	} else {
		_, err = io.WriteString(stdout, formatReport(report, plan)+planText)
	}
	if err != nil {
		return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("the report could not be written: %w", err)}
	}

	if plan == nil {
		return cli.ExitErrorFor(report.Conclusion.Verdict)
	}
	if plan.NextStep.Action != repair.ActionDone {
		// An unfinished repair counts as divergent even if the running members
		// agree.
		return cli.ExitErrorFor(verify.Divergent)
	}
	return nil
}

// formatReport formats the report for a terminal. If there is a plan and the
// report found no divergence, the plan's title replaces the headline, because a
// member may still be missing from the cluster.
func formatReport(report diagnosis.Report, plan *repair.Plan) string {
	var b strings.Builder
	conclusion, obs := report.Conclusion, report.Observations
	writeHeadline(&b, report, plan != nil && len(plan.Replace) > 0)
	writeSection(&b, "WHY", conclusion.Evidence)
	writeSection(&b, "NEXT", conclusion.NextSteps)

	duration := time.Duration(report.DurationSeconds * float64(time.Second)).Round(time.Second)
	escape.Fprintf(&b, "\nMEMBERS of cluster %s, %s, watched for %s\n",
		obs.ClusterID, report.StartedAt.Format(time.RFC3339), duration)
	writeMemberTable(&b, obs.Members)
	writeKnownIssues(&b, report)
	writeHashes(&b, obs)
	writeSection(&b, "NOT KNOWN", conclusion.NotChecked)

	if plan == nil || conclusion.Verdict == verify.Divergent {
		return b.String()
	}
	_, body, _ := strings.Cut(b.String(), "\n")
	return plan.Title() + "\n" + body
}

// writeHeadline writes the verdict and, for a divergent cluster, the members
// that have diverged. Unless a plan replaces members, it adds that diverging
// from the majority does not prove a member wrong.
func writeHeadline(b *strings.Builder, report diagnosis.Report, planReplacesMembers bool) {
	conclusion := report.Conclusion
	labels := map[verify.Verdict]string{
		verify.Divergent:    "DIVERGENT",
		verify.Inconclusive: "INCONCLUSIVE",
		verify.Consistent:   "NOTHING FOUND",
	}
	escape.Fprintf(b, "%s: %s\n", labels[conclusion.Verdict], conclusion.Summary)
	if conclusion.Verdict != verify.Divergent {
		return
	}

	attribution := "No quorum is known to agree"
	divergent := conclusion.DivergentMembers
	if len(divergent) > 0 && report.Observations.HasAgreeingQuorum(divergent) {
		verb := " differs"
		if len(divergent) > 1 {
			verb = " differ"
		}
		attribution = formatMembers(report.Observations.Members, divergent...) + verb + " from a quorum that agrees"
		if !planReplacesMembers {
			attribution += "; that is not to say who is wrong"
		}
	}
	escape.Fprintf(b, "%s. About this kind of damage: parallax runbook %s\n", attribution, conclusion.Cause)
}

// writeSection writes lines as a bulleted list under title, or nothing if there
// are none. A line that starts with a space continues the previous item.
func writeSection(b *strings.Builder, title string, lines []string) {
	if len(lines) == 0 {
		return
	}
	escape.Fprintf(b, "\n%s\n", title)
	for _, line := range lines {
		bullet := "- "
		if strings.HasPrefix(line, " ") {
			bullet = ""
		}
		escape.Fprintf(b, "  %s%s\n", bullet, cli.EscapeText(line))
	}
}

// formatMembers returns a comma-separated list of ids, each as "name (ID)" if
// members has a name for it.
func formatMembers(members []diagnosis.Member, ids ...quorum.MemberID) string {
	var labels []string
	for _, id := range ids {
		label := id.String()
		for _, m := range members {
			if m.ID == id && m.Name != "" {
				label = cli.EscapeText(m.Name) + " (" + id.String() + ")"
			}
		}
		labels = append(labels, label)
	}
	return strings.Join(labels, ", ")
}

// writeMemberTable writes the status of each member, followed by the members'
// alarms and the reasons why any were skipped.
func writeMemberTable(b *strings.Builder, members []diagnosis.Member) {
	// Write errors are ignored, because a strings.Builder never returns one.
	table := tabwriter.NewWriter(b, 0, 0, 2, ' ', 0)
	printf := func(format string, cells ...any) { _, _ = fmt.Fprintf(table, format, cells...) }

	printf("  NAME\tID\tVERSION\tROLE\tTERM\tRAFT INDEX\tAPPLIED\tREVISION\tDB\tIN USE\tLEASES\tURL\n")
	for _, m := range members {
		name, url := cli.EscapeText(m.Name), cli.EscapeText(m.URL)
		if m.SkipReason != "" {
			printf("  %s\t%s\t%s%s\n", name, m.ID, strings.Repeat("-\t", 9), url)
			continue
		}
		leases := "-" // A learner does not serve lease requests.
		if m.NumLeases != nil {
			leases = strconv.Itoa(*m.NumLeases)
		}
		printf("  %s\t%s\t%s\t%s\t%d\t%d\t%d\t%d\t", name, m.ID, cli.EscapeText(m.Version), formatRaftRole(m, members),
			m.RaftTerm, m.CommitIndex, m.AppliedIndex, m.Revision)
		printf("%s\t%s\t%s\t%s\n", cli.FormatSize(m.DBSize), cli.FormatSize(m.DBSizeInUse), leases, url)
	}
	_ = table.Flush()

	for _, m := range members {
		label := formatMembers(members, m.ID)
		if m.SkipReason != "" {
			escape.Fprintf(b, "  %s was not asked: %s\n", label, cli.EscapeText(m.SkipReason))
		}
		for _, alarm := range m.Alarms {
			escape.Fprintf(b, "  %s says: %s\n", label, cli.EscapeText(strings.TrimSpace(alarm)))
		}
	}
}

// formatRaftRole describes whether m is a learner or the leader, or else which
// of members it follows.
func formatRaftRole(m diagnosis.Member, members []diagnosis.Member) string {
	switch {
	case m.Learner:
		return "learner"
	case m.Leader == m.ID:
		return "leader"
	case m.Leader == 0:
		return "no leader"
	}
	for _, other := range members {
		if other.ID == m.Leader && other.Name != "" {
			return "follows " + cli.EscapeText(other.Name)
		}
	}
	return "follows " + m.Leader.String()
}

// writeKnownIssues lists the known bugs of the members' etcd versions, and
// marks the bugs that match the symptoms.
func writeKnownIssues(b *strings.Builder, report diagnosis.Report) {
	if len(report.KnownIssues) == 0 {
		return
	}
	b.WriteString("\nKNOWN BUGS of these versions (github.com/etcd-io/etcd/issues/…)")
	if report.Conclusion.Verdict == verify.Divergent {
		b.WriteString(". * may be the cause. Repair first, then upgrade")
	}
	b.WriteString("\n")

	members := report.Observations.Members
	for _, issue := range report.KnownIssues {
		marker := " "
		if issue.MatchesSymptoms {
			marker = "*"
		}
		affected := "all members"
		if len(issue.AffectedMembers) < len(members) {
			affected = formatMembers(members, issue.AffectedMembers...)
		}
		escape.Fprintf(b, "  %s %d  %s; %s; upgrade to %s\n",
			marker, issue.Number, issue.Description, affected, issue.UpgradeTo)
	}
}

// writeHashes lists the members' HashKV responses, if they were requested.
func writeHashes(b *strings.Builder, obs diagnosis.Observations) {
	if len(obs.Hashes) == 0 {
		return
	}
	b.WriteString("\nHASHES (no evidence by themselves: healthy members can give different ones; compare only those " +
		"with the same two revisions)\n")
	for _, h := range obs.Hashes {
		text := fmt.Sprintf("%08x at revision %d, compacted at %d", h.Hash, h.Revision, h.CompactRevision)
		if h.FailureReason != "" {
			text = "not given: " + cli.EscapeText(h.FailureReason)
		}
		escape.Fprintf(b, "  %s  %s\n", formatMembers(obs.Members, h.Member), text)
	}
}

// format returns the repair section, which ends the text report. rerunCommand
// is the command line that produces the next plan.
func (p *savedPlan) format(rerunCommand string) string {
	var b strings.Builder
	escape.Fprintf(&b, "\nTHE REPAIR, remembered in %s since %s",
		cli.EscapeText(p.file.path), p.file.StartedAt.Format(time.RFC3339))
	b.WriteString("\nOne person leads, in one folder: others would not know what was decided here.")
	if len(p.Replace) > 0 {
		escape.Fprintf(&b, "\nKeep %s; replace %s", p.formatKnownMembers(p.Keep), p.formatKnownMembers(p.Replace))
	}
	b.WriteString("\n" + p.Text(rerunCommand))
	next := p.NextStep
	if next.Action == repair.ActionDone {
		return b.String()
	}

	// Repeat the host at the end, because a long script scrolls the first
	// mention off the screen.
	b.WriteString("\n")
	if host := next.RunOnHost; host != "" {
		if next.Action == repair.ActionStartLearner && next.Note != "" {
			b.WriteString("Did you do this already? Then only wait: it is copying. If not: ")
		}
		if len(p.LaterSteps) > 0 && p.LaterSteps[0].Command != "" {
			escape.Fprintf(&b, "Paste the first script on %s. Once it says DONE, paste the second on %s. "+
				"Then run this again: %s --stopped=%s\n",
				cli.EscapeText(host), cli.EscapeText(p.LaterSteps[0].RunOnHost), rerunCommand, next.Member)
			return b.String()
		}
		b.WriteString("Paste that on " + cli.EscapeText(host) + ". ")
	}
	if len(next.Choices) == 0 || next.Action == repair.ActionStart {
		b.WriteString("Then run this again: " + rerunCommand)
	}
	b.WriteString("\n")
	return b.String()
}

// formatKnownMembers returns a comma-separated list of ids, each as "name (ID)"
// if the repair file has a name for it.
func (p *savedPlan) formatKnownMembers(ids []quorum.MemberID) string {
	var labels []string
	for _, id := range ids {
		label := id.String()
		for _, m := range p.file.Progress.KnownMembers {
			if m.ID == id && m.Name != "" {
				label = cli.EscapeText(m.Name) + " (" + label + ")"
			}
		}
		labels = append(labels, label)
	}
	return strings.Join(labels, ", ")
}
