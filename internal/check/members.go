package check

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A memberComparison holds the state of one comparison of live members.
type memberComparison struct {
	opts     *Options
	client   *etcdclient.Cluster
	progress *cli.Progress
	checker  *kvcheck.Checker
	scanner  *scrub.Scanner
	// backup is nil unless the members are also compared with a snapshot file.
	backup *backupComparison

	builder *reportBuilder
	// metadata is empty unless revisions, leases and member lists were compared.
	metadata diagnosis.Observations

	// These fields hold the outcome of the last call to scanKeys.
	scanReport scrub.Report
	scanErr    error
}

// compareMembers compares the selected keys on all members, and adds the
// findings to res. If backup is non-nil, each page is also compared with its
// snapshot file.
func (o *Options) compareMembers(
	ctx context.Context, client *etcdclient.Cluster, res *reportBuilder, backup *backupComparison,
	progress *cli.Progress,
) {
	initialMemberIDs := sortedMemberIDs(client)
	if len(initialMemberIDs) < 2 && backup == nil {
		res.addCluster(client)
		for i := range res.Members {
			res.Members[i].Status = report.MemberUnverified
		}
		res.summaryOverride = "the cluster has only one member"
		res.inconclusivef(report.CodeTooFewMembers, "There is no other member to compare with. To compare this "+
			"member with a backup, use \"parallax check-snapshot\".")
		return
	}

	res.diffs.tracker = client.Tracker
	if backup != nil {
		backup.conflicts.tracker = client.Tracker
	}
	c := &memberComparison{opts: o, client: client, progress: progress, backup: backup, builder: res}
	c.checker = scrub.NewChecker(o.BytesPerSecond, client.Quarantine)
	c.scanner = scrub.NewScanner(client.Tracker, c.checker, c.memberTimeout())
	c.scanKeys(ctx)
	coveredLatestWrites := c.checkMetadataAndLag(ctx)
	progress.Clear()

	switch {
	case ctx.Err() != nil:
		res.markInterrupted()
	case errors.Is(c.scanErr, scrub.ErrSuspended) && len(client.Quarantine.Interruptions()) > 0:
		// The scan was suspended because a member disconnected during a read. Add no
		// reason here: addScanToResult reports that member and the key range.
	case c.scanErr != nil:
		res.inconclusivef(report.CodeScanIncomplete, "The scan did not finish: %v", c.scanErr)
	case !slices.Equal(initialMemberIDs, sortedMemberIDs(client)):
		res.inconclusivef(report.CodeMembershipChanged, "Members were added or removed during the check. Run it again.")
	}
	c.addScanToResult()
	if !coveredLatestWrites {
		res.inconclusivef(report.CodeMemberLagging, "Writes after revision %d were not compared, because not all "+
			"members have reached a later revision.", c.scanReport.MinRevision)
	}
	// A snapshot file may have keys even if the cluster has none, so in that case
	// backupComparison.addFindings decides.
	if backup == nil {
		res.reportIfNoKeysFound()
	}
}

func sortedMemberIDs(client *etcdclient.Cluster) []quorum.MemberID {
	return slices.Sorted(slices.Values(client.View().MemberIDs))
}

// memberTimeout returns how long a scan retries an unreachable member.
func (c *memberComparison) memberTimeout() time.Duration {
	timeout := max(c.opts.WaitTimeout, 1)
	if !c.client.CaughtUp {
		// The full --wait has already been spent on the member that is missing.
		return min(timeout, time.Second)
	}
	return timeout
}

// scanRanges returns the selected keys in the form that a scan takes.
func (s KeySelection) scanRanges() []kvcheck.Range {
	if s.Ranges != nil {
		return s.Ranges
	}
	return scrub.SelectKeys(s.FromKey, s.Prefix)
}

// RecordResult implements [scrub.Sink] by collecting the divergent keys.
func (c *memberComparison) RecordResult(view *cluster.View, page kvcheck.Result, _ time.Time) {
	c.builder.diffs.addKeyDivergences(view, page.Differences...)
}

// scanKeys compares the selected keys once, and displays its progress.
func (c *memberComparison) scanKeys(ctx context.Context) {
	ranges := c.opts.Selection.scanRanges()
	scan := func() {
		if c.backup == nil {
			c.scanReport, c.scanErr = c.scanner.Scan(ctx, ranges, c)
			return
		}
		sink := scrub.SinkFunc(func(view *cluster.View, page kvcheck.Result, requestedAt time.Time) {
			c.RecordResult(view, page, requestedAt)
			c.backup.compareScannedPage(ctx, c.checker, view, page)
		})
		c.scanReport, c.scanErr = c.scanner.ScanAllPages(ctx, ranges, sink)
	}
	c.progress.RunWithUpdates(scan, c.updateProgress)
	c.builder.Scan.MaxComparedRevision = c.scanReport.MaxRevision
}

