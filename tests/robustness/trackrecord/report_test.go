package trackrecord

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// A trialResult is the outcome of a test case or of its control.
type trialResult struct {
	hasRun, hasFailed bool
	detections        []timedDetection

	// etcdAlarm describes which members etcd's own corruption check raised an
	// alarm for. It is empty if that check was not run.
	etcdAlarm string

	// anomaly describes the incorrect response that a client received, if the
	// test case violates an API guarantee.
	anomaly string
}

// resultsByName maps the name of each test case and control to its result.
type resultsByName map[string]*trialResult

// markdownTables returns one table of divergences and one of violations, with a row
// for each test case that has run.
func (r resultsByName) markdownTables(cases []testCase) string {
	const header = "| Case | Bug | Trigger | Parallax reported | After | %s | Control |\n" +
		"|---|---|---|---|---|---|---|\n"
	var divergences, violations strings.Builder
	fmt.Fprintf(&divergences, header, "etcd's own alarm named")
	fmt.Fprintf(&violations, header, "The client received")
	for _, tc := range cases {
		result := r[tc.name()]
		if !result.hasRun {
			continue
		}
		var latencies []string
		for _, detection := range result.detections {
			latencies = append(latencies, formatLatency(detection.latency))
		}
		table, detail := &divergences, cmp.Or(result.etcdAlarm, "not asked")
		if tc.violation != nil {
			table, detail = &violations, result.anomaly
		}
		fmt.Fprintf(table, "| %s | %s | %s | %s | %s | %s | %s |\n", tc.name(), formatBug(tc), tc.description,
			formatReports(tc, result), strings.Join(latencies, "; "), detail, r.formatControl(tc))
	}
	return divergences.String() + "\n" + violations.String()
}

func formatReports(tc testCase, result *trialResult) string {
	switch {
	case result.hasFailed:
		return "**failed**"
	case tc.violation != nil:
		return fmt.Sprintf("`%s`: `%s`", tc.violation.guarantee, tc.violation.reason)
	case tc.latentDamage != "":
		return fmt.Sprintf("`parallax check`: `%s`, and no member exits", tc.latentDamage)
	}

	var texts []string
	for _, detection := range result.detections {
		texts = append(texts, formatDetection(detection.Detection))
	}
	if tc.checkPrefix != "" {
		texts = append(texts, "`parallax check`: exit 1")
	}
	return strings.Join(texts, "; ")
}

func formatDetection(d inject.Detection) string {
	member := "and the member"
	if d.AttributedTo == "" {
		member = "but no member"
	}
	switch {
	case d.KeyPrefix == "":
		return fmt.Sprintf("`%s` %s", d.Category, member)
	case d.NumKeys == 1:
		return "the key " + member
	}
	return fmt.Sprintf("%d keys %s", d.NumKeys, member)
}

func (r resultsByName) formatControl(tc testCase) string {
	control := r[cmp.Or(tc.controlName(), tc.name())]
	switch {
	case !control.hasRun:
		return "not run"
	case control.hasFailed:
		return "**failed**"
	case tc.etcdIssue == "":
		return "without the fault: silent"
	}
	return tc.fixedVersion + ": silent"
}

// formatBug returns the table cell that links to the etcd issue of a test case.
// GitHub redirects the link if the number is that of a pull request.
func formatBug(tc testCase) string {
	if tc.etcdIssue == "" {
		return "injected"
	}
	return fmt.Sprintf("[%s](https://github.com/etcd-io/etcd/issues/%[1]s)", tc.etcdIssue)
}

// formatLatency formats d in milliseconds if it is less than a second, and in
// seconds otherwise.
func formatLatency(d time.Duration) string {
	if d < time.Second {
		return fmt.Sprintf("%d ms", d.Milliseconds())
	}
	return fmt.Sprintf("%.1f s", d.Seconds())
}
