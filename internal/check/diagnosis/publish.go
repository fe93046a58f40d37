package diagnosis

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Report converts the result to its published form.
func (res *Result) Report() *report.Report {
	obs, c := &res.Observations, &res.Conclusion
	r := report.New(res.StartedAt)
	r.Cluster.ID = obs.ClusterID.String()
	r.Scan = &report.ScanSummary{KeysCompared: obs.KeyScan.NumKeysCompared, BytesRead: obs.KeyScan.BytesRead,
		DurationSeconds: res.Duration.Seconds()}
	r.Diagnosis = &report.Diagnosis{
		Cause:       report.FailureCause(c.Cause),
		Explanation: c.Explanation,
		Evidence:    c.Evidence,
		NextSteps:   c.NextSteps,
	}
	if c.Verdict == verify.Divergent {
		r.Status = report.StatusDivergent
	}

	for _, m := range obs.Members {
		r.Members = append(r.Members, report.Member{
			ID: m.ID.String(), Name: m.Name, Endpoint: m.URL, Version: m.Version, Revision: m.Revision,
			Role: obs.memberRole(m), Status: obs.memberStatus(m, c),
		})
		if m.SkipReason == "" {
			r.Diagnosis.Members = append(r.Diagnosis.Members, obs.memberDetails(m))
		}
	}
	for _, d := range obs.Divergences {
		obs.addDivergenceToReport(r, d)
	}

	for _, alarm := range slices.Sorted(maps.Keys(obs.Alarms)) {
		// etcd 3.5 raises the CORRUPT alarm for member ID 0, which is no member.
		ids := slices.DeleteFunc(slices.Clone(obs.Alarms[alarm]), func(id quorum.MemberID) bool { return id == 0 })
		r.Warn(r.AlarmNotice(alarm, FormatIDs(ids)...))
	}
	r.Warnings = slices.Concat(r.Warnings, obs.quorumWarnings(), c.Warnings)
	for _, reason := range c.InconclusiveReasons {
		r.MarkInconclusive(reason)
	}
	r.Summary = obs.summarize(c, r.DifferenceCounts)
	if c.Verdict == verify.Inconclusive && obs.isInconclusiveOnlyByTimeout(c) {
		r.NextCommand = obs.NextStepCommands.Check
	}
	etcdbugs.AddToReport(r)
	return r
}

// FormatIDs returns the IDs in hexadecimal, as a report lists them.
func FormatIDs(ids []quorum.MemberID) []string {
	var formatted []string
	for _, id := range ids {
		formatted = append(formatted, id.String())
	}
	return formatted
}

func (o *Observations) memberRole(m Member) report.RaftRole {
	switch {
	case m.Learner:
		return report.RoleLearner
	case m.SkipReason != "":
		return ""
	case m.ID == o.Leader():
		return report.RoleLeader
	}
	return report.RoleFollower
}

func (o *Observations) memberStatus(m Member, c *Conclusion) report.MemberStatus {
	isInGroup := func(g AgreeingGroup) bool { return slices.Contains(g.Members, m.ID) }
	isInvolved := func(d Divergence) bool { return slices.ContainsFunc(d.Groups, isInGroup) }
	switch {
	case !o.HasAgreeingQuorum(c.DivergentMembers) && slices.ContainsFunc(o.Divergences, isInvolved):
		return report.MemberConflicting
	case slices.Contains(c.DivergentMembers, m.ID):
		return report.MemberDivergent
	case m.SkipReason != "":
		return report.MemberUnreachable
	case !o.hasMembersToCompare(), o.Interrupted, o.KeyScan.NumKeysCompared == 0 && !o.KeyScan.Complete,
		slices.Contains(o.KeyScan.SkippedMembers, m.ID), slices.Contains(o.KeyScan.DisconnectedMembers, m.ID),
		!m.Learner && slices.Contains(o.MembersWithUnverifiedRevision, m.ID):
		return report.MemberUnverified
	}
	return report.MemberOK
}

func (o *Observations) memberDetails(m Member) report.MemberDetails {
	details := report.MemberDetails{
		ID:               m.ID.String(),
		RaftTerm:         int64(m.RaftTerm),
		RaftCommitIndex:  int64(m.CommitIndex),
		RaftAppliedIndex: int64(m.AppliedIndex),
		DBSizeBytes:      m.DBSize,
		DBSizeInUseBytes: m.DBSizeInUse,
		NumLeases:        m.NumLeases,
	}
	if m.Leader != 0 {
		details.LeaderID = m.Leader.String()
	}
	for _, h := range o.Hashes {
		if h.Member == m.ID && h.FailureReason == "" {
			details.HashKV = &report.HashKV{
				Hash: fmt.Sprintf("%08x", h.Hash), Revision: h.Revision, CompactRevision: h.CompactRevision,
			}
		}
	}
	return details
}

