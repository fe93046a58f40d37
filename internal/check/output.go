package check

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
)

// print finishes the report and writes it to w. It returns an error that carries
// the exit code, or nil if the report is consistent.
func (o *Options) print(r *reportBuilder, w io.Writer) error {
	r.finish()
	var err error
	if o.OutputFormat == "json" {
		err = r.WriteJSON(w)
	} else {
		_, err = io.WriteString(w, r.formatText(o.Verbose))
	}
	return cli.ExitErrorFor(r.Report, err)
}

// finish adds the differences to the report, and derives its status, the status
// of each member and file, and its summary.
func (r *reportBuilder) finish() {
	r.CreatedAt.Time = time.Now()
	r.Scan.DurationSeconds = r.CreatedAt.Sub(r.startedAt).Round(time.Millisecond).Seconds()
	r.Differences, r.DifferenceCounts = r.diffs.differences(), r.diffs.counts
	if !r.diffs.isEmpty() {
		r.Status = report.StatusDivergent
	}

	hasConflictingMember := false
	for i := range r.Members {
		m := &r.Members[i]
		if counts, ok := r.diffs.divergentSources[memberOrFile{memberID: m.ID}]; ok {
			m.Status, m.DifferenceCounts = report.MemberDivergent, counts
			m.RevisionOffset = r.revisionOffsetFromMajority(m.ID)
		} else if r.diffs.sourcesInNoMajorityDiffs[memberOrFile{memberID: m.ID}] {
			m.Status, hasConflictingMember = report.MemberConflicting, true
		}
	}
	if hasConflictingMember {
		r.warnf(report.CodeNoMajority, "Parallax cannot determine which members have diverged, because no "+
			"majority agrees. See \"parallax runbook no-majority\".")
	}

	for _, file := range r.files {
		file.Status = r.fileStatus(file)
		r.Snapshots = append(r.Snapshots, file.Snapshot)
	}
	if r.SnapshotCheck != nil {
		r.SnapshotCheck.UnconfirmedDifferences = r.unconfirmedDiffs.differences()
	}
	r.Summary = r.summarize()
	r.Cause, _ = r.likelyCause()
	etcdbugs.AddToReport(r.Report)
}

// revisionOffsetFromMajority returns the revision of a member minus that of the
// majority, or 0 if no such difference has been confirmed.
func (r *reportBuilder) revisionOffsetFromMajority(memberID string) int64 {
	d := r.diffs.storeRevisionDifference()
	if d == nil || !slices.Contains(d.DivergentMemberIDs, memberID) {
		return 0
	}
	var offset int64
	for _, g := range d.AgreeingGroups {
		if slices.Contains(g.MemberIDs, memberID) {
			offset += g.StoreRevision
		} else if !slices.Contains(d.DivergentMemberIDs, g.MemberIDs[0]) {
			offset -= g.StoreRevision
		}
	}
	return offset
}

func (r *reportBuilder) fileStatus(file *snapshotFile) report.SnapshotCheckStatus {
	src := memberOrFile{fileName: file.Name}
	_, isDivergent := r.diffs.divergentSources[src]
	var result report.SnapshotComparisonResult
	if file.Comparison != nil {
		result = file.Comparison.Result
	}

	switch {
	case file.unusableCode == report.CodeSnapshotDamaged:
		return report.SnapshotDamaged
	case isDivergent, r.diffs.sourcesInNoMajorityDiffs[src],
		result == report.ComparisonConflicts, result == report.ComparisonMatchesDivergentMember:
		return report.SnapshotDivergent
	case file.reader == nil, !file.ChecksumVerified:
		return report.SnapshotUnverified
	case result == report.ComparisonMatches, result == report.ComparisonMatchesSomeMembers:
		return report.SnapshotOK
	case result != "", r.Status == report.StatusInconclusive, len(readableFiles(r.files)) < 2:
		return report.SnapshotUnverified
	}
	return report.SnapshotOK
}

