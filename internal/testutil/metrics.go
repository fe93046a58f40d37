package testutil

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A Metric is the entry for one metric family in docs/reference/metrics.md.
type Metric struct {
	IsHistogram bool

	// Labels maps each label to its documented values. A label without values,
	// such as a member ID, can have any value.
	Labels map[string][]string
}

// Allows reports whether the metric has the label, and the label can have the
// value. The empty value is always possible.
func (m Metric) Allows(label, value string) bool {
	values, ok := m.Labels[label]
	return ok && (len(values) == 0 || value == "" || slices.Contains(values, value))
}

var (
	headingPattern = regexp.MustCompile(`(?m)^#+ `)

	// rowPattern matches the first two cells of a table row. The second group
	// is empty unless the second cell is a label value.
	rowPattern = regexp.MustCompile("(?m)^\\| `(\\w+)` \\| (?:`(\\w+)` \\|)?(.*)$")
)

// ReadMetricsReference returns the metric families in the reference at path,
// keyed by name.
func ReadMetricsReference(t *testing.T, path string) map[string]Metric {
	t.Helper()
	doc, err := os.ReadFile(path) //nolint:gosec // the path is a constant in a test
	if err != nil {
		t.Fatal(err)
	}
	sections := map[string]string{}
	for _, section := range headingPattern.Split(string(doc), -1) {
		title, body, _ := strings.Cut(section, "\n")
		sections[title] = body
	}

	var readErrors []string
	for _, row := range rowPattern.FindAllStringSubmatch(sections["Reasons for inconclusive reads"], -1) {
		readErrors = append(readErrors, row[1])
	}

	metrics := map[string]Metric{}
	for title, body := range sections {
		if !strings.HasPrefix(title, "`parallax_") {
			continue
		}
		labels := map[string][]string{}
		for _, row := range rowPattern.FindAllStringSubmatch(body, -1) {
			label, value, meaning := row[1], row[2], row[3]
			values := labels[label]
			if value != "" {
				values = append(values, value)
			}
			if strings.Contains(meaning, "(#reasons-for-inconclusive-reads)") {
				values = append(values, readErrors...)
			}
			labels[label] = values
		}
		metrics[strings.Trim(title, "`")] = Metric{IsHistogram: strings.HasPrefix(body, "\nHistogram."), Labels: labels}
	}
	if len(metrics) < 25 || len(readErrors) == 0 {
		t.Fatalf("found only %d metrics and %d reasons in %s; has its format changed?",
			len(metrics), len(readErrors), path)
	}
	return metrics
}
