package operator

// This file has what the operator does about a majority that may have copied its data.

import (
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
)

// soundMember returns a host to which the report lets the operator move clients.
func (v *visit) soundMember() *host {
	i := slices.IndexFunc(v.report.Members, func(m report.Member) bool {
		return !m.NeedsRepair && m.Status != report.MemberUnreachable
	})
	return v.hostAt(v.report.Members[i].PeerURLs)
}

// save runs a check with --save. After a failure, the operator continues only if it prints the repair.
func (v *visit) save(line string) {
	c := v.Command(v.here.Member, line).Run()
	v.isSaved = c.ExitCode != cli.ExitSaveFailed || strings.Contains(c.Output, "parallax repair remove")
}

// keepMinority follows the section sides, for an operator who has decided against the majority.
func (v *visit) keepMinority() {
	v.StopClients()
	line := v.StepWith(v.report, report.ActionSave).Command
	v.Command(v.here.Member, line).Expect(1)

	check, dir, _ := strings.Cut(line, " --save=")
	minority := v.report.Member(v.StepWith(v.report, report.ActionMoveClients).MemberID)
	v.next = strings.Replace(check, "parallax check", "parallax check-snapshot", 1) +
		" --restore-commands " + dir + "/" + report.SnapshotFileName(minority.Name, minority.ID)
}
