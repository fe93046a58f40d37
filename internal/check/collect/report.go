package collect

import (
	"fmt"
	"io"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
)

// newReport describes the bundle after a run that began at startedAt. Saving
// files proves nothing about the cluster, so the status is that of the check
// result in the bundle, and is never consistent while a file is missing.
func newReport(b *bundle.Bundle, members []*pb.Member, startedAt time.Time) *report.Report {
	r := report.New(time.Now())
	r.Cluster.ID = b.ClusterID
	for _, m := range members {
		r.Members = append(r.Members, report.Member{
			ID: quorum.MemberID(m.GetID()).String(), Name: m.GetName(), Status: report.MemberUnverified,
		})
	}

	finding := "the members were not compared"
	if saved, err := b.ReadCheckResult(); err != nil {
		r.MarkInconclusive(report.Noticef(report.CodeScanIncomplete,
			"The result of the consistency check (%s) is missing or unreadable.", bundle.CheckResultFileName))
	} else {
		finding = copyCheckOutcome(r, saved, startedAt)
	}

	r.Summary = "all files were saved in " + b.Path + ", and " + finding
	if missing := addBundleContentsToReport(r, b, startedAt); len(missing) > 0 {
		r.Summary = report.JoinWords(missing) + " could not be saved in " + b.Path + ", and " + finding
	}
	return r
}

// copyCheckOutcome copies the outcome of the check that is saved in the bundle
// to r, and returns a clause that describes it. It omits everything that can
// contain a key, because key names in a bundle are not redacted.
func copyCheckOutcome(r, bundledCheck *report.Report, startedAt time.Time) (summaryClause string) {
	r.Status = bundledCheck.Status
	r.DifferenceCounts = bundledCheck.DifferenceCounts
	for _, m := range bundledCheck.Members {
		if current := r.Member(m.ID); current != nil {
			*current = m
		}
	}

	for _, reason := range bundledCheck.InconclusiveReasons {
		switch reason.Code {
		case report.CodeBrokenRead:
			reason.Message = "A member disconnected during a read. " + check.BrokenReadWarning
		case report.CodeNoSpareVoter:
			// A run that resumes this bundle keeps the saved check.
			reason.Message = "Not all keys were compared, because the cluster could not spare a voter. " +
				`Compare the saved snapshots with "parallax check-snapshot" instead.`
		case report.CodeRangeSkipped, report.CodeScanIncomplete:
			reason.Message = "Some keys could not be compared. See " + bundle.CheckResultFileName + " for details."
		}
		isRepeat := func(n report.Notice) bool { return n.Message == reason.Message }
		if !slices.ContainsFunc(r.InconclusiveReasons, isRepeat) {
			r.MarkInconclusive(reason)
		}
	}

	summaryClause = map[report.Status]string{
		report.StatusConsistent:   "the consistency check found no differences",
		report.StatusDivergent:    "the consistency check found differences between the members",
		report.StatusInconclusive: "the consistency check could not compare everything",
	}[bundledCheck.Status]
	// Find out whether the saved check predates this run. Times in a report are
	// truncated to milliseconds, so truncate startedAt in the same way.
	if bundledCheck.CreatedAt.Before(startedAt.Truncate(time.Millisecond)) {
		return summaryClause + " in an earlier run (" + cli.FormatTime(bundledCheck.CreatedAt.Time) + ")"
	}
	for _, warning := range bundledCheck.Warnings {
		if warning.Code == report.CodeAlarmActive || warning.Code == report.CodeNoQuorum {
			r.Warn(warning)
		}
	}
	return summaryClause
}