// summarize returns the sentence that follows the status on the last line.
func (r *reportBuilder) summarize() string {
	// If the summary says that one snapshot matches although differences were
	// found, move that statement to the details, so that the summary reports the
	// differences instead.
	if r.summarySaysSnapshotMatches && !r.diffs.isEmpty() {
		r.addDetailf("%s.", r.summaryOverride)
		r.summaryOverride = ""
	}
	summary := r.summaryOverride
	if summary == "" {
		summary = r.describeComparison()
	}
	foundNothing := r.diffs.isEmpty() &&
		(r.summarySaysSnapshotMatches || r.summaryOverride == "" && r.Scan.KeysCompared > 0)
	if foundNothing && r.Status == report.StatusInconclusive {
		summary = r.describeInconclusiveReason() + ", but " + summary
	}
	if r.Scan.KeySelectionDescription != "" {
		summary += " (limited to " + r.Scan.KeySelectionDescription + ")"
	}

	var damaged []string
	for _, file := range r.files {
		if file.Status == report.SnapshotDamaged {
			damaged = append(damaged, file.Name)
		}
	}
	if len(damaged) == 0 {
		return summary
	}
	damage := report.JoinWords(damaged) + singularOrPlural(len(damaged), " is", " are") + " damaged"
	if len(readableFiles(r.files)) < 2 {
		return damage
	}
	return damage + "; " + summary
}

// describeInconclusiveReason returns a clause describing what kept the result
// from being consistent. It names the members that are concerned, if any.
func (r *reportBuilder) describeInconclusiveReason() string {
	var names []string
	for _, m := range r.Members {
		if m.Status == report.MemberUnreachable || m.Status == report.MemberUnverified {
			names = append(names, m.DisplayName())
		}
	}
	if len(names) == 0 {
		return "not everything could be verified"
	}
	return report.JoinWords(names) + " could not be fully compared"
}

func singularOrPlural[N int | int64](n N, singular, plural string) string {
	if n == 1 {
		return singular
	}
	return plural
}

// describeComparison summarizes the comparison of the members, or of the files,
// with each other.
func (r *reportBuilder) describeComparison() string {
	switch {
	case !r.diffs.isEmpty():
		return r.describeDivergence()
	case r.Scan.KeysCompared == 0 && r.Status != report.StatusConsistent:
		return "no keys could be compared"
	case !r.unconfirmedDiffs.isEmpty():
		return "the snapshots have differences that could not be confirmed"
	}

	text := "no differences were found in " + report.Plural(r.Scan.KeysCompared, "key")
	metadataLead := "; "
	switch numFiles := len(readableFiles(r.files)); {
	case numFiles > 1:
		text += " across " + report.Plural(int64(numFiles), "snapshot")
	case len(r.comparedMemberIDs) == len(r.Members):
		text += " on " + report.Plural(int64(len(r.Members)), "member")
	case len(r.comparedMemberIDs) < 2:
		// Fewer than two members were fully compared, so name no members.
		return text
	default:
		text += " on " + report.JoinWords(slices.Sorted(slices.Values(r.MemberNames(r.comparedMemberIDs))))
		metadataLead = ", whose "
	}
	if len(r.matchingMetadataKinds) > 0 {
		text += metadataLead + report.JoinWords(r.matchingMetadataKinds) + " also match"
	}
	return text
}

