package check

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/describe"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A reportBuilder accumulates the findings of one run. Its report is complete
// only after finish has been called. The status can only get worse, whatever the
// order of the findings: inconclusive overrides consistent, and divergent
// overrides both.
type reportBuilder struct {
	*report.Report
	startedAt time.Time

	// diffs holds the confirmed differences.
	diffs *diffSet
	// unconfirmedDiffs holds differences between snapshot files that may be
	// harmless.
	unconfirmedDiffs *diffSet
	files            []*snapshotFile
	// comparedMemberIDs lists the members whose keys were compared.
	comparedMemberIDs []string
	// matchingMetadataKinds names the kinds of metadata, such as "leases", that
	// were found to be the same on all compared members.
	matchingMetadataKinds []string
	// metadataCheckUnresponsiveIDs lists the members that did not respond while the
	// metadata was compared.
	metadataCheckUnresponsiveIDs []string
	// memberLostDuringRead is true if a member disconnected during a read.
	memberLostDuringRead bool
	// membersToKeep is set if a repair needs --keep because of a snapshot
	// transfer. It names the members of the majority.
	membersToKeep []string

	// summaryOverride, if set, replaces the usual summary.
	// summarySaysSnapshotMatches is true if it states that a snapshot agrees with
	// what it was compared with.
	summaryOverride            string
	summarySaysSnapshotMatches bool
	// textHeading, details and advice appear only in the text output.
	textHeading     string
	details, advice []string
}

func newReportBuilder(diffs *diffSet) *reportBuilder {
	now := time.Now()
	r := &reportBuilder{Report: report.New(now), startedAt: now, diffs: diffs, unconfirmedDiffs: diffs.newEmptyCopy()}
	r.Scan = &report.ScanSummary{}
	return r
}

func (r *reportBuilder) isConsistent() bool {
	return r.Status == report.StatusConsistent && r.diffs.isEmpty()
}

// noticef is like [report.Noticef], but adds a final period if the message ends
// with an argument that has none, such as an error.
func noticef(code report.NoticeCode, format string, args ...any) report.Notice {
	return report.Noticef(code, "%s.", strings.TrimSuffix(fmt.Sprintf(format, args...), "."))
}

func (r *reportBuilder) inconclusivef(code report.NoticeCode, format string, args ...any) {
	r.MarkInconclusive(noticef(code, format, args...))
}

func (r *reportBuilder) warnf(code report.NoticeCode, format string, args ...any) {
	r.Warn(noticef(code, format, args...))
}

func (r *reportBuilder) addDetailf(format string, args ...any) {
	r.details = append(r.details, fmt.Sprintf(format, args...))
}

func (r *reportBuilder) markInterrupted() {
	r.inconclusivef(report.CodeInterrupted, "The check was interrupted before it finished.")
}

// addMetadataResults adds the results of comparing the live members' revisions,
// leases and member lists.
func (r *reportBuilder) addMetadataResults(view *cluster.View, metadata *Metadata) {
	for _, id := range metadata.view.MemberIDs {
		if !metadata.hasResponded(id) {
			r.metadataCheckUnresponsiveIDs = append(r.metadataCheckUnresponsiveIDs, id.String())
		}
	}

	for _, check := range monitor.PeriodicRules {
		findings := metadata.findingsOf(check.Rule)
		gaps, isUnsupported := metadata.gaps(check.Rule)
		if len(findings) == 0 && gaps == nil {
			r.matchingMetadataKinds = append(r.matchingMetadataKinds, check.ComparedData)
		}

		// The revision check finds members that have different store revisions at
		// the same raft index. Record such a difference only if the report has none
		// yet, so that it is not counted twice.
		//
		// Ignore the reasons why this check was inconclusive. Differing revisions
		// and members that keep lagging get their own entries in the report, and if
		// writes were too frequent to compare Status responses, the key scan has
		// still compared the revisions of every key.
		if check.Rule == verify.RuleRevision {
			if len(findings) > 0 && r.diffs.storeRevisionDifference() == nil {
				r.addMetadataDivergence(view, metadata, findings[0])
			}
			continue
		}

		switch {
		case len(gaps) == 0:
		case isUnsupported:
			r.warnf(report.CodeCheckSkipped, "The members' %s were not compared, because that requires "+
				"etcd 3.3 or later.", check.ComparedData)
		default:
			r.inconclusivef(report.CodeCheckSkipped, "The members' %s were not compared: %s",
				check.ComparedData, strings.Join(gaps, "; "))
		}
		for _, divergence := range findings {
			r.addMetadataDivergence(view, metadata, divergence)
		}
	}
}

