package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Cause classifies a failure. Each value is the name of the section of
// docs/runbook.md that explains how to repair it.
type Cause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply Cause = "apply"
	// CauseStorage means that a member's index or backend is corrupt.
	CauseStorage Cause = "storage"
	// CauseReplication means that a member is lagging or has no common leader
	// with the others.
	CauseReplication Cause = "replication"
	// CauseMembership means that member lists differ, or that an endpoint
	// belongs to another cluster.
	CauseMembership Cause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease Cause = "lease"
	// CauseMemberLost means that a member disconnected while it served a read.
	CauseMemberLost Cause = "member-lost"
	// CauseAlarm means that etcd has raised a CORRUPT alarm, but no divergence
	// was found.
	CauseAlarm Cause = "alarm"
	// CauseRestore means that the members started from different data.
	CauseRestore Cause = "restore"
)

// A Conclusion is the interpretation of a set of [Observations].
type Conclusion struct {
	Verdict verify.Verdict
	// Cause is empty if no specific problem was identified. Explanation describes
	// it in a lower-case clause.
	Cause       Cause
	Explanation string
	// DivergentMembers lists the members that disagree with a quorum in at least
	// one divergence. This does not prove that their data is the wrong version, or
	// that the others form a quorum; see [Observations.HasAgreeingQuorum].
	DivergentMembers []quorum.MemberID
	// Evidence describes the observations that point to the cause, other than the
	// divergences themselves.
	Evidence []string
	// InconclusiveReasons lists what prevents the verdict that the cluster is
	// consistent, other than divergences.
	InconclusiveReasons []report.Notice
	// Warnings lists further limitations of the diagnosis.
	Warnings []report.Notice
	// NextSteps lists the actions that are recommended to the operator.
	NextSteps []string
}

// Analyze determines the verdict and the likely cause from obs. It is a pure
// function.
func Analyze(obs Observations) Conclusion {
	var c Conclusion
	if len(obs.Divergences) > 0 {
		c = obs.analyzeDivergences()
	} else {
		c = obs.analyzeWithoutDivergence()
	}

	reasons, warnings := obs.coverageGaps()
	c.InconclusiveReasons = slices.Concat(c.InconclusiveReasons, obs.interruptedReadNotices(), reasons)
	c.Warnings = append(c.Warnings, warnings...)
	if c.Verdict == verify.Consistent && len(c.InconclusiveReasons) > 0 {
		c.Verdict = verify.Inconclusive
	}
	c.NextSteps = obs.nextSteps(c)
	return c
}

// storageOrTxnSummary is the explanation for keys that differ between members
// with equal revisions, if a member runs a version that has etcd #18667. That
// bug usually leaves the members at different revisions, but it cannot be ruled
// out here: a client that retries the rejected transaction on the same member
// makes the revisions equal again.
const storageOrTxnSummary = "keys differ although the revisions are equal, so either the members applied a " +
	"transaction differently (etcd #18667), or the index or database file of a member is corrupt"

func (o *Observations) analyzeDivergences() Conclusion {
	c := Conclusion{Verdict: verify.Divergent, DivergentMembers: o.divergentMembers()}
	if o.CorruptAlarmMembers != nil {
		c.Evidence = append(c.Evidence, o.describeCorruptAlarm(c.DivergentMembers))
	}

	// The rules are in order of urgency, so the first match is the main cause.
	for _, info := range monitor.Rules {
		cause, summary := Cause(info.RunbookSection), info.Summary
		confirmed := o.hasDivergence(info.Rule)
		if info.Rule == verify.RuleRevision {
			differsOnlyInRevisions := func(d Divergence) bool { return d.OnlyKeyRevisionsDiffer }
			confirmed = confirmed || slices.ContainsFunc(o.Divergences, differsOnlyInRevisions)
			if description := o.describeDifferentInitialData(); description != "" {
				cause, summary = CauseRestore, description
			}
		}
		if !confirmed {
			continue
		}
		if cause == CauseStorage && o.hasVersionWithTxnBug() {
			summary = storageOrTxnSummary
		}

		if c.Cause == "" {
			c.Cause, c.Explanation = cause, summary
		} else if cause != CauseStorage {
			// Divergent keys are not listed as a second cause, because skipped
			// or repeated entries already explain them.
			c.Evidence = append(c.Evidence, fmt.Sprintf(`In addition, %s. See "parallax runbook %s".`, summary, cause))
		}
	}

	c.Warnings = o.unreliableMajorityWarnings(c.DivergentMembers)
	return c
}

