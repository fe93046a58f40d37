package status

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// WriteText writes a status report as "parallax status" prints it. Only Verbose, Color
// and Width are taken from opts.
func WriteText(w io.Writer, r *report.Report, opts report.TextOptions) error {
	var details []string
	if r.Monitoring != nil && r.Incident != nil && len(r.Differences) > 0 && !opts.Verbose {
		details = append(details, fmt.Sprintf(`For the differences in incident %s, use --verbose or "%s".`,
			r.Incident.ID, r.Monitoring.LogCommand))
	}

	opts.VerdictFirst = true
	opts.LinesAfterTables = details
	return r.WriteText(w, opts)
}

// SummaryLines formats r, which must come from [Build], as the lines that /readyz?verbose appends
// to its readiness checks. The caller must escape them.
func SummaryLines(r *report.Report) []string {
	var lines []string
	details := r.Monitoring.Activity
	if r.Incident != nil {
		details = r.Incident.Details
	}
	if clients := r.Monitoring.Clients; clients != nil {
		safety := report.Detail{Label: "Safety", Text: clients.Headline + ". " + clients.Summary}
		details = slices.Concat(details, []report.Detail{safety}, clients.Details)
	}

	for _, line := range details {
		lines = append(lines, strings.ToLower(line.Label)+": "+line.Text)
	}
	for _, reason := range r.InconclusiveReasons {
		lines = append(lines, strings.ToLower(reason.Code.ReasonLabel())+": "+reason.Message)
	}
	for _, warning := range r.Warnings {
		lines = append(lines, "warning: "+warning.Message)
	}
	return append(lines, string(r.Status)+": "+r.Summary)
}

// describeActivity returns the "Compared" and "Last scan" lines, which show the operator that the
// comparisons are really running.
func describeActivity(m *report.MonitoringStatus, now time.Time) []report.Detail {
	lines := []report.Detail{{Label: "Compared", Text: report.Plural(m.RecentKeys, "key") + " in the last hour"}}
	scan := m.FullScan
	if scan == nil {
		return lines
	}

	if scan.AllKeysVerifiedSince.IsZero() && scan.Keys > 0 {
		// A scan has finished, but a member either missed it or has reconnected since, possibly
		// with different data.
		text := report.Plural(scan.Keys, "key") + "; it has to be repeated with all members connected"
		return append(lines, report.Detail{Label: "Last scan", Text: text})
	}

	text := "none since the members last connected"
	if !scan.AllKeysVerifiedSince.IsZero() {
		text = report.Plural(scan.Keys, "key") + ", " + formatAge(now.Sub(scan.AllKeysVerifiedSince.Time))
	}

	// InProgress can stay set after all keys have been covered, for example while the members are
	// still in doubt. Don't describe that as a scan that is 100% complete.
	if scan.InProgress && scan.FractionCompared < 1 {
		text += fmt.Sprintf("; the current scan is about %d%% complete", int(100*scan.FractionCompared))
	}
	return append(lines, report.Detail{Label: "Last scan", Text: text})
}
