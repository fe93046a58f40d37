package check

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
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

	diffs  *diffSet
	result *result
	// metadata is empty unless revisions, leases and member lists were compared.
	metadata diagnosis.Observations

	// These fields hold the outcome of the last call to scanKeys.
	scanReport scrub.Report
	scanErr    error
}

// compareMembers compares the selected keys on all members, adds the divergent
// ones to diffs, and returns the result. If backup is non-nil, each page is
// also compared with its snapshot file.
func (o *Options) compareMembers(
	ctx context.Context, client *etcdclient.Cluster, diffs *diffSet, backup *backupComparison, progress *cli.Progress,
) *result {
	res := newResult()
	initialMemberIDs := sortedMemberIDs(client)
	if len(initialMemberIDs) < 2 && backup == nil {
		res.markInconclusive("the cluster has one member: there is nothing to compare it with")
		res.addMembers(client, nil, false)
		res.setScope(o.Selection, nil, diffs.redactor)
		return res
	}

	diffs.tracker = client.Tracker
	if backup != nil {
		backup.conflicts.tracker = client.Tracker
	}
	c := &memberComparison{opts: o, client: client, progress: progress, backup: backup, diffs: diffs, result: res}
	c.checker = scrub.NewChecker(o.BytesPerSecond, client.Quarantine)
	c.scanner = scrub.NewScanner(client.Tracker, c.checker, c.memberTimeout())
	c.scanKeys(ctx)
	coveredLatestWrites := c.checkMetadataAndLag(ctx)
	progress.Clear()

	switch {
	case ctx.Err() != nil:
		res.markInconclusive("interrupted")
	case c.scanErr != nil:
		res.markInconclusive("%v", c.scanErr)
	case !slices.Equal(initialMemberIDs, sortedMemberIDs(client)):
		res.markInconclusive("the cluster's members changed meanwhile: run it again")
	}
	c.addScanToResult()
	if !coveredLatestWrites {
		res.markInconclusive("keys were compared as they were at revision %d, which all have, and what was written "+
			"since is not among them", c.scanReport.MinRevision)
	}
	// A snapshot file may have keys even if the cluster has none, so in that case
	// backupComparison.addFindings decides.
	if backup == nil {
		res.handleEmptyCluster()
	}
	return res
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
	c.diffs.add(view, page.Differences...)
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
	c.result.Revision = c.scanReport.MaxRevision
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
		c.progress.PrintOnce("a member has a lower revision than others; looking whether it lags, or differs")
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
			c.result.addMetadataResults(c.client.View(), &c.metadata, c.opts.MaxListed)
		}
		if hasLaggingMember && !resolved {
			return false
		}
	}

	// If a member was behind and has now caught up, the writes that it was
	// missing during the scan have not been compared yet.
	wasBehind := hasLaggingMember || !c.client.CaughtUp
	targetRevision := c.client.CatchUpTarget.GetHeader().GetRevision()
	if !wasBehind || c.result.RevisionGroups != nil || c.scanReport.MinRevision >= targetRevision {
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
	if groups, _ := c.metadata.RevisionSkew(); groups != nil {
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
	res, report, selection := c.result, &c.scanReport, c.opts.Selection
	groups, minority := c.metadata.RevisionSkew()
	if c.diffs.count() > 0 {
		res.addNote(fmt.Sprintf(
			"What differed at revision %d already, which all have, is shown as it was then", res.Revision))
	}

	view := c.client.View()
	rescanReport, err := c.scanner.ScanAtIndex(ctx, selection.scanRanges(), &c.metadata, c)
	// The two scans saw mostly the same keys, so their counts are not added.
	report.Keys = max(report.Keys, rescanReport.Keys)

	res.markDivergent()
	res.RevisionMinority = etcdclient.MemberNames(view, minority)
	for _, group := range groups {
		res.RevisionGroups = append(res.RevisionGroups,
			revisionGroup{Members: etcdclient.MemberNames(view, group.Members), Revision: group.Revision})
		// The skew explains why the first scan found these members to be behind.
		report.SkippedMembers = slices.DeleteFunc(report.SkippedMembers, func(m scrub.SkippedMember) bool {
			return m.Reason == kvcheck.FutureRevision.Reason() && slices.Contains(group.Members, m.ID)
		})
	}

	for _, skipped := range rescanReport.SkippedMembers {
		isSameMember := func(m scrub.SkippedMember) bool { return m.ID == skipped.ID }
		if !slices.ContainsFunc(report.SkippedMembers, isSameMember) {
			res.markInconclusive("%s: keys written after revision %d were not all compared on this member",
				etcdclient.MemberName(view, skipped.ID), report.MinRevision)
		}
	}
	return err == nil && rescanReport.NumSkippedRanges == 0
}

// addScanToResult adds the statistics, the divergent keys, and everything that
// the key scan skipped to the result.
func (c *memberComparison) addScanToResult() {
	res, diffs := c.result, c.diffs
	// A divergent key may have been deleted before the last scan counted it.
	res.NumKeys = max(c.scanReport.Keys, diffs.count())
	res.NumPages = c.scanReport.Segments
	res.BytesRead = c.scanReport.Bytes
	res.addMembers(c.client, c.scanReport.SkippedMembers, true)
	res.setScope(c.opts.Selection, c.scanReport.ResumeKey, diffs.redactor)

	res.setKeyDiffs(diffs)
	if n := diffs.contentDiffs.count; n > 1 && n == res.NumKeys && res.Scope == "" {
		res.markInconclusive("not one key is the same on all members: are these two clusters?")
	}
	res.addTransferNotes(c.client, diffs, &c.metadata)
	res.addInterruptions(c.client.Quarantine.Interruptions(), diffs.redactor)
	res.addSkippedRanges(c.scanReport, diffs.redactor)
}

// formatProgress returns the progress line of a running scan. It includes the
// read rate and, if the total number of keys is known, the remaining time.
func formatProgress(status *scrub.Status, elapsed time.Duration) string {
	bytesPerSecond := int64(float64(status.Bytes) / max(elapsed.Seconds(), 0.001))
	line := fmt.Sprintf("%s compared, %s read, %s/s from all members",
		cli.Plural(status.Keys, "key"), cli.FormatSize(status.Bytes), cli.FormatSize(bytesPerSecond))
	if status.Progress > 0 && status.Progress < 1 {
		remaining := time.Duration((1 - status.Progress) / status.Progress * float64(elapsed))
		line += fmt.Sprintf(", %d%%, %s left", int(100*status.Progress), remaining.Round(time.Second))
	}
	if status.DivergentKeys > 0 {
		line += fmt.Sprintf(", %s differ", cli.FormatCount(status.DivergentKeys))
	}
	if status.BlockedBy != "" {
		line += ", waits: " + status.BlockedBy.Message()
	}
	return line
}
