package status

import (
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// WriteText writes a status report as "parallax status" prints it.
func WriteText(w io.Writer, r *report.Report, verbose, color bool) error {
	opts := report.TextOptions{Verbose: verbose, Color: color}
	if r.DifferenceCounts.IsLowerBound {
		opts.LinesAfterTables = append(opts.LinesAfterTables,
			`Many more keys may differ than have been counted so far. To count them all, run "parallax check".`)
	}
	if slices.ContainsFunc(r.Differences, func(d report.Difference) bool { return d.Type == report.RevisionOffset }) {
		opts.LinesAfterTables = append(opts.LinesAfterTables,
			"The values in the REVISION column were read at different times, so they do not show the exact offset.")
	}
	if r.Incident != nil {
		opts.LinesAfterTables = append(opts.LinesAfterTables,
			fmt.Sprintf("Incident %s has been open since %s.", r.Incident.ID, formatTime(r.Incident.OpenedAt)))
	}
	if m := r.Monitoring; m != nil {
		if m.FullScan != nil {
			opts.LinesAfterTables = append(opts.LinesAfterTables, describeFullScan(m.FullScan))
		}
		if m.RecentWrites != nil {
			opts.LinesAfterTables = append(opts.LinesAfterTables, m.RecentWrites.VerificationSummary)
		}
		if verbose {
			opts.LinesAfterTables = append(opts.LinesAfterTables, describeConfiguration(m)...)
		}
	}
	opts.AdviceLines = r.MoveClientsAdvice()
	if r.Status == report.StatusDivergent && r.NextCommand != "" {
		opts.AdviceLines = append(opts.AdviceLines, "Do not restart any member. For a repair plan, run:",
			"  "+r.NextCommand)
	}
	return r.WriteText(w, opts)
}

// SummaryLines returns a status report as the lines that /readyz?verbose appends
// to its checks. They are not escaped.
func SummaryLines(r *report.Report) []string {
	var lines []string
	for _, line := range describeConfiguration(r.Monitoring) {
		lines = append(lines, "monitoring: "+line)
	}
	if scan := r.Monitoring.FullScan; scan != nil {
		lines = append(lines, "monitoring: "+describeFullScan(scan))
	}
	for _, reason := range r.InconclusiveReasons {
		lines = append(lines, "not verified: "+reason.Message)
	}
	for _, warning := range r.Warnings {
		lines = append(lines, "warning: "+warning.Message)
	}
	return append(lines, string(r.Status)+": "+r.Summary)
}

func describeConfiguration(m *report.MonitoringStatus) []string {
	lines := append([]string{}, m.CoverageDescriptions...)
	if m.DivergenceLogLocationText != "" {
		lines = append(lines, m.DivergenceLogLocationText)
	}
	return lines
}

func describeFullScan(scan *report.FullScanStatus) string {
	text := "No full scan has completed yet."
	if !scan.AllKeysVerifiedSince.IsZero() {
		text = "Last full scan: " + formatTime(scan.AllKeysVerifiedSince) + "."
	}
	if scan.InProgress && scan.FractionCompared < 1 {
		text += fmt.Sprintf(" The current scan is about %d%% complete.", int(100*scan.FractionCompared))
	}
	return text
}

func formatTime(t report.Time) string { return t.UTC().Format(time.DateTime) + " UTC" }
