package check

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A stoppedMemberComparison is the result of comparing a stopped member's
// database with the running members. The zero value means that they could not
// be compared.
type stoppedMemberComparison struct {
	// matchingMembers and conflictingMembers hold the names of the running members
	// that agree and disagree with the database, respectively.
	matchingMembers, conflictingMembers []string
	runningMembersDiverged              bool
	databaseRevision                    int64
}

// summarizeFileAsStoppedMember treats the compared file as the database of a
// stopped member, and returns which running members agree and disagree with it.
func (b *backupComparison) summarizeFileAsStoppedMember(
	view *cluster.View, runningDiverged bool,
) stoppedMemberComparison {
	if b.fileErr != nil {
		return stoppedMemberComparison{}
	}
	members := b.classifyMembers(view)
	return stoppedMemberComparison{
		matchingMembers:        etcdclient.MemberNames(view, members.matching),
		conflictingMembers:     etcdclient.MemberNames(view, members.conflicting),
		runningMembersDiverged: runningDiverged,
		databaseRevision:       b.file.Revision,
	}
}

// conclusion returns a sentence that says which running members the database
// agrees with, and advice on which of the repair plan's follow-up commands the
// operator should therefore choose.
func (t stoppedMemberComparison) conclusion() (finding, repairAdvice string) {
	const noSide = `choose among the commands for a database that "is lost or agrees with no side".`
	matching, conflicting := report.JoinWords(t.matchingMembers), report.JoinWords(t.conflictingMembers)
	switch {
	case matching == "" && conflicting == "":
		return "This member's database could not be compared, so it supports no side.",
			"unless you can fix the problem above, " + noSide
	case matching == "":
		return "This member's database differs from " + conflicting + ", so it supports no side.", noSide
	case conflicting != "":
		return fmt.Sprintf("This member has disputed data (its database ends at revision %d), and on that data it "+
				"agrees with %s, not with %s.", t.databaseRevision, matching, conflicting),
			fmt.Sprintf(`run the command for a database that "agrees with %s".`, matching)
	case t.runningMembersDiverged:
		return "This member's database has none of the disputed data, so it supports no side.", noSide
	}
	return "No difference was found between this member's database and " + matching + ".",
		"run that command again to see the current step."
}

// formatStoppedMemberReport returns the text of the report, followed by the
// conclusion. It omits the general advice, which the repair plan supersedes.
func (r *reportBuilder) formatStoppedMemberReport(verbose bool) string {
	r.advice, r.NextCommand = nil, ""
	r.Warnings = slices.DeleteFunc(r.Warnings, func(n report.Notice) bool { return n.Code == report.CodeNoMajority })
	text := r.formatText(verbose) + "\n"
	finding, repairAdvice := r.stoppedMemberComparison.conclusion()
	if len(r.stoppedMemberComparison.matchingMembers) > 0 && len(r.Snapshots) > 0 &&
		r.Snapshots[0].Status == report.SnapshotUnverified {
		text += "The database was compared. It is listed as \"unverified\" only because it has no checksum.\n\n"
	}
	return text + "CONCLUSION: " + escape.Text(finding) + "\n" +
		"  Do not start this member yet. Return to the output of \"parallax repair next\", and\n" +
		"  " + escape.Text(repairAdvice) + "\n"
}