func (c *memberComparison) updateProgress() {
	status := c.scanner.Status()
	if status == nil {
		return
	}
	if status.BlockedBy != "" {
		c.client.ReportWaiting(c.progress, c.client.DescribeUnreachable()...)
	}
	c.progress.Update(formatProgress(status, time.Since(c.progress.StartedAt)))
}

// checkMetadataAndLag follows the first key scan. It compares revisions, leases
// and member lists, and scans the keys again if a member with a lower revision
// kept the newest writes from being compared. It reports whether those writes
// were covered in the end.
func (c *memberComparison) checkMetadataAndLag(ctx context.Context) (coveredLatestWrites bool) {
	hasLaggingMember := c.scanReport.HasLaggingMember()
	if hasLaggingMember {
		c.progress.PrintOnce("one member has a lower revision than the others; checking whether it is lagging " +
			"or has diverged")
	}
	if c.scanErr != nil {
		return true // The error already makes the result inconclusive.
	}

	selection := c.opts.Selection
	reportMetadata := selection.Ranges == nil && len(selection.Prefix) == 0 && c.backup == nil
	if hasLaggingMember || reportMetadata {
		c.metadata = diagnosis.CheckMetadata(ctx, c.client.Tracker, hasLaggingMember)
		resolved := c.resolveRevisionMismatch(ctx)
		if reportMetadata && ctx.Err() == nil {
			c.builder.addMetadataResults(c.client.View(), &c.metadata)
		}
		if hasLaggingMember && !resolved {
			return false
		}
	}

	// If a member was behind and has now caught up, the writes that it was
	// missing during the scan have not been compared yet.
	wasBehind := hasLaggingMember || !c.client.CaughtUp
	targetRevision := c.client.CatchUpTarget.GetHeader().GetRevision()
	if !wasBehind || c.builder.diffs.storeRevisionDifference() != nil || c.scanReport.MinRevision >= targetRevision {
		return true
	}
	if c.backup != nil {
		return false // A second scan would count the file's keys twice.
	}
	c.scanKeys(ctx)
	return true
}

// resolveRevisionMismatch handles members that have a lower revision than
// others. If the metadata check confirmed revision skew, it compares the keys
// again. Otherwise it briefly waits for lagging members. It reports whether the
// second comparison was complete, or all members have caught up.
func (c *memberComparison) resolveRevisionMismatch(ctx context.Context) bool {
	if groups, _ := c.metadata.RevisionDivergenceGroups(); groups != nil {
		return c.rescanWithRevisionSkew(ctx)
	}

	// This is long enough for every member to be probed again.
	const probeTimeout = 2 * time.Second
	etcdclient.PollUntil(ctx, probeTimeout, func() bool {
		c.scanner.DropCaughtUp(&c.scanReport)
		return !c.scanReport.HasLaggingMember()
	})
	return !c.scanReport.HasLaggingMember()
}