// addMetadataDivergence records a difference in the live members' revisions,
// leases or member lists.
func (r *reportBuilder) addMetadataDivergence(
	view *cluster.View, metadata *Metadata, divergence verify.Finding,
) {
	d := report.Difference{Type: report.LeaseMismatch, NonKeySubject: divergence.Subject}
	var nameSuffix string
	switch divergence.Rule {
	case verify.RuleRevision:
		d.Type = report.RevisionOffset
	case verify.RuleMembership:
		d.Type = report.MemberListMismatch
		for _, list := range metadata.summary.MemberLists {
			for _, listed := range list {
				if listed.ID.String() == d.NonKeySubject && listed.Name != "" {
					nameSuffix = " (member name: " + listed.Name + ")"
				}
			}
		}
	}

	d.DivergentMemberIDs, _ = r.diffs.splitMembersAndFiles(view, metadata.minority(divergence))
	for _, g := range divergence.Groups {
		if quorum.HasMajority(g.Members, metadata.view.VoterIDs) {
			r.diffs.addMajority(g.Members)
		}
		memberIDs, _ := r.diffs.splitMembersAndFiles(view, g.Members)
		d.AgreeingGroups = append(d.AgreeingGroups,
			report.AgreeingGroup{
				MemberIDs: memberIDs, StoreRevision: g.Revision,
				DataDescription: describe.State(divergence.Rule, g.State) + nameSuffix,
			})
	}
	r.diffs.add(d)
}

// addCluster records the cluster's ID, members and alarms, and the configured
// endpoints that do not belong to it.
func (r *reportBuilder) addCluster(client *etcdclient.Cluster) {
	view := client.View()
	r.Cluster.ID = cluster.FormatID(view.ClusterID)
	r.Members = status.Members(client.Tracker)

	alarms := monitor.ReportedAlarms(view)
	for _, alarm := range slices.Sorted(maps.Keys(alarms)) {
		memberIDs, _ := r.diffs.splitMembersAndFiles(view, alarms[alarm])
		r.Warn(r.AlarmNotice(alarm, memberIDs...))
	}

	// Make the report inconclusive for each endpoint that is unreachable and is
	// not a member, or that belongs to another cluster. If the endpoints belong to
	// two clusters, it is unclear which one the user meant to check.
	problems := client.UnreachableNonMembers()
	for _, endpoint := range client.Endpoints() {
		if problem := client.EndpointProblem(endpoint); problem.Kind == cluster.ProblemForeignCluster {
			problems = append(problems, problem)
		}
	}
	for _, problem := range problems {
		r.inconclusivef(report.CodeEndpointUnusable, "An address in --endpoints could not be used: %s",
			client.DescribeError(problem))
	}
}

// addSkippedMembers records which members the key scan did not fully compare.
// Any such member makes the report inconclusive, because it may have diverged
// (the explicit outcomes guarantee in docs/design/guarantees.md).
func (r *reportBuilder) addSkippedMembers(client *etcdclient.Cluster, scan scrub.Report) {
	skippedByID := map[quorum.MemberID]scrub.SkippedMember{}
	for _, skipped := range scan.SkippedMembers {
		skippedByID[skipped.ID] = skipped
	}

	var numVoters, numReachableVoters, numUsableVoters int
	for _, listed := range client.View().MemberList() {
		id := quorum.MemberID(listed.GetID())
		member, skipped, problem := r.Member(id.String()), skippedByID[id], client.MemberProblem(id)
		if member == nil {
			// Skip a member that was added after the report's member list was built. The
			// change of membership is reported separately.
			continue
		}
		isReachable := member.Status != report.MemberUnreachable

		// Once all other members are skipped, the last one is no longer read and
		// so is not marked as skipped, although it may have the same problem.
		isCompared := true
		if skipped.Reason != "" || (scan.Segments == 0 && problem.IsPermanent()) {
			isCompared = skipped.ComparedAtOldRevision
			reason := skipped.Reason.Message()
			if problem.Kind != "" {
				reason = client.DescribeError(problem)
			}
			r.markMemberSkipped(member, reason)
		} else if scan.Segments == 0 && r.Status != report.StatusConsistent && isReachable {
			member.Status = report.MemberUnverified
		}
		if isCompared {
			r.comparedMemberIDs = append(r.comparedMemberIDs, member.ID)
		}

		if listed.GetIsLearner() {
			continue
		}
		numVoters++
		if isReachable {
			numReachableVoters++
		}
		// Count a member toward the quorum even if it was skipped because its
		// revision is behind, since it did respond.
		if isCompared || skipped.Reason == kvcheck.FutureRevision.Reason() {
			numUsableVoters++
		}
	}
	r.checkQuorum(numVoters, numReachableVoters, numUsableVoters)
}