// unreliableMajorityWarnings lists the reasons to doubt which members have
// diverged.
func (o *Observations) unreliableMajorityWarnings(divergent []quorum.MemberID) []report.Notice {
	var warnings []report.Notice
	if len(divergent) == 0 || !o.HasAgreeingQuorum(divergent) {
		warnings = append(warnings, report.Noticef(report.CodeNoMajority,
			"No majority of the members is known to agree, so Parallax cannot determine which members have diverged."))
	}
	for _, d := range o.Divergences {
		if t, found := quorum.TransferWithin(o.attribute(d).Majority(), o.RaftSnapshotTransfers); found {
			return append(warnings, TransferNotice(o.memberNames(t.From), o.memberNames(t.To)))
		}
	}
	return warnings
}

// describeDifferentInitialData returns a summary if the members cannot have
// started from the same data, and "" otherwise. A raft log entry creates at
// most one revision, so skipped or repeated entries cannot explain a revision
// gap that is larger than the number of applied entries.
func (o *Observations) describeDifferentInitialData() string {
	for _, d := range o.Divergences {
		// Consider only members that are in a group. A learner that has just
		// joined has applied few entries, but was not compared.
		for _, group := range d.Groups {
			for _, id := range group.Members {
				m := o.member(id)
				gap := d.RevisionGapLowerBound
				if m != nil && m.AppliedIndex > 0 && gap > 0 && uint64(gap) > m.AppliedIndex {
					return fmt.Sprintf("the members were probably restored from different snapshots, because their "+
						"revisions differ by %d after only %d raft log entries", gap, m.AppliedIndex)
				}
			}
		}
	}
	return ""
}

