package check

import (
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
)

// causes maps the types of difference to their likely cause. The first match
// wins, because skipped entries also explain divergent keys and leases.
var causes = []struct {
	types       []report.DifferenceType
	cause       report.FailureCause
	explanation string
}{
	{
		[]report.DifferenceType{report.RevisionOffset, report.KeyRevisionMismatch}, report.CauseApply,
		"a member skipped or repeated raft log entries",
	},
	{
		[]report.DifferenceType{report.MissingKey, report.ExtraKey, report.KeyContentMismatch}, report.CauseStorage,
		"a member's index or database file is damaged, or it applied a write differently",
	},
	{[]report.DifferenceType{report.LeaseMismatch}, report.CauseLease, "a lease exists on only some members"},
	{
		[]report.DifferenceType{report.MemberListMismatch}, report.CauseMembership,
		"a member missed a change of the membership",
	},
}

// likelyCause returns the cause of the differences between live members, or "".
func (r *reportBuilder) likelyCause() (cause report.FailureCause, explanation string) {
	if len(r.files) > 0 {
		return "", ""
	}
	if r.memberLostDuringRead {
		return report.CauseMemberLost, "a member failed, possibly because it read a damaged key"
	}
	for _, c := range causes {
		fits := func(d report.Difference) bool { return slices.Contains(c.types, d.Type) }
		if slices.ContainsFunc(r.Differences, fits) {
			return c.cause, c.explanation
		}
	}
	return "", ""
}

// describeCause returns the lines that name the cause and the bugs that fit it.
func (r *reportBuilder) describeCause() []string {
	cause, explanation := r.likelyCause()
	if cause == "" {
		return nil
	}
	lines := []string{fmt.Sprintf(`Likely cause: %s. See "parallax runbook %s".`, explanation, cause)}
	if bugs := etcdbugs.MatchingSymptoms(r.Report); len(bugs) > 0 {
		lines = append(lines, "Known etcd bugs that fit: "+etcdbugs.Summarize(bugs)+".")
	}
	return lines
}

// suggestRepair adds the command that removes each divergent member or, if the
// others are not a majority that agrees, a command that prints the runbook.
func (o *Options) suggestRepair(res *reportBuilder) {
	var divergent, urls []string
	var numVoters, numKept, numDown int
	for _, m := range res.Members {
		_, isDivergent := res.diffs.divergentSources[memberOrFile{memberID: m.ID}]
		if isDivergent {
			divergent = append(divergent, m.DisplayName())
		}
		if m.Endpoint != "" {
			urls = append(urls, m.Endpoint)
		}
		if m.Role == report.RoleLearner {
			continue
		}
		numVoters++
		if m.Status == report.MemberUnreachable {
			numDown++
		} else if !isDivergent {
			numKept++
		}
	}
	if len(divergent) == 0 || len(res.diffs.sourcesInNoMajorityDiffs) > 0 || !quorum.IsMajority(numKept, numVoters) {
		res.NextCommand = "parallax runbook no-majority"
		if numDown > 0 {
			res.NextCommand = "parallax runbook member-down"
		}
		res.advice = append(res.advice, "Do not start or restart any member. For the next steps, run: "+res.NextCommand)
		return
	}

	command := o.PortableCommandLine(urls, "repair remove",
		"changes", "from-key", "keys", "limit", "output", "prefix", "rate", "restore-commands", "verbose", "wait")
	if res.membersToKeep != nil {
		command += " --keep=" + cli.ShellQuote(strings.Join(res.membersToKeep, ","))
	}
	command += " --member="
	res.NextCommand = command + cli.ShellQuote(divergent[0])
	for _, name := range divergent {
		res.advice = append(res.advice,
			"Do not restart "+name+". To replace it, run on its host: "+command+cli.ShellQuote(name))
	}
}