// rescanWithRevisionSkew records the confirmed revision skew in the result, and
// compares the keys again with each member at the revision that it had at a
// common raft index. Unlike the first scan, this includes the newest writes. It
// reports whether all selected keys were compared.
func (c *memberComparison) rescanWithRevisionSkew(ctx context.Context) (complete bool) {
	res, first, view := c.builder, &c.scanReport, c.client.View()
	firstScanFoundKeys := res.diffs.numKeys() > 0
	rescanDiffs := res.diffs.newEmptyCopy()
	sink := scrub.SinkFunc(func(view *cluster.View, page kvcheck.Result, _ time.Time) {
		res.diffs.addKeyDivergences(view, page.Differences...)
		rescanDiffs.addKeyDivergences(view, page.Differences...)
	})
	revisions := &failureTrackingRevisionSource{RevisionSource: &c.metadata}
	rescan, err := c.scanner.ScanAtIndex(ctx, c.opts.Selection.scanRanges(), revisions, sink)
	if !revisions.hasFailed.Load() {
		// Do not count members with a lower revision as skipped. The scanner assumes
		// that such a member is lagging, but every member was read at the same raft
		// index, so none of them was missing any writes.
		rescan.SkippedMembers = slices.DeleteFunc(rescan.SkippedMembers, func(m scrub.SkippedMember) bool {
			return m.ComparedAtOldRevision
		})
	}
	complete = err == nil && rescan.NumSkippedRanges == 0
	// The two scans saw mostly the same keys, so their counts are not added.
	first.Keys = max(first.Keys, rescan.Keys)

	// The first scan read all members at the same revision, which makes the
	// members with higher revisions appear to be missing the latest writes. If the
	// second scan covered all keys and members, keep only its differences, in
	// order to drop those false ones.
	if complete && len(rescan.SkippedMembers) == 0 && c.backup == nil {
		res.diffs = rescanDiffs
	} else if firstScanFoundKeys {
		res.addDetailf("Keys that already differed at revision %d are shown as they were at that revision.",
			res.Scan.MaxComparedRevision)
	}

	i := slices.IndexFunc(c.metadata.Divergences, func(d diagnosis.Divergence) bool {
		return d.DetectedBy == verify.RuleRevision
	})
	res.addMetadataDivergence(view, &c.metadata, c.metadata.Divergences[i])
	for _, group := range c.metadata.Divergences[i].Groups {
		// The skew explains why the first scan found these members to be behind.
		first.SkippedMembers = slices.DeleteFunc(first.SkippedMembers, func(m scrub.SkippedMember) bool {
			return m.Reason == kvcheck.FutureRevision.Reason() && slices.Contains(group.Members, m.ID)
		})
	}

	for _, skipped := range rescan.SkippedMembers {
		isSameMember := func(m scrub.SkippedMember) bool { return m.ID == skipped.ID }
		if !slices.ContainsFunc(first.SkippedMembers, isSameMember) {
			res.MarkInconclusive(noticef(report.CodeMemberNotCompared,
				"Some keys that were written after revision %d could not be compared on member %s.",
				first.MinRevision, etcdclient.MemberName(view, skipped.ID)).WithMembers(skipped.ID.String()))
		}
	}
	return complete
}

// A failureTrackingRevisionSource wraps a [scrub.RevisionSource], and records
// whether it ever failed to find the members' revisions at a common raft index.
// After such a failure, the scan falls back to reading all members at the
// lowest of their revisions.
type failureTrackingRevisionSource struct {
	scrub.RevisionSource
	hasFailed atomic.Bool
}

// RevisionsAtIndex implements [scrub.RevisionSource].
func (s *failureTrackingRevisionSource) RevisionsAtIndex(
	ctx context.Context, members []*cluster.Member,
) cluster.RevisionsAtIndex {
	revisions := s.RevisionSource.RevisionsAtIndex(ctx, members)
	if revisions == nil {
		s.hasFailed.Store(true)
	}
	return revisions
}

// addScanToResult adds the statistics, the members, and everything that the key
// scan skipped to the result.
func (c *memberComparison) addScanToResult() {
	res, counts := c.builder, c.builder.diffs.counts
	// A divergent key may have been deleted before the last scan counted it.
	res.Scan.KeysCompared = max(c.scanReport.Keys, counts.TotalKeys())
	res.Scan.BytesRead = c.scanReport.Bytes
	res.addCluster(c.client)
	res.addSkippedMembers(c.client, c.scanReport)
	res.markUnresponsiveMembersSkipped()
	res.setKeySelection(c.opts.Selection, c.scanReport.ResumeKey)

	if n := counts.TotalKeys() - counts.KeyRevisionMismatches; n > 1 && n == res.Scan.KeysCompared &&
		res.Scan.KeySelectionDescription == "" {
		res.warnf(report.CodeDifferentClusters, "The members do not agree on any key. Make sure that all endpoints "+
			"belong to the same cluster.")
	}
	res.warnAboutPastSnapshotTransfers(c.client, &c.metadata)
	res.addInterruptedReads(c.client.Quarantine.Interruptions())
	res.addSkippedRanges(c.scanReport)
}

// formatProgress returns the progress line of a running scan. It includes the
// read rate and, if the total number of keys is known, the remaining time.
func formatProgress(status *scrub.Status, elapsed time.Duration) string {
	bytesPerSecond := int64(float64(status.Bytes) / max(elapsed.Seconds(), 0.001))
	line := fmt.Sprintf("compared %s, read %s (%s/s in total)",
		report.Plural(status.Keys, "key"), cli.FormatSize(status.Bytes), cli.FormatSize(bytesPerSecond))
	if status.Progress > 0 && status.Progress < 1 {
		remaining := time.Duration((1 - status.Progress) / status.Progress * float64(elapsed))
		line += fmt.Sprintf(", %d%% done, about %s remaining", int(100*status.Progress), remaining.Round(time.Second))
	}
	if status.DivergentKeys > 0 {
		line += ", found " + report.Plural(status.DivergentKeys, "divergent key")
	}
	if status.BlockedBy != "" {
		line += ", waiting because " + status.BlockedBy.Message()
	}
	return line
}