// addBundleContentsToReport adds the contents of b to r, and returns a
// description of each missing item. If all files of a member are missing, they
// are one item. It warns if b holds a snapshot from before runStartedAt.
func addBundleContentsToReport(r *report.Report, b *bundle.Bundle, runStartedAt time.Time) (notCollected []string) {
	r.Bundle = &report.DiagnosticBundle{Path: b.Path}
	oldestSnapshotAt := runStartedAt
	for _, entry := range b.Files {
		if entry.MissingReason != "" {
			r.Bundle.MissingFiles = append(r.Bundle.MissingFiles, entry.Path)
			item := entry.Path
			if entry.MemberName != "" && !b.HasFileFromMember(entry.MemberName) {
				item = "all files of " + entry.MemberName
			}
			if !slices.Contains(notCollected, item) {
				notCollected = append(notCollected, item)
				r.MarkInconclusive(report.Noticef(report.CodeFileNotCollected,
					"Parallax could not save %s: %s.", item, entry.MissingReason))
			}
			continue
		}

		r.Bundle.SizeBytes += entry.Size
		if path.Base(entry.Path) != bundle.SnapshotFileName {
			continue
		}
		r.Snapshots = append(r.Snapshots, report.Snapshot{
			Name: entry.MemberName, Status: report.SnapshotUnverified, SizeBytes: entry.Size, ChecksumVerified: true,
		})
		if entry.CollectedAt.Before(oldestSnapshotAt) {
			oldestSnapshotAt = entry.CollectedAt
		}
	}

	r.Bundle.AllFilesCollected = len(notCollected) == 0
	if len(r.Snapshots) > 0 {
		r.NextCommand = "parallax check-snapshot " + cli.ShellQuote(b.Path)
	}
	if oldestSnapshotAt.Before(runStartedAt) {
		r.Warn(report.Noticef(report.CodeBundleResumed, "The directory keeps the snapshots that an earlier run "+
			"saved at %s. If the members have diverged since then, collect again into a new directory.",
			cli.FormatTime(oldestSnapshotAt)))
	}
	return notCollected
}

// printReport writes r in the requested format. It returns an error unless the
// bundle is complete, whatever the status of r.
func (o *Options) printReport(stdout io.Writer, r *report.Report, interrupted bool) error {
	var err error
	if o.OutputFormat == "json" {
		err = r.WriteJSON(stdout)
	} else {
		_, err = io.WriteString(stdout, formatText(r, interrupted))
	}
	switch {
	case err != nil:
		return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("failed to write the report: %w", err)}
	case !r.Bundle.AllFilesCollected:
		return cli.ExitError{Code: cli.ExitInconclusive}
	}
	return nil
}

// formatText returns r as text that starts with what was saved.
func formatText(r *report.Report, interrupted bool) string {
	var b strings.Builder
	b.WriteString(escape.Text(fmt.Sprintf("Saved %s of diagnostic files, including %s, in %s.",
		cli.FormatSize(r.Bundle.SizeBytes), report.Plural(int64(len(r.Snapshots)), "snapshot"), r.Bundle.Path)))
	b.WriteString("\nKeep this directory private: its snapshots contain every secret in the cluster.\n\n")

	opts := report.TextOptions{Color: cli.UseColor(), AdviceLines: nextStepAdvice(r, interrupted)}
	if r.Status == report.StatusDivergent {
		if counts := report.DescribeCounts(r.DifferenceCounts); counts != nil {
			opts.LinesAfterTables = []string{"The check found that " + report.JoinWords(counts) + "."}
		}
		opts.LinesAfterTables = append(opts.LinesAfterTables,
			"The differences are listed in "+filepath.Join(r.Bundle.Path, bundle.CheckResultFileName)+".")
	}

	// Print a copy of the report without its snapshots and difference counts. The
	// table of snapshots is meant for files that have been compared, and
	// opts.LinesAfterTables already describes the differences.
	text := *r
	text.Snapshots, text.DifferenceCounts = nil, report.DifferenceCounts{}
	_ = text.WriteText(&b, opts) // A strings.Builder never fails.
	return b.String()
}

func nextStepAdvice(r *report.Report, interrupted bool) []string {
	var lines []string
	if r.NextCommand != "" {
		lines = append(lines, "To compare the snapshots, run: "+r.NextCommand)
	}
	switch {
	case r.Bundle.AllFilesCollected && r.Status != report.StatusConsistent:
		lines = append(lines, "The exit code is 0 because all files were saved. It does not reflect the result below.")
	case r.Bundle.AllFilesCollected:
	case interrupted:
		lines = append(lines, "The collection was interrupted. Run the same command again to resume it.")
	default:
		lines = append(lines, "Run the same command again to retry the missing files. Do not start a stopped member "+
			"just to collect them, because a repair does not need them.")
	}
	return lines
}