// markUnresponsiveMembersSkipped records the members whose keys were compared,
// but that did not respond while the metadata was compared.
func (r *reportBuilder) markUnresponsiveMembersSkipped() {
	for _, id := range r.metadataCheckUnresponsiveIDs {
		if slices.Contains(r.comparedMemberIDs, id) {
			r.matchingMetadataKinds = nil
			r.markMemberSkipped(r.Member(id), "it did not respond while revisions, leases and member lists "+
				"were being compared")
		}
	}
}

func (r *reportBuilder) markMemberSkipped(member *report.Member, reason string) {
	code := report.CodeMemberUnreachable
	if member.Status != report.MemberUnreachable {
		code, member.Status = report.CodeMemberNotCompared, report.MemberUnverified
	}
	r.MarkInconclusive(noticef(code, "Member %s was not fully compared: %s", member.DisplayName(), reason).
		WithMembers(member.ID))
}

// checkQuorum reports a cluster that has no leader, or in which too few voters
// were compared to form a majority.
func (r *reportBuilder) checkQuorum(numVoters, numReachable, numUsable int) {
	hasUsableMajority := quorum.IsMajority(numUsable, numVoters)
	if !hasUsableMajority && !quorum.IsMajority(numReachable, numVoters) {
		r.inconclusivef(report.CodeNoQuorum, "Only %d of %d voting members responded. If the others are down, "+
			"the cluster has lost quorum. See \"parallax runbook quorum-lost\".", numReachable, numVoters)
		return
	}
	if !hasUsableMajority {
		r.inconclusivef(report.CodeTooFewMembers, "Only %d of %d voting members could be compared, which is not "+
			"enough to determine a majority.", numUsable, numVoters)
	}
	if !slices.ContainsFunc(r.Members, func(m report.Member) bool { return m.Role == report.RoleLeader }) {
		r.warnf(report.CodeNoQuorum, "The cluster has no leader. It cannot accept writes until one is elected.")
	}
}

// addSnapshotTransfers warns if there was a snapshot transfer within a majority.
// If verbose is true, it also reports how far back the members' counters reach.
func (r *reportBuilder) addSnapshotTransfers(ctx context.Context, client *etcdclient.Cluster, verbose bool) {
	if len(r.diffs.majorities) == 0 {
		return
	}
	// An interrupted check still names a majority, and so needs the warning.
	history := client.SnapshotTransfers(context.WithoutCancel(ctx))
	view := client.View()

	for _, majority := range r.diffs.majorities {
		names := etcdclient.MemberNames(view, majority)
		if verbose {
			var countedSince []time.Time
			for _, id := range majority {
				countedSince = append(countedSince, history.CountedSince[id])
			}
			r.addDetailf("%s", describeCounters(report.JoinWords(names), countedSince))
		}
		if t, found := quorum.TransferWithin(majority, history.Transfers); found {
			r.Warn(transferNotice(etcdclient.MemberName(view, t.From), etcdclient.MemberName(view, t.To)))
			// With several majorities, there is no obvious choice to suggest.
			if len(r.diffs.majorities) == 1 {
				r.membersToKeep = names
			}
			return
		}
	}
}

// transferNotice returns the warning about a snapshot transfer between two
// members of a majority, given their names.
func transferNotice(sender, receiver string) report.Notice {
	return report.Noticef(report.CodeSnapshotTransfer, "%s received its data from %s in a raft snapshot, including "+
		"any damage, so the majority may be wrong. Read \"parallax runbook sides\" before you repair.",
		receiver, sender)
}

// describeCounters returns a sentence that states how far back the snapshot
// counters of a majority reach. countedSince has an entry for each of its
// members, which is zero if that member's counters were unreadable.
func describeCounters(names string, countedSince []time.Time) string {
	if len(countedSince) == 0 || slices.ContainsFunc(countedSince, time.Time.IsZero) {
		return "The raft snapshot counters of " + names + " could not all be read from /metrics."
	}
	since := slices.MaxFunc(countedSince, time.Time.Compare)
	return "The raft snapshot counters of " + names + " reach back to " + since.UTC().Format(time.RFC3339) + "."
}

