package check

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// rejectedTxnIssue is the etcd bug in which a client's transaction damages the member
// that serves it.
const rejectedTxnIssue = 18667

// causes maps the kinds of difference to their likely cause. The first match wins,
// because skipped entries also explain divergent keys and leases.
var causes = []struct {
	types       []verify.Kind
	cause       report.FailureCause
	explanation string
}{
	{[]verify.Kind{verify.DamagedDatabase}, report.CauseStorage, "a member's database file is damaged"},
	{
		[]verify.Kind{verify.RevisionOffset, verify.KeyRevisionMismatch}, report.CauseApply,
		"a member skipped or repeated raft log entries",
	},
	{
		[]verify.Kind{verify.AuthMismatch}, report.CauseAuth,
		"the members have different auth data, so one can reject a write that the others apply",
	},
	{
		[]verify.Kind{verify.MissingKey, verify.ExtraKey, verify.ChangedKey}, report.CauseStorage,
		"a member's stored data is damaged, or it applied a write differently",
	},
	{
		[]verify.Kind{verify.MissingRecord, verify.MissingIndexEntry}, report.CauseIndex,
		"a member's in-memory index does not match its database",
	},
	{[]verify.Kind{verify.LeaseMismatch}, report.CauseLease, "a lease exists on only some members"},
	{
		[]verify.Kind{verify.MemberListMismatch}, report.CauseMembership,
		"a member missed a change of the membership",
	},
	{
		[]verify.Kind{verify.ChangedHistory}, report.CauseStorage,
		"a record was damaged on a member, and has since been superseded",
	},
}

// likelyCause returns the cause of what the report shows, or "".
func (r *run) likelyCause() (cause report.FailureCause, explanation string) {
	if r.report.HasNotice(report.CodeBrokenRead) {
		return report.CauseMemberLost, "a member failed, possibly because it read a damaged key"
	}
	for _, c := range causes {
		wasFound := func(t verify.Kind) bool { return r.report.DifferenceCounts[t] > 0 }
		if slices.ContainsFunc(c.types, wasFound) {
			return c.cause, c.explanation
		}
	}
	switch {
	case r.hasWrongMemberList():
		return report.CauseMembership, "etcd did not record a change of the membership correctly"
	case r.isSplit():
		return report.CauseSplit, "members were restored separately, or one started without its data"
	case r.report.HasNotice(report.CodeMemberPossiblyStale, report.CodeMemberUnconfirmed):
		return report.CauseMembership, "a member is down, or a removed one has reappeared"
	case r.report.HasNotice(report.CodeMemberLagging):
		return report.CauseReplication, "a member does not receive or apply the raft log"
	}
	return "", ""
}

// isSplit reports whether another cluster responds at an endpoint or a member's address.
func (r *run) isSplit() bool {
	if len(r.foreignEndpoints()) > 0 {
		return true
	}
	return slices.ContainsFunc(r.client.View().MemberIDs, func(id quorum.MemberID) bool {
		return r.client.MemberProblem(id).Kind == cluster.ProblemForeignCluster
	})
}

