// Package advice decides what an operator should do about a report.
//
// [NextSteps] is the only source of the steps that check, check-snapshot, status and the
// status page show. A notice says what was observed, and a step says what to do. The
// package does no I/O. See "Next steps" in docs/design/repair.md.
package advice

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
)

// An Installation describes how the operator reaches and controls the cluster. Its
// commands are quoted for the shell, and have all connection flags. A status needs only
// RootCheck, and a report without a cluster needs nothing.
type Installation struct {
	config.LocalInstallation
	// CanControlEtcd is true if a repair can stop and start etcd without --manual.
	CanControlEtcd bool
	// MayLackRoot is true if an etcd user is set that is not known to have the root role.
	MayLackRoot bool

	// Check and CheckSnapshot run those subcommands as the current etcd user, and
	// RootCheck runs the former as root.
	Check, CheckSnapshot, RootCheck string
	// Remove runs "parallax repair remove" on any member's host. It names no member.
	Remove string
	// Etcdctl returns an etcdctl command for one endpoint, and quotes its arguments.
	Etcdctl func(url string, args ...string) string
}

// NextSteps returns what to do about a finished report, in order. There is at least one
// step unless the report is a pass, and none if nothing needs attention.
func NextSteps(r *report.Report, installation Installation) []report.Step {
	a := advisor{r, installation}
	if r.SnapshotCheck != nil && r.SnapshotCheck.Restore != nil {
		return a.restoreSteps(r.SnapshotCheck.Restore) // a restore cures everything else
	}
	// What helps a healthy cluster, such as starting a member, can harm a divergent one.
	if steps := a.memberSteps(); steps != nil {
		return steps
	}
	return slices.Concat(a.fileSteps(), a.noticeSteps(), a.historySteps(), a.clientSteps())
}

type advisor struct {
	*report.Report
	Installation
}

// do returns a step without a command.
func do(format string, args ...any) report.Step {
	return report.Step{Text: fmt.Sprintf(format, args...)}
}

// run returns a step with a command.
func run(command, format string, args ...any) report.Step {
	return report.Step{Text: fmt.Sprintf(format, args...), Command: command}
}

// read returns a step that prints a section of the runbook.
func read(topic, format string, args ...any) report.Step {
	return run("parallax runbook "+topic, format, args...)
}

// A memberList is a selection of a report's members.
type memberList []report.Member

func (a advisor) members(matches func(report.Member) bool) memberList {
	return memberList(a.Members).filter(matches)
}

func (l memberList) filter(matches func(report.Member) bool) memberList {
	return slices.DeleteFunc(slices.Clone(l), func(m report.Member) bool { return !matches(m) })
}

func (l memberList) String() string {
	var names []string
	for _, m := range l {
		names = append(names, m.DisplayName())
	}
	return report.JoinWords(names)
}

func isVoter(m report.Member) bool  { return m.Role != report.RoleLearner }
func isLeader(m report.Member) bool { return m.Role == report.RoleLeader }
func isDown(m report.Member) bool   { return m.Status == report.MemberUnreachable }

func isConflicting(m report.Member) bool { return m.Status == report.MemberConflicting }
func isUnverified(m report.Member) bool  { return m.Status == report.MemberUnverified }

// named returns a function that reports whether a reason with the given code names a member.
func (a advisor) named(code report.NoticeCode) func(report.Member) bool {
	return func(m report.Member) bool {
		return slices.ContainsFunc(a.InconclusiveReasons, func(n report.Notice) bool {
			return n.Code == code && slices.Contains(n.MemberIDs, m.ID)
		})
	}
}

// fileSteps handles files that differ from each other or from the cluster.
func (a advisor) fileSteps() []report.Step {
	isDivergent := func(s report.Snapshot) bool { return s.Status == report.SnapshotDivergent }
	if !slices.ContainsFunc(a.Snapshots, isDivergent) {
		return nil
	}
	steps := []report.Step{read("sides", "Keep every file until you have decided which data is right.")}
	if len(a.Members) > 0 {
		steps = append(steps, a.offerRestore())
	}
	return steps
}

// clientSteps handles what the clients of a proxy have experienced.
func (a advisor) clientSteps() []report.Step {
	switch {
	case a.Monitoring == nil || a.Monitoring.Clients == nil:
	case a.Monitoring.Clients.HasRecentRefusal:
		return []report.Step{read("refused", "If the refused clients are yours, correct the cause.")}
	case !a.Monitoring.Clients.HasServed && a.Status == report.StatusConsistent:
		return []report.Step{do("No client has been served yet. If you expect one, check its endpoint and its log.")}
	}
	return nil
}
