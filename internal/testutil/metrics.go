package testutil

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// A Metric is the entry for one metric family in docs/reference/metrics.md.
type Metric struct {
	IsHistogram bool

	// Labels maps each label to its documented values. A label without values,
	// such as a member ID, can have any value.
	Labels map[string][]string
}

// Allows reports whether m has the given label, and the reference permits value for it. The empty
// value is always permitted, and so is any value of a label with no documented values.
func (m Metric) Allows(label, value string) bool {
	values, ok := m.Labels[label]
	return ok && (len(values) == 0 || value == "" || slices.Contains(values, value))
}

var (
	// metricPattern matches a metric's name, its labels, its help, and the nested
	// list that describes its own labels.
	metricPattern = regexp.MustCompile("(?m)^- \\*\\*`(\\w+)`\\*\\*(?: `\\{(.*?)\\}`)?: (.*)\n((?:  .*\n)*)")

	// labelPattern matches a list item with a label and, optionally, its values.
	labelPattern = regexp.MustCompile("(?m)^ *- `(\\w+)(?:=([\\w|]+))?`")

	namePattern = regexp.MustCompile(`\w+`)
)

// parseLabels parses a Markdown list of labels into a map from each label to its documented values.
func parseLabels(list string) map[string][]string {
	labels := map[string][]string{}
	for _, item := range labelPattern.FindAllStringSubmatch(list, -1) {
		labels[item[1]] = append(labels[item[1]], namePattern.FindAllString(item[2], -1)...)
	}
	return labels
}

// ReadMetricsReference returns the metric families in the reference at path,
// keyed by name.
func ReadMetricsReference(t *testing.T, path string) map[string]Metric {
	t.Helper()
	doc, err := os.ReadFile(path)
	require.NoError(t, err)
	_, commonList, _ := strings.Cut(string(doc), "\n## Common labels\n")
	common := parseLabels(commonList)

	metrics := map[string]Metric{}
	for _, entry := range metricPattern.FindAllStringSubmatch(string(doc), -1) {
		name, labelNames, help, labels := entry[1], entry[2], entry[3], parseLabels(entry[4])
		for _, label := range namePattern.FindAllString(labelNames, -1) {
			if _, ok := labels[label]; !ok {
				labels[label] = common[label]
			}
		}
		metrics[name] = Metric{IsHistogram: strings.HasSuffix(help, "This is a histogram."), Labels: labels}
	}
	if len(metrics) < 25 || len(common["verdict"]) == 0 {
		t.Fatalf("found only %d metrics and the common labels %v in %s; has its format changed?",
			len(metrics), common, path)
	}
	return metrics
}