// addDivergenceToReport lists d in r, and counts it for the cluster and for
// each member that differs from the majority.
func (o *Observations) addDivergenceToReport(r *report.Report, d Divergence) {
	var majority *AgreeingGroup
	if i, ok := o.attribute(d).MajorityIndex(); ok {
		majority = &d.Groups[i]
	}
	minority := o.Minority(d)
	diff := report.Difference{
		Type: differenceType(d, majority, d.Groups...), Key: d.KeyForReport, ComparedAtRevision: d.ComparedAtRevision,
		DivergentMemberIDs: FormatIDs(minority),
	}
	if d.DetectedBy != verify.RuleKey {
		diff.NonKeySubject = d.Subject
	}

	for _, g := range d.Groups {
		diff.AgreeingGroups = append(diff.AgreeingGroups, report.AgreeingGroup{
			MemberIDs: FormatIDs(g.Members), DataDescription: g.DataDescription, Record: g.Record,
			StoreRevision: g.StoreRevision,
		})
		for _, id := range g.Members {
			m := r.Member(id.String())
			if m == nil || majority == nil || !slices.Contains(minority, id) {
				continue
			}
			m.DifferenceCounts.Add(differenceType(d, majority, g), 1+d.NumOmittedKeys)
			if d.DetectedBy == verify.RuleRevision {
				m.RevisionOffset = storeRevisionOffset(d, g, *majority)
			}
		}
	}

	r.Differences = append(r.Differences, diff)
	r.DifferenceCounts.Add(diff.Type, 1+d.NumOmittedKeys)
	r.DifferenceCounts.IsLowerBound = !o.KeyScan.Complete
}

// differenceType reports how the given groups of d differ from the majority, which
// is nil if there is none.
func differenceType(d Divergence, majority *AgreeingGroup, groups ...AgreeingGroup) report.DifferenceType {
	switch {
	case d.DetectedBy == verify.RuleRevision:
		return report.RevisionOffset
	case d.DetectedBy == verify.RuleLease:
		return report.LeaseMismatch
	case d.DetectedBy == verify.RuleMembership:
		return report.MemberListMismatch
	case d.OnlyKeyRevisionsDiffer:
		return report.KeyRevisionMismatch
	case majority != nil && majority.Record == nil:
		return report.ExtraKey
	case slices.ContainsFunc(groups, func(g AgreeingGroup) bool { return g.Record == nil }):
		return report.MissingKey
	}
	return report.KeyContentMismatch
}

// storeRevisionOffset returns the revision of g relative to the majority. The
// groups may have been sampled at different raft indexes, so the confirmed gap
// is used if there are only two of them.
func storeRevisionOffset(d Divergence, g, majority AgreeingGroup) int64 {
	switch {
	case len(d.Groups) > 2:
		return g.StoreRevision - majority.StoreRevision
	case g.StoreRevision < majority.StoreRevision:
		return -d.RevisionGapLowerBound
	}
	return d.RevisionGapLowerBound
}

// quorumWarnings returns a warning if the cluster has or may have lost quorum.
func (o *Observations) quorumWarnings() []report.Notice {
	var numVoters, numResponding int
	for _, m := range o.Members {
		if m.Learner {
			continue
		}
		numVoters++
		if m.SkipReason == "" {
			numResponding++
		}
	}
	switch {
	case !quorum.IsMajority(numResponding, numVoters):
		return []report.Notice{report.Noticef(report.CodeNoQuorum,
			"Only %d of %d voting members responded. If the others are down, the cluster has lost quorum and "+
				"cannot accept writes.", numResponding, numVoters)}
	case o.Leader() == 0:
		return []report.Notice{report.Noticef(report.CodeNoQuorum,
			"The cluster has no leader, so it cannot accept writes.")}
	}
	return nil
}

// summarize returns the report's summary, which is the sentence that is printed
// after the status on the last line of the output.
func (o *Observations) summarize(c *Conclusion, counts report.DifferenceCounts) string {
	switch {
	case c.Verdict == verify.Divergent:
		return o.summarizeDivergence(c.DivergentMembers, counts)
	case c.Cause != "":
		return "no divergence was confirmed, but " + c.Explanation
	case c.Verdict == verify.Inconclusive:
		return o.summarizeInconclusive(c)
	}

	compared := []string{report.Plural(o.KeyScan.NumKeysCompared, "key")}
	for _, result := range o.MetadataResults() {
		if result.InconclusiveReasons == nil {
			compared = append(compared, result.Subject)
		}
	}
	return fmt.Sprintf("%d members agree on %s", len(o.Members), report.JoinWords(compared))
}

func (o *Observations) summarizeInconclusive(c *Conclusion) string {
	var skipped []quorum.MemberID
	for _, m := range o.Members {
		if m.SkipReason != "" || slices.Contains(o.KeyScan.SkippedMembers, m.ID) {
			skipped = append(skipped, m.ID)
		}
	}
	switch {
	case !o.hasMembersToCompare():
		return "the members could not be compared, because fewer than two responded"
	case len(skipped) > 0:
		return "no divergence was found, but " + o.memberNames(skipped...) + " could not be fully compared"
	case o.isInconclusiveOnlyByTimeout(c):
		return "no divergence was found, but the key scan reached its time limit after " +
			report.Plural(o.KeyScan.NumKeysCompared, "key")
	}
	return "no divergence was found, but not everything could be compared"
}

func (o *Observations) summarizeDivergence(divergent []quorum.MemberID, counts report.DifferenceCounts) string {
	summary := "the members differ, and no majority of them is known to agree"
	if len(divergent) > 0 && o.HasAgreeingQuorum(divergent) {
		summary = o.memberNames(divergent...) + " " + chooseVerb(len(divergent), "has", "have") +
			" diverged from the majority"
	}
	findings := report.DescribeCounts(counts)
	if o.hasDivergence(verify.RuleRevision) {
		findings = append(findings, "the store revision differs")
	}
	return strings.TrimSuffix(summary+": "+report.JoinWords(findings), ": ")
}

// chooseVerb returns the form of a verb that agrees with n subjects.
func chooseVerb(n int, singular, plural string) string {
	if n == 1 {
		return singular
	}
	return plural
}
