package main

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// err returns an error that lists the test cases and controls with at least one
// failed trial, or nil if all trials passed.
func (r resultsByName) err() error {
	var failures []string
	for name, results := range r {
		if numFailed := len(results) - countPassed(results); numFailed > 0 {
			failures = append(failures, fmt.Sprintf("%s (%d of %d rounds)", name, numFailed, len(results)))
		}
	}
	if len(failures) == 0 {
		return nil
	}
	slices.Sort(failures)
	return fmt.Errorf("%d test cases and controls failed: %s", len(failures), strings.Join(failures, ", "))
}

func countPassed(results []trialResult) int {
	n := 0
	for _, result := range results {
		if result.err == nil {
			n++
		}
	}
	return n
}

// markdownTables formats the results with one row per test case, in the form
// that docs/design/measurements.md quotes. Divergences and violations of API
// guarantees have separate tables.
func (r resultsByName) markdownTables(cases []testCase) string {
	var divergences, violations []testCase
	for _, tc := range cases {
		if tc.violation == nil {
			divergences = append(divergences, tc)
		} else {
			violations = append(violations, tc)
		}
	}

	var tables []string
	if len(divergences) > 0 {
		tables = append(tables, r.divergenceTable(divergences))
	}
	if len(violations) > 0 {
		tables = append(tables, r.violationTable(violations))
	}
	return strings.Join(tables, "\n")
}

// violationTable formats the results of test cases that violate an API
// guarantee. It shows what the client received in the last successful round.
func (r resultsByName) violationTable(cases []testCase) string {
	var b strings.Builder
	b.WriteString("| Bug | etcd | Trigger | The client received | Parallax reported | Delay | Control | Command |\n" +
		"|---|---|---|---|---|---|---|---|\n")
	for _, tc := range cases {
		results := r[tc.name()]
		var anomaly, delay string
		var latencies []time.Duration
		for _, result := range results {
			if result.err == nil {
				anomaly = result.anomaly
				latencies = append(latencies, result.detections[0].latency)
			}
		}
		if len(latencies) > 0 {
			delay = formatMedianAndMax(latencies)
		}

		reported := fmt.Sprintf("`%s`: `%s` (%d of %d)",
			tc.violation.guarantee, tc.violation.reason, len(latencies), len(results))
		if len(latencies) < len(results) || len(results) == 0 {
			reported = fmt.Sprintf("**failed in %d of %d rounds**", len(results)-len(latencies), len(results))
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %s | %s | %s | `make track-record ONLY=%s` |\n",
			formatBug(tc), tc.version, tc.description, anomaly, reported, delay, r.formatControl(tc), tc.name())
	}
	return b.String()
}

// formatBug returns the table cell that links to the etcd issue of a test case.
// GitHub redirects the link if the number is that of a pull request.
func formatBug(tc testCase) string {
	if tc.etcdIssue == "" {
		return "injected"
	}
	return fmt.Sprintf("[%s](https://github.com/etcd-io/etcd/issues/%[1]s)", tc.etcdIssue)
}

// divergenceTable formats the results of test cases that make a member diverge.
func (r resultsByName) divergenceTable(cases []testCase) string {
	var b strings.Builder
	b.WriteString("| bug | etcd | how it was brought about | what Parallax said | after | " +
		"whom etcd's own alarm named | control | show it |\n|---|---|---|---|---|---|---|---|\n")
	for _, tc := range cases {
		findings, latencies := r.formatDetections(tc)
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %s | %s | %s | `make track-record ONLY=%s` |\n",
			formatBug(tc), tc.version, tc.description, findings, latencies,
			r.formatEtcdAlarm(tc), r.formatControl(tc), tc.name())
	}
	return b.String()
}

