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
	metadata Metadata

	// stop ends the comparison early.
	stop context.CancelFunc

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

	c := &memberComparison{opts: o, client: client, progress: progress, backup: backup, builder: res}
	ctx, c.stop = context.WithCancel(ctx)
	defer c.stop()
	c.checker = scrub.NewChecker(o.BytesPerSecond, client.Breaker)
	c.scanner = scrub.NewScanner(client.Tracker, c.checker, c.memberTimeout())
	coveredLatestWrites := c.compare(ctx)
	// A member that was only briefly slow can break the tie in a second pass.
	if first := res.diffs; first.hasPartialTie && backup == nil && c.isScanComplete() && ctx.Err() == nil {
		res.diffs = first.newEmptyCopy()
		coveredLatestWrites = c.compare(ctx)
		if res.diffs.isEmpty() {
			res.diffs = first
		}
	}
	progress.Clear()

	switch {
	case ctx.Err() != nil:
		res.markInterrupted()
	case errors.Is(c.scanErr, scrub.ErrSuspended):
		// The scan was suspended because a member disconnected during a read. Add no
		// reason here: addScanToResult reports that member and the key range.
	case errors.Is(c.scanErr, scrub.ErrNoSpareVoter):
		res.inconclusivef(report.CodeNoSpareVoter, "Not all keys were compared: %v. Try again when all members "+
			"are up, or accept the risk of losing quorum with --force.", scrub.ErrNoSpareVoter)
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

func (c *memberComparison) isScanComplete() bool {
	return c.scanErr == nil && len(c.scanReport.SkippedMembers) == 0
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
	if _, differs := c.builder.diffs.divergentSources[memberOrFile{memberID: c.opts.stopAt.String()}]; differs {
		c.stop()
	}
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

// compare compares revisions, leases and member lists, and then the keys. It
// reports whether the newest writes were covered.
//
// Revisions come first because members with skewed revisions may have no
// revision in common at which their keys could be compared.
func (c *memberComparison) compare(ctx context.Context) (coveredLatestWrites bool) {
	if c.backup == nil {
		c.metadata = CompareMetadata(ctx, c.client.Tracker, false)
	}
	for _, finding := range c.metadata.Findings {
		if slices.Contains(c.metadata.minority(finding), c.opts.stopAt) {
			c.builder.addMetadataResults(c.client.View(), &c.metadata)
			c.stop()
			return true
		}
	}
	if c.metadata.has(verify.RuleRevision) {
		c.scanSkewedMembers(ctx)
		coveredLatestWrites = true
	} else {
		c.scanKeys(ctx)
		coveredLatestWrites = c.scanErr != nil || c.coverLatestWrites(ctx)
	}

	selection := c.opts.Selection
	if selection.Ranges == nil && len(selection.Prefix) == 0 && c.backup == nil && ctx.Err() == nil {
		c.builder.addMetadataResults(c.client.View(), &c.metadata)
	}
	return coveredLatestWrites
}

// scanSkewedMembers takes the place of scanKeys if revision skew has been
// confirmed. It also records the skew in the result.
func (c *memberComparison) scanSkewedMembers(ctx context.Context) {
	c.progress.RunWithUpdates(func() { c.scanReport, c.scanErr = c.scanAtIndex(ctx, c) }, c.updateProgress)
	c.builder.Scan.MaxComparedRevision = c.scanReport.MaxRevision
	c.builder.addMetadataDivergence(c.client.View(), &c.metadata, c.revisionSkew())
}

// revisionSkew returns the finding of the revision check, which must exist.
func (c *memberComparison) revisionSkew() verify.Finding {
	return c.metadata.findingsOf(verify.RuleRevision)[0]
}

// scanAtIndex compares the selected keys with each member at the revision that
// it had at a common raft index.
func (c *memberComparison) scanAtIndex(ctx context.Context, sink scrub.Sink) (scrub.Report, error) {
	source := &failureTrackingRevisionSource{RevisionSource: &c.metadata}
	scan, err := c.scanner.ScanAtIndex(ctx, c.opts.Selection.scanRanges(), source, sink)
	if !source.hasFailed.Load() {
		// The scanner assumes that a member with a lower revision is lagging, but
		// every member was read at the same raft index.
		scan.SkippedMembers = slices.DeleteFunc(scan.SkippedMembers, func(m scrub.SkippedMember) bool {
			return m.ComparedAtOldRevision
		})
	}
	return scan, err
}

// coverLatestWrites follows a successful call of scanKeys. It scans the keys
// again if a member with a lower revision kept the newest writes from being
// compared, and reports whether those writes were covered in the end.
func (c *memberComparison) coverLatestWrites(ctx context.Context) bool {
	hasLaggingMember := c.scanReport.HasLaggingMember()
	if hasLaggingMember {
		c.progress.PrintOnce("one member has a lower revision than the others; checking whether it is lagging " +
			"or has diverged")
		confirmed := c.metadata.Findings
		c.metadata = CompareMetadata(ctx, c.client.Tracker, true)
		if len(c.metadata.Findings) == 0 {
			// The lag may have prevented a second confirmation.
			c.metadata.Findings = confirmed
		}
		if !c.resolveRevisionMismatch(ctx) {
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
	if c.metadata.has(verify.RuleRevision) {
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
	rescan, err := c.scanAtIndex(ctx, sink)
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

	skew := c.revisionSkew()
	res.addMetadataDivergence(view, &c.metadata, skew)
	for _, group := range skew.Groups {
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
	if read, ok := c.client.Breaker.LastBrokenRead(); ok {
		res.addBrokenRead(read)
	}
	if errors.Is(c.scanErr, scrub.ErrSuspended) || errors.Is(c.scanErr, scrub.ErrNoSpareVoter) {
		for i, m := range res.Members {
			if m.Status == report.MemberOK {
				res.Members[i].Status = report.MemberUnverified
			}
		}
	}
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
