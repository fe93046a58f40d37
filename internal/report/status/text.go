package status

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// WriteText writes a status report as "parallax status" prints it.
func WriteText(w io.Writer, r *report.Report, verbose, color bool) error {
	var details, advice []string
	if r.Incident != nil {
		details = append(details, fmt.Sprintf(`Incident %s has been open since %s. "parallax log" lists its findings.`,
			r.Incident.ID, formatTime(r.Incident.OpenedAt)))
		if r.Incident.Drain != nil {
			details = append(details, "Clients: "+describeDrain(r.Incident.Drain)+".")
		}
	}
	if m := r.Monitoring; m != nil {
		details = append(details, fmt.Sprintf("Reported by the %s with PID %d on %s (%s).",
			m.Mode, m.Instance.PID, m.Instance.Host, strings.Join(m.Instance.ListenURLs, ", ")))
		if m.FullScan != nil {
			details = append(details, describeFullScan(m.FullScan))
		}
		advice = append(advice, m.NextStep)
	}
	if r.NextCommand != "" {
		advice = append(advice, "  "+r.NextCommand)
	}
	return r.WriteText(w, report.TextOptions{
		Verbose: verbose, Color: color, VerdictFirst: true, LinesAfterTables: details, AdviceLines: advice,
	})
}

// SummaryLines returns a status report as the lines that /readyz?verbose appends
// to its checks. They are not escaped.
func SummaryLines(r *report.Report) []string {
	var lines []string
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

func describeFullScan(scan *report.FullScanStatus) string {
	text := "No full scan has completed since the members last connected."
	if !scan.AllKeysVerifiedSince.IsZero() {
		text = "Last full scan: " + formatTime(scan.AllKeysVerifiedSince) + "."
	}
	if scan.InProgress && scan.FractionCompared < 1 {
		text += fmt.Sprintf(" The current scan is about %d%% complete.", int(100*scan.FractionCompared))
	}
	return text
}

func formatTime(t report.Time) string { return t.UTC().Format(time.DateTime) + " UTC" }