// formatDetections summarizes all rounds of a test case as two table cells:
// what Parallax reported for each expected finding, and the median and maximum
// time that this took.
func (r resultsByName) formatDetections(tc testCase) (findingsCell, latenciesCell string) {
	results := r[tc.name()]
	var findingTexts, latencyTexts []string
	for i, finding := range tc.Findings {
		var latencies []time.Duration
		maxKeys, numUnattributed := 0, 0
		for _, result := range results {
			// Skip a round that missed this finding. A miss also shifts the
			// later detections of that round, so those may be skipped too.
			if i >= len(result.detections) || result.detections[i].Category != finding.Category {
				continue
			}
			detection := result.detections[i]
			latencies = append(latencies, detection.latency)
			maxKeys = max(maxKeys, detection.NumKeys)
			if detection.AttributedTo == "" {
				numUnattributed++
			}
		}
		if len(latencies) == 0 {
			continue
		}

		text := formatFinding(finding, maxKeys)
		if numUnattributed > 0 {
			text += fmt.Sprintf(" (not by name in %d of %d)", numUnattributed, len(latencies))
		}
		findingTexts = append(findingTexts, text)
		latencyTexts = append(latencyTexts, formatMedianAndMax(latencies))
	}
	if tc.latentDamage != "" {
		findingTexts = append(findingTexts, fmt.Sprintf("`parallax check`: `%s`, and no member exits", tc.latentDamage))
		latencyTexts = append(latencyTexts, "on request")
	}
	if tc.checkPrefix != "" {
		findingTexts = append(findingTexts, "`parallax check`: exit 1")
	}

	latenciesCell = strings.Join(latencyTexts, "; ")
	numPassed := countPassed(results)
	if numPassed < len(results) || numPassed == 0 {
		return fmt.Sprintf("**missed: right in %d of %d rounds**", numPassed, len(results)), latenciesCell
	}
	return strings.Join(findingTexts, "; ") + fmt.Sprintf(" (%d of %d)", numPassed, len(results)), latenciesCell
}

// formatEtcdAlarm returns the table cell that describes how etcd's own
// corruption check reacted. That check is run in at most one round.
func (r resultsByName) formatEtcdAlarm(tc testCase) string {
	for _, result := range r[tc.name()] {
		if result.etcdAlarm != "" {
			return result.etcdAlarm
		}
	}
	return "not asked"
}

// formatFinding describes a detected finding that covered numKeys divergent
// keys.
func formatFinding(finding inject.ExpectedFinding, numKeys int) string {
	switch {
	case finding.KeyPrefix == "":
		return fmt.Sprintf("the member, by its `%s`", finding.Category)
	case numKeys == 1:
		return "key and member"
	}
	return fmt.Sprintf("%d keys, and the member", numKeys)
}

// formatControl returns the table cell that summarizes the control runs of a
// test case.
func (r resultsByName) formatControl(tc testCase) string {
	name := tc.controlName()
	if name == "" {
		// The control is part of the trial, so a false positive would have
		// failed the test case.
		return "before, the same without the edit: silent"
	}

	results := r[name]
	numPassed := countPassed(results)
	if numPassed < len(results) || numPassed == 0 {
		return fmt.Sprintf("%s: **failed: silent in %d of %d rounds**", tc.fixedVersion, numPassed, len(results))
	}
	if tc.fixedVersion == tc.version {
		return "without the fault: silent"
	}
	return tc.fixedVersion + ": silent"
}

// formatMedianAndMax formats the median of the latencies, followed by their
// maximum if there is more than one. It sorts the slice, which must not be
// empty.
func formatMedianAndMax(latencies []time.Duration) string {
	slices.Sort(latencies)
	text := formatLatency(latencies[len(latencies)/2])
	if len(latencies) > 1 {
		text += " (at most " + formatLatency(latencies[len(latencies)-1]) + ")"
	}
	return text
}

// formatLatency formats d in milliseconds if it is less than a second, and in
// seconds otherwise.
func formatLatency(d time.Duration) string {
	if d < time.Second {
		return fmt.Sprintf("%d ms", d.Milliseconds())
	}
	return fmt.Sprintf("%.1f s", d.Seconds())
}