// BrokenReadWarning is the advice after a member has disconnected during a read.
const BrokenReadWarning = "If the read crashed that member, reading the same keys again can crash another member. " +
	`Do not run "parallax check" again until all members are healthy. See "parallax runbook member-lost".`

// addBrokenRead reports a read that may have crashed a member. It withdraws the
// key that resumes the scan, which could crash the next member.
func (r *reportBuilder) addBrokenRead(read kvcheck.BrokenRead) {
	id := read.Member.ID.String()
	r.MarkInconclusive(noticef(report.CodeBrokenRead, "The scan was stopped: %s",
		read.Describe(cli.RangeQuoter(r.diffs.redactor))).WithMembers(id))
	// The latest probe may be older than the crash.
	if m := r.Member(id); m != nil {
		m.Status = report.MemberUnreachable
	}
	r.Scan.ResumeKey = ""
	r.memberLostDuringRead = true
	r.advice = append(r.advice, BrokenReadWarning)
}

// addSkippedRanges records the key ranges that the scan could not compare. Any
// such range makes the report inconclusive. Only the first few get a message of
// their own, so that they do not bury the rest of the output.
func (r *reportBuilder) addSkippedRanges(scan scrub.Report) {
	const maxDescribed = 3
	formatRange := cli.RangeFormatter(r.diffs.redactor)
	for i, skipped := range scan.SkippedRanges {
		from, to := formatRange(skipped.From, skipped.To)
		message := skipped.Reason.Message()
		r.Scan.SkippedRanges = append(r.Scan.SkippedRanges,
			report.SkippedRange{FirstKey: from, RangeEnd: to, Reason: message})
		if i < maxDescribed {
			r.inconclusivef(report.CodeRangeSkipped, "The key range starting at %s was not compared: %s",
				cli.ShellQuote(from), message)
		}
	}
	if scan.NumSkippedRanges > int64(min(maxDescribed, len(scan.SkippedRanges))) {
		r.inconclusivef(report.CodeRangeSkipped, "In total, %s could not be compared. Use -o json to list them.",
			report.Plural(scan.NumSkippedRanges, "key range"))
	}
}

// setKeySelection records which part of the key space was compared. resumeKey
// is the key before which an unfinished scan stopped, or nil if the scan
// finished.
func (r *reportBuilder) setKeySelection(selection KeySelection, resumeKey []byte) {
	if selection.Ranges != nil {
		r.Scan.KeySelectionDescription = "the keys listed in the --keys file"
		return
	}
	formatBound := func(key []byte) string {
		key, _ = r.diffs.redactor.Range(key, nil)
		return cli.FormatKey(key)
	}

	var limits string
	if len(selection.Prefix) > 0 {
		limits += " with the prefix " + cli.ShellQuote(formatBound(selection.Prefix))
	}
	if len(selection.FromKey) > 0 {
		limits += " starting at " + cli.ShellQuote(formatBound(selection.FromKey))
	}
	if resumeKey != nil && r.Scan.KeysCompared > 0 {
		r.Scan.ResumeKey = formatBound(resumeKey)
		limits += " up to " + cli.ShellQuote(r.Scan.ResumeKey)
	}
	if limits != "" {
		r.Scan.KeySelectionDescription = "keys" + limits
	}
}

// reportIfNoKeysFound handles a comparison of live members that found no keys.
// It must be called after everything else that can change the status.
//
// A selection that matches nothing, such as a mistyped prefix, verifies nothing
// and is inconclusive. A scan of the whole key space does show that the members
// agree, and has to pass so that check can gate the promotion of a learner in a
// cluster without keys.
func (r *reportBuilder) reportIfNoKeysFound() {
	if r.Scan.KeysCompared > 0 || !r.isConsistent() {
		return
	}
	if r.Scan.KeySelectionDescription != "" {
		r.summaryOverride = "no keys match the selection"
		r.inconclusivef(report.CodeNoKeysSelected, "No member has any of the selected keys. Correct --prefix, "+
			"--from-key or --keys, or omit the flag to compare all keys.")
		return
	}
	r.warnf(report.CodeEmptyCluster, "The cluster has no keys. If you expected data, make sure that this is the "+
		"right cluster.")
}
