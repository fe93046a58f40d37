package check

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// summarizeMembers returns the sentence that follows the status. c must already be in the report.
func (b *builder) summarizeMembers(c *clusterResult) string {
	// The summary names only the most important fact. Proven faults come first, and then the
	// reasons why agreement would mean little. A split precedes the single-member cases, because a
	// member that has split off also lists only itself.
	switch {
	case len(b.report.DifferenceCounts) > 0:
		return b.describeDivergence(c)
	case c.hasWrongMemberList():
		return "the member list is wrong, but no differences were found in " + report.Plural(c.numKeys, "key")
	case b.report.HasNotice(report.CodeRevisionTooLow):
		return "the cluster has not reached the expected revision"
	case c.isSplit:
		return "the cluster is split: its endpoints belong to different clusters"
	case len(b.report.Members) == 1 && b.report.Status == report.StatusConsistent:
		return "the database and the index of the only member are valid, but nothing was compared"
	case len(b.report.Members) == 1:
		return "the cluster has only one member"
	case b.report.HasNotice(report.CodeNoKeysSelected):
		return "no keys match the selection"
	case c.numKeys == 0 && len(c.skipped) > 0:
		return "no keys could be compared"
	}

	// No differences were found. Lead with any caveat, so that the summary doesn't read as a
	// success.
	text := "no differences were found in " + report.Plural(c.numKeys, "key")
	if len(c.skipped) > 0 {
		if compared := b.namesWithStatus(report.MemberOK); len(compared) > 1 {
			text += " on " + report.JoinWords(compared)
		}
		skipped := b.report.SourceNames(slices.Collect(maps.Keys(c.skipped)))
		return report.JoinWords(skipped) + " could not be fully compared, but " + text
	}

	compared := slices.DeleteFunc(slices.Clone(b.report.Members), c.hasJustJoined)
	text += " on " + report.Plural(int64(len(compared)), "member")
	if len(b.prefix) == 0 {
		text += b.describeMatchingMetadata(c)
	}
	switch {
	case len(b.report.InconclusiveReasons) == 0:
		return text
	case b.report.InconclusiveReasons[0].Code == report.CodeAlarmActive:
		// CORRUPT is the only alarm that is inconclusive, and addMembers adds it before the
		// cluster's other reasons. In check-snapshot, a doubt about the file can precede it.
		return "etcd has raised the CORRUPT alarm, but " + text
	}
	return "not everything could be verified, but " + text
}

// describeMatchingMetadata returns a clause that lists what was compared besides the keys. It
// assumes that no differences were found.
func (b *builder) describeMatchingMetadata(c *clusterResult) string {
	var matching []string
	for _, info := range monitor.Rules {
		// A learner serves neither its leases nor its member list.
		hasLearner := slices.ContainsFunc(c.view.Members, func(m *cluster.Member) bool { return m.IsLearner })
		reasons, _ := c.metadata.skipReasons(info.Rule)
		if reasons == nil && (!hasLearner || info.Rule == divergence.RuleRevision) {
			matching = append(matching, info.ComparedData)
		}
	}

	if !c.usedRangeRequests {
		return "; " + report.JoinWords(append(matching, "users", "roles")) + " also match"
	}
	const limits = "; users, roles and old revisions were not compared"
	if matching == nil {
		return limits
	}
	return "; " + report.JoinWords(matching) + " also match" + limits
}

func (b *builder) namesWithStatus(status report.MemberStatus) []string {
	var names []string
	for _, m := range b.report.Members {
		if m.Status == status {
			names = append(names, m.DisplayName())
		}
	}
	return names
}

// describeDivergence returns the summary for a report with findings. It has up to three clauses:
// damaged databases, differences between members, and index faults.
func (b *builder) describeDivergence(c *clusterResult) string {
	var clauses, differing, badDatabase, badIndex []string
	for _, m := range b.report.Members {
		if m.DifferenceCounts[divergence.DamagedDatabase] > 0 {
			badDatabase = append(badDatabase, m.DisplayName())
		}
		if m.DifferenceCounts[divergence.MissingRecord]+m.DifferenceCounts[divergence.MissingIndexEntry] > 0 {
			badIndex = append(badIndex, m.DisplayName())
		}
		if describeCounts(m.DifferenceCounts, 0) != "" {
			differing = append(differing, m.DisplayName())
		}
	}

	if badDatabase != nil {
		clauses = append(clauses, "the database is damaged on "+report.JoinWords(badDatabase))
	}
	switch what := describeCounts(b.report.DifferenceCounts, c.numKeys); {
	case what == "":
		// All findings are damage within a member, which the other two clauses cover.
	case differing == nil || b.report.HasNotice(report.CodeNoMajority):
		clauses = append(clauses, "the members differ from each other in "+what)
	default:
		majorities := slices.Concat(c.findings.Majorities, c.minor.Majorities)
		clauses = append(clauses, b.describeMinority(differing, majorities)+" in "+what)
	}
	if badIndex != nil {
		clauses = append(clauses, "the index does not match the database on "+report.JoinWords(badIndex))
	}
	return strings.Join(clauses, "; ")
}

// describeMinority returns a clause such as "m3 differs from the majority (m1, m2)". It names the
// majority only if all findings have the same majority. It may modify majorities.
func (b *builder) describeMinority(names []string, majorities [][]quorum.MemberID) string {
	text := report.JoinWords(names) + " differ from the majority"
	if len(names) == 1 {
		text = names[0] + " differs from the majority"
	}
	if len(slices.CompactFunc(majorities, slices.Equal)) == 1 {
		text += " (" + strings.Join(b.report.SourceNames(majorities[0]), ", ") + ")"
	}
	return text
}