// describeDivergence describes which sources differ, and in what.
func (r *reportBuilder) describeDivergence() string {
	diffs := r.diffs
	var subjects []string
	if total := diffs.numKeys(); total > 0 {
		// As in the status, keys that differ only in revision numbers are counted apart.
		numRevisionOnly := diffs.counts.KeyRevisionMismatches
		n := cmp.Or(total-numRevisionOnly, total)
		keys := report.FormatCount(n) + " of " + report.Plural(max(total, r.Scan.KeysCompared), "key")
		if numRevisionOnly == total {
			keys += " (only in revision numbers)"
		} else if numRevisionOnly > 0 {
			keys += " (and " + report.FormatCount(numRevisionOnly) + " more only in revision numbers)"
		}
		subjects = append(subjects, keys)
	} else if diffs.storeRevisionDifference() != nil {
		// Mention a revision offset only if no keys differ. An offset usually
		// accompanies divergent keys, so it would add little to them.
		subjects = append(subjects, "the store revision")
	}
	if n := diffs.counts.LeaseSetMismatches; n > 0 {
		subjects = append(subjects, report.Plural(n, "lease"))
	}
	if diffs.counts.MemberListMismatches > 0 {
		subjects = append(subjects, "the member list")
	}
	if len(diffs.listedByType[report.AuthMismatch]) > 0 {
		subjects = append(subjects, "the authentication setting")
	}
	what := report.JoinWords(subjects)

	if len(diffs.sourcesInNoMajorityDiffs) > 0 || len(diffs.divergentSources) == 0 {
		sources := "members"
		if diffs.comparesOnlyFiles {
			sources = "snapshots"
		}
		return fmt.Sprintf("the %s differ from each other in %s", sources, what)
	}

	var names []string
	for src := range diffs.divergentSources {
		names = append(names, cmp.Or(src.fileName, r.MemberNames([]string{src.memberID})[0]))
	}
	slices.Sort(names)
	text := report.JoinWords(names) + singularOrPlural(len(names), " differs", " differ") + " from the majority"
	// Name the members of the majority only if the same sources were in the
	// minority every time. Otherwise the majority varies between differences.
	if len(diffs.minorities) == 1 {
		majorityGroup := diffs.lastAddedDiffMajority
		majority := append(r.MemberNames(majorityGroup.MemberIDs), majorityGroup.SnapshotNames...)
		text += " (" + strings.Join(majority, ", ") + ")"
	}
	return text + " in " + what
}

// formatText returns the finished report as text for an operator.
func (r *reportBuilder) formatText(verbose bool) string {
	var text strings.Builder
	if r.textHeading != "" {
		text.WriteString(escape.Text(r.textHeading) + "\n\n")
	}

	var details []string
	if !r.unconfirmedDiffs.isEmpty() {
		unconfirmed := report.Report{
			Snapshots:        r.Snapshots,
			Differences:      r.unconfirmedDiffs.differences(),
			DifferenceCounts: r.unconfirmedDiffs.counts,
		}
		details = slices.Concat([]string{"Unconfirmed differences:"}, unconfirmed.DifferenceLines(verbose))
	}
	for _, file := range readableFiles(r.files) {
		if changes := file.formatChangesSinceSnapshot(); changes != nil {
			details = append(append(details, changes...), "")
		}
		if verbose || len(r.files) == 1 {
			details = append(details, file.describe())
		}
	}
	details = slices.Concat(details, r.describeCause(), r.details)
	if verbose && r.Scan.BytesRead > 0 {
		duration := time.Duration(r.Scan.DurationSeconds * float64(time.Second)).Round(time.Millisecond)
		details = append(details, fmt.Sprintf("The check read %s in %s.", cli.FormatSize(r.Scan.BytesRead), duration))
	}
	if verbose && r.KnownBugs != nil {
		if len(details) > 0 {
			details = append(details, "")
		}
		title := "Known bugs in etcd " + etcdbugs.FormatMemberVersions(r.Report) +
			" (listed by version, not found by this check):"
		details = slices.Concat(details, etcdbugs.Describe(r.Report, title, r.KnownBugs.Bugs), r.KnownBugs.Caveats)
	}

	// Writing to a strings.Builder never fails.
	_ = r.WriteText(&text, report.TextOptions{
		Verbose: verbose, Color: cli.UseColor(), LinesAfterTables: details,
		AdviceLines: append(r.MoveClientsAdvice(), r.advice...),
	})
	return text.String()
}