// explainCause names the cause and the bugs that fit it, and makes sure that a
// report that is not consistent has a next command.
func (r *run) explainCause() {
	cause, explanation := r.likelyCause()
	r.report.Cause = cause
	etcdbugs.AddToReport(r.report)
	if cause != "" {
		r.detailf(`Likely cause: %s. See "parallax runbook %s".`, explanation, cause)
	}
	bugs := etcdbugs.MatchingSymptoms(r.report)
	if len(bugs) > 0 {
		r.detailf("Known etcd bugs that fit: %s.", etcdbugs.Summarize(bugs))
	}
	isRejectedTxn := func(b report.KnownBug) bool { return b.Issue == rejectedTxnIssue }
	if cause == report.CauseApply && slices.ContainsFunc(bugs, isRejectedTxn) {
		r.advice = slices.Insert(r.advice, 0, `First stop any client whose write transactions fail with `+
			`"future revision" or "has been compacted". It damages each member that it is moved to.`)
	}

	counts := r.report.DifferenceCounts
	if cause == report.CauseMemberLost {
		r.advice = append(r.advice, BrokenReadWarning)
	}
	if counts[verify.MissingRecord] > 0 {
		r.advice = append(r.advice, "Do not read a key that is only in the index, because the member would exit. A "+
			"restart silently loses the key, and backups do not have it. Writing the key first, with a plain put, "+
			"heals it.",
			"Before that put, stop every client that watches the key with prev_kv, such as kube-apiserver. Each "+
				"member that serves such a watch would exit.")
	}
	if counts[verify.ChangedHistory] > 0 && r.pass.findings.IsEmpty() {
		r.advice = append(r.advice, fmt.Sprintf("The current keys agree, and a compaction at revision %d removes the "+
			"old ones. Until then, a restart can fail etcd's initial corruption check.", r.pass.revision))
	}

	switch {
	case r.report.NextCommand != "" || r.report.Status == report.StatusConsistent:
	case cause != "":
		r.report.NextCommand = "parallax runbook " + string(cause)
	case r.report.HasNotice(report.CodeAlarmActive):
		r.report.NextCommand = "parallax runbook alarm"
		r.advice = append(r.advice, "For the next steps, run: "+r.report.NextCommand)
	default:
		r.report.NextCommand = "parallax runbook unverified"
		if r.namesWithStatus(report.MemberUnreachable) != nil {
			r.advice = append(r.advice, "If a member is down or does not start, run: "+r.report.NextCommand)
		}
	}
}

// suggestRepair adds the command that removes each divergent member or, if the
// others are not a majority that agrees, a command that prints the runbook.
func (r *run) suggestRepair() {
	if len(r.report.Members) == 1 && r.report.DifferenceCounts[verify.DamagedDatabase] > 0 {
		r.suggestRestore("Do not restart the member. There is no other to repair it from, so restore a backup.")
		return
	}
	var withoutVote quorum.MemberID
	if r.pass.findings.IsEmpty() {
		faults := r.pass.membership.Faults
		withoutVote = faults[slices.IndexFunc(faults, func(f database.ListFault) bool {
			return f.Kind == database.WithoutVote
		})].ID
	} else {
		r.advice = append(r.advice, r.report.MoveLeaderAdvice()...)
		r.advice = append(r.advice, r.report.MoveClientsAdvice()...)
	}
	isListUnread := r.ReadKeys && r.report.DifferenceCounts[verify.MemberListMismatch] > 0
	if len(r.pass.membership.Obstacles(withoutVote).Faults) > 0 || isListUnread {
		r.report.NextCommand = "parallax runbook membership"
		r.advice = append(r.advice, "Before any repair, see: "+r.report.NextCommand)
		return
	}
	if r.report.HasNotice(report.CodeBrokenRead) {
		return // the repair would repeat that read
	}
	var divergent, urls []string
	var numVoters, numKept int
	topic := "no-majority"
	for _, m := range r.report.Members {
		if m.IsFaulty() {
			divergent = append(divergent, m.DisplayName())
		}
		if m.Endpoint != "" {
			urls = append(urls, m.Endpoint)
		}
		if m.Role == report.RoleLearner {
			continue
		}
		numVoters++
		switch m.Status {
		case report.MemberUnreachable:
			topic = "member-down"
		case report.MemberOK, report.MemberUnverified:
			numKept++
		}
	}
	if r.report.HasNotice(report.CodeNoMajority) || len(divergent) == 0 || !quorum.IsMajority(numKept, numVoters) {
		r.report.NextCommand = "parallax runbook " + topic
		r.advice = append(r.advice,
			"Do not start or restart any member. For the next steps, run: "+r.report.NextCommand)
		return
	}

	command := r.PortableCommandLine(urls, "repair remove",
		"cluster", "limit", "output", "prefix", "rate", "restore-commands", "save", "verbose", "wait")
	command += " --member="
	r.report.NextCommand = command + escape.ShellWord(divergent[0])
	for _, name := range divergent {
		r.advice = append(r.advice,
			"Do not restart "+name+". To replace it, run on its host: "+command+escape.ShellWord(name))
	}
	if !r.IsDetected() {
		r.advice = append(r.advice, "Unless kubeadm or systemd runs etcd there, add --manual --data-dir=DIR.")
	}
}