// describeCounts lists what differs between sources, such as "2 of 10 keys and 1 lease". It leaves
// out damage within a member.
func describeCounts(counts report.DifferenceCounts, numCompared int64) string {
	var subjects []string
	if total := counts.TotalKeys(); total > 0 {
		// After one skipped write, every later write gets a different revision. Count those keys
		// separately, so that they don't drown out the few keys whose contents differ.
		numRenumbered := counts[divergence.KeyRevisionMismatch]
		keys := humanize.Comma(cmp.Or(total-numRenumbered, total)) + " of " +
			report.Plural(max(total, numCompared), "key")
		if numRenumbered == total {
			keys += " (only in revision numbers)"
		} else if numRenumbered > 0 {
			keys += " (and " + humanize.Comma(numRenumbered) + " more only in revision numbers)"
		}
		subjects = append(subjects, keys)
	} else if counts[divergence.RevisionOffset] > 0 {
		subjects = append(subjects, "the store revision")
	}

	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		switch kind {
		case divergence.MissingKey, divergence.ExtraKey, divergence.ChangedKey, divergence.KeyRevisionMismatch,
			divergence.RevisionOffset, divergence.DamagedDatabase, divergence.MissingRecord,
			divergence.MissingIndexEntry:
			// Keys and revisions were described above, and describeDivergence covers damage.
		case divergence.ChangedHistory:
			subjects = append(subjects, "old revisions of "+report.Plural(counts[kind], "key"))
		case divergence.MemberListMismatch:
			subjects = append(subjects, "the member list")
		case divergence.AuthMismatch:
			subjects = append(subjects, "the auth data")
		default:
			subjects = append(subjects, report.Plural(counts[kind], cmp.Or(kind.Item(), string(kind))))
		}
	}
	return report.JoinWords(subjects)
}

// causes maps kinds of findings to their likely cause. The first match wins, so root causes come
// before their symptoms. For example, skipped log entries also make keys and leases differ.
var causes = []struct {
	kinds       []divergence.Kind
	cause       report.FailureCause
	explanation string
}{
	{[]divergence.Kind{divergence.DamagedDatabase}, report.CauseStorage, "a member's database file is damaged"},
	{
		[]divergence.Kind{divergence.RevisionOffset, divergence.KeyRevisionMismatch}, report.CauseApply,
		"a member skipped or repeated raft log entries",
	},
	{
		[]divergence.Kind{divergence.AuthMismatch}, report.CauseAuth,
		"the members have different auth data, so one can reject a write that the others apply",
	},
	{
		[]divergence.Kind{divergence.MissingKey, divergence.ExtraKey, divergence.ChangedKey}, report.CauseStorage,
		"a member's stored data is damaged, or it applied a write differently",
	},
	{
		[]divergence.Kind{divergence.MissingRecord, divergence.MissingIndexEntry}, report.CauseIndex,
		"a member's in-memory index does not match its database",
	},
	{[]divergence.Kind{divergence.LeaseMismatch}, report.CauseLease, "a lease exists on only some members"},
	{
		[]divergence.Kind{divergence.MemberListMismatch}, report.CauseMembership,
		"a member missed a change of the membership",
	},
	{
		[]divergence.Kind{divergence.ChangedHistory}, report.CauseStorage,
		"a record was damaged on a member, and has since been superseded",
	},
}

// likelyCause returns the most likely cause of the report's problems, or empty strings. The cause
// is also the name of a runbook section.
func (b *builder) likelyCause(c *clusterResult) (cause report.FailureCause, explanation string) {
	// A possible crash outranks all findings, because reading the same keys could crash another
	// member.
	if b.report.HasNotice(report.CodeBrokenRead) {
		return report.CauseMemberLost, "a member failed, possibly because it read a damaged key"
	}

	for _, candidate := range causes {
		wasFound := func(t divergence.Kind) bool { return b.report.DifferenceCounts[t] > 0 }
		if slices.ContainsFunc(candidate.kinds, wasFound) {
			return candidate.cause, candidate.explanation
		}
	}

	// No finding points to a cause. Prefer the faults that are proven to mere suspicions.
	switch {
	case c.hasWrongMemberList():
		return report.CauseMembership, "etcd did not record a change of the membership correctly"
	case c.isSplit:
		return report.CauseSplit, "members were restored separately, or one started without its data"
	case slices.ContainsFunc(c.confirmedFaults.Faults, severityInconclusive.matches):
		return report.CauseMembership, "a member is down, or a removed one has reappeared"
	case b.report.HasNotice(report.CodeMemberLagging):
		return report.CauseReplication, "a member does not receive or apply the raft log"
	}
	return "", ""
}

// explainCause names the cause, and adds the known bugs of the members' versions.
func (b *builder) explainCause(c *clusterResult) {
	cause, explanation := b.likelyCause(c)
	b.report.Cause = cause
	etcdbugs.AddToReport(b.report)
	if cause != "" {
		b.detailf(`Likely cause: %s. See "parallax runbook %s".`, explanation, cause)
	}

	// Matching symptoms don't show that a bug is the cause, so name bugs only in verbose output.
	if bugs := etcdbugs.MatchingSymptoms(b.report); len(bugs) > 0 && b.verbose {
		b.detailf("Known etcd bugs that fit: %s.", etcdbugs.Summarize(bugs))
	}
}