// divergentMembers returns the sorted IDs of the members that disagree with a
// quorum in any divergence. They are not necessarily wrong: a check proves only
// that groups disagree, and in etcd #18667 it is the minority whose state
// matches the response that the client received.
func (o *Observations) divergentMembers() []quorum.MemberID {
	var ids []quorum.MemberID
	for _, d := range o.Divergences {
		ids = append(ids, o.Minority(d)...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// Minority returns the members that disagree with a quorum in d. The result is
// empty if no group has a quorum.
func (o *Observations) Minority(d Divergence) []quorum.MemberID {
	return o.attribute(d).Minority()
}

// attribute counts the votes in d.
func (o *Observations) attribute(d Divergence) verify.Attribution {
	var groups [][]quorum.MemberID
	for _, group := range d.Groups {
		groups = append(groups, group.Members)
	}
	return verify.Attribute(verify.Partition(groups...), o.Voters)
}

// corruptAlarmCaveat explains why etcd's CORRUPT alarm is not proof.
const corruptAlarmCaveat = "etcd compares each member with the leader, so a corrupt leader can blame healthy members."

// describeCorruptAlarm lists the members that etcd's CORRUPT alarm blames, and
// points out any of them that in fact agree with the quorum.
func (o *Observations) describeCorruptAlarm(divergent []quorum.MemberID) string {
	// etcd 3.5 raises the alarm with member ID 0, which is no member.
	if slices.Contains(o.CorruptAlarmMembers, 0) {
		return "etcd has raised the CORRUPT alarm without identifying a member."
	}

	var wronglyBlamed []quorum.MemberID
	for _, m := range o.majorityVoters(divergent) {
		if slices.Contains(o.CorruptAlarmMembers, m.ID) {
			wronglyBlamed = append(wronglyBlamed, m.ID)
		}
	}
	text := "etcd has raised the CORRUPT alarm for " + o.memberNames(o.CorruptAlarmMembers...)
	if wronglyBlamed == nil {
		return text + ", but that is not proof. " + corruptAlarmCaveat
	}
	return text + ", although the majority that agrees includes " + o.memberNames(wronglyBlamed...) + ". " +
		corruptAlarmCaveat
}

// interruptedReadNotices describes each read during which a connection broke.
func (o *Observations) interruptedReadNotices() []report.Notice {
	var notices []report.Notice
	for _, interruption := range o.KeyScan.InterruptedReadMessages {
		notices = append(notices, report.Noticef(report.CodeBrokenRead, "%s. %s",
			interruption, InterruptionWarning).WithMembers(FormatIDs(o.KeyScan.DisconnectedMembers)...))
	}
	return notices
}

// A healthProblem is a problem of the cluster that is not a divergence, such as
// a lagging member. It is present only if its evidence is non-nil.
type healthProblem struct {
	cause    Cause
	code     report.NoticeCode
	summary  string
	evidence []string
}

// analyzeWithoutDivergence returns the conclusion for a cluster in which no
// divergence was confirmed. The verdict is inconclusive if there is another
// problem.
func (o *Observations) analyzeWithoutDivergence() Conclusion {
	if len(o.KeyScan.InterruptedReadMessages) > 0 {
		return Conclusion{
			Verdict:     verify.Inconclusive,
			Cause:       CauseMemberLost,
			Explanation: "a member disconnected while Parallax was reading its keys",
		}
	}

	for _, detect := range []func() healthProblem{
		o.detectForeignEndpoint,
		o.detectLeaderDisagreement,
		o.detectLaggingMember,
		o.detectCorruptAlarm,
		o.detectMemberListMismatch,
	} {
		if p := detect(); p.evidence != nil {
			reason := report.Noticef(p.code,
				"Parallax cannot confirm that the data is consistent, because %s.", p.summary)
			return Conclusion{
				Verdict: verify.Inconclusive, Cause: p.cause, Explanation: p.summary, Evidence: p.evidence,
				InconclusiveReasons: []report.Notice{reason},
			}
		}
	}
	return Conclusion{Verdict: verify.Consistent}
}

// detectForeignEndpoint reports endpoints that belong to another cluster.
func (o *Observations) detectForeignEndpoint() healthProblem {
	p := healthProblem{
		cause:   CauseMembership,
		code:    report.CodeEndpointUnusable,
		summary: "an endpoint belongs to another cluster",
	}
	for _, endpoint := range o.UnusableEndpoints {
		if endpoint.ErrorKind == cluster.ProblemForeignCluster {
			p.evidence = append(p.evidence, endpoint.Reason)
		}
	}
	return p
}

// detectLeaderDisagreement reports a problem if a member has no leader, or if
// members follow different leaders.
func (o *Observations) detectLeaderDisagreement() healthProblem {
	p := healthProblem{cause: CauseReplication, code: report.CodeLeaderMismatch}
	leaders := map[quorum.MemberID]bool{}
	for _, m := range o.respondingMembers() {
		leaders[m.Leader] = true
		state := "reports " + o.memberNames(m.Leader) + " as the leader"
		if m.Leader == 0 {
			state = "has no leader"
		}
		p.evidence = append(p.evidence, fmt.Sprintf("%s %s in raft term %d.", o.memberNames(m.ID), state, m.RaftTerm))
	}

	switch {
	case leaders[0]:
		p.summary = "a member has no leader (it may be partitioned, or the cluster may have lost quorum)"
	case len(leaders) > 1:
		p.summary = "the members follow different leaders (an election may be in progress, or the network may be " +
			"partitioned)"
	default:
		return healthProblem{}
	}
	return p
}

// detectLaggingMember reports members that, by the end of the diagnosis, had
// not applied the entries that another member had already applied at its start.
func (o *Observations) detectLaggingMember() healthProblem {
	var targetIndex uint64
	for _, m := range o.respondingMembers() {
		targetIndex = max(targetIndex, m.AppliedIndexAtDiagnosisStart)
	}

	p := healthProblem{
		cause:   CauseReplication,
		code:    report.CodeReplicationLag,
		summary: "a member is lagging behind the others in applying the raft log",
	}
	for _, m := range o.respondingMembers() {
		if m.AppliedIndex >= targetIndex {
			continue
		}
		progress := "is catching up"
		if m.AppliedIndex == m.AppliedIndexAtDiagnosisStart {
			progress = "is making no progress"
		}
		p.evidence = append(p.evidence,
			fmt.Sprintf("%s is at applied index %d and %s. Another member had already reached index %d when the "+
				"diagnosis started.",
				o.memberNames(m.ID), m.AppliedIndex, progress, targetIndex))
	}
	return p
}

func (o *Observations) detectCorruptAlarm() healthProblem {
	if len(o.CorruptAlarmMembers) == 0 {
		return healthProblem{}
	}
	return healthProblem{
		cause:    CauseAlarm,
		code:     report.CodeAlarmUnexplained,
		summary:  "etcd has raised the CORRUPT alarm",
		evidence: []string{o.describeCorruptAlarm(nil)},
	}
}

// detectMemberListMismatch reports member lists that differ, where the
// membership check could not confirm that the difference is permanent.
func (o *Observations) detectMemberListMismatch() healthProblem {
	groups := o.groupByMemberList()
	if len(groups) <= 1 {
		return healthProblem{}
	}

	var evidence []string
	for _, group := range groups {
		evidence = append(evidence,
			fmt.Sprintf("The member list on %s is: %s.",
				o.memberNames(group.reportedBy...), formatMemberList(group.list)))
	}
	slices.Sort(evidence)
	return healthProblem{
		cause:    CauseMembership,
		code:     report.CodeMismatchUnconfirmed,
		summary:  "the members report different member lists (one of them may just be lagging)",
		evidence: evidence,
	}
}

// A memberListGroup is a member list and the members that reported it.
type memberListGroup struct {
	list       []monitor.MemberInfo // sorted by ID
	reportedBy []quorum.MemberID
}

// groupByMemberList returns a group for each distinct member list. The order of
// the entries and the members' names are ignored.
func (o *Observations) groupByMemberList() []memberListGroup {
	compareIDs := func(a, b monitor.MemberInfo) int { return cmp.Compare(a.ID, b.ID) }
	isSameEntry := func(a, b monitor.MemberInfo) bool {
		return a.ID == b.ID && a.IsLearner == b.IsLearner && slices.Equal(a.PeerURLs, b.PeerURLs)
	}

	var groups []memberListGroup
	for _, m := range o.respondingMembers() {
		if !reportedMemberList(m) {
			continue
		}
		list := slices.SortedFunc(slices.Values(m.MemberList), compareIDs)
		i := slices.IndexFunc(groups, func(g memberListGroup) bool {
			return slices.EqualFunc(g.list, list, isSameEntry)
		})
		if i < 0 {
			i = len(groups)
			groups = append(groups, memberListGroup{list: list})
		}
		groups[i].reportedBy = append(groups[i].reportedBy, m.ID)
	}
	return groups
}

func formatMemberList(members []monitor.MemberInfo) string {
	var entries []string
	for _, m := range members {
		entry := m.ID.String()
		if m.IsLearner {
			entry += " (learner)"
		}
		if len(m.PeerURLs) > 0 {
			entry += " at " + strings.Join(m.PeerURLs, " and ")
		}
		entries = append(entries, entry)
	}
	slices.Sort(entries)
	return strings.Join(entries, ", ")
}

// hasVersionWithTxnBug reports whether any member runs a version in which only
// the member that serves a transaction can reject it (etcd #18667).
func (o *Observations) hasVersionWithTxnBug() bool {
	const issue = 18667
	return slices.ContainsFunc(etcdbugs.All(), func(bug etcdbugs.Bug) bool {
		isAffected := func(m Member) bool { return bug.Affects(m.Version) }
		return bug.Issue == issue && slices.ContainsFunc(o.Members, isAffected)
	})
}
