package deploy

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// commonLabels may be used with any metric. Prometheus adds job, instance, pod and node,
// and etcd_cluster is the value of --cluster-name or else the cluster ID.
var commonLabels = []string{"etcd_cluster", "job", "instance", "pod", "node"}

// exportedMetrics returns, by name, the metrics that result from scraping
// Parallax: those in the reference, the Go and process metrics, "up" and "ALERTS".
func exportedMetrics(t *testing.T) map[string]testutil.Metric {
	t.Helper()
	metrics := map[string]testutil.Metric{
		"up":     {},
		"ALERTS": {Labels: map[string][]string{"alertname": nil, "alertstate": nil}},
	}
	for name, info := range testutil.ReadMetricsReference(t, "../docs/reference/metrics.md") {
		metrics[name] = info
		if info.IsHistogram {
			metrics[name+"_count"] = info
			metrics[name+"_sum"] = info
			info.Labels = maps.Clone(info.Labels)
			info.Labels["le"] = nil
			metrics[name+"_bucket"] = info
		}
	}

	registry := prometheus.NewRegistry()
	registry.MustRegister(
		collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	)
	families, err := registry.Gather()
	require.NoError(t, err)
	for _, family := range families {
		metrics[family.GetName()] = testutil.Metric{}
	}
	return metrics
}

// Patterns for the elements of a PromQL expression.
var (
	stringPattern      = regexp.MustCompile(`"[^"]*"`)
	numberPattern      = regexp.MustCompile(`\b\d[\w.]*`) // also matches durations, as in "offset 1h"
	timeRangePattern   = regexp.MustCompile(`\[[^\]]*\]`)
	groupingPattern    = regexp.MustCompile(`\b(?:by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)`)
	identifierPattern  = regexp.MustCompile(`[a-zA-Z_:][a-zA-Z0-9_:]*`)
	selectorPattern    = regexp.MustCompile(`([a-zA-Z_:][a-zA-Z0-9_:]*)\s*\{([^}]*)\}`)
	matcherListPattern = regexp.MustCompile(`\{[^}]*\}`)
	matcherPattern     = regexp.MustCompile(`(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"`)
)

// promQLKeywords are identifiers that are neither metrics nor functions.
var promQLKeywords = []string{
	"and", "or", "unless", "offset", "bool", "by", "on", "without", "ignoring", "group_left", "group_right",
}

// A parsedQuery lists the metrics and labels that a PromQL expression refers to.
type parsedQuery struct {
	metrics        []string
	groupingLabels []string            // labels in clauses such as by (...) and on (...)
	matchers       map[string][]string // "label=value" pairs, keyed by metric name
}

// parseQuery extracts the metrics and labels from a PromQL expression. It only
// tokenizes the expression; "make test-deploy" checks the syntax with promtool.
func parseQuery(expr string) parsedQuery {
	query := parsedQuery{matchers: map[string][]string{}}
	for _, selector := range selectorPattern.FindAllStringSubmatch(expr, -1) {
		metric := selector[1]
		for _, matcher := range matcherPattern.FindAllStringSubmatch(selector[2], -1) {
			query.matchers[metric] = append(query.matchers[metric], matcher[1]+"="+matcher[2])
		}
	}

	rest := stringPattern.ReplaceAllString(expr, `""`)
	rest = timeRangePattern.ReplaceAllString(rest, "")
	rest = matcherListPattern.ReplaceAllString(rest, "")
	for _, clause := range groupingPattern.FindAllStringSubmatch(rest, -1) {
		query.groupingLabels = append(query.groupingLabels, identifierPattern.FindAllString(clause[1], -1)...)
	}

	// Each remaining identifier is a function, a keyword or a metric.
	rest = groupingPattern.ReplaceAllString(rest, " ")
	rest = numberPattern.ReplaceAllString(rest, " ")
	for _, span := range identifierPattern.FindAllStringIndex(rest, -1) {
		name := rest[span[0]:span[1]]
		isFunction := strings.HasPrefix(strings.TrimSpace(rest[span[1]:]), "(")
		if !isFunction && !slices.Contains(promQLKeywords, name) {
			query.metrics = append(query.metrics, name)
		}
	}
	return query
}

// validateQuery returns a message for each metric, label or label value that a
// PromQL expression uses but that is not in known.
func validateQuery(expr string, known map[string]testutil.Metric) (problems []string) {
	query := parseQuery(expr)
	if len(query.metrics) == 0 {
		return []string{"the query uses no metric"}
	}

	availableLabels := slices.Clone(commonLabels)
	for _, name := range query.metrics {
		info, ok := known[name]
		if !ok {
			problems = append(problems, fmt.Sprintf("unknown metric %s", name))
		}
		availableLabels = slices.AppendSeq(availableLabels, maps.Keys(info.Labels))

		for _, matcher := range query.matchers[name] {
			label, alternatives, _ := strings.Cut(matcher, "=")
			if slices.Contains(commonLabels, label) {
				continue
			}
			if !info.Allows(label, "") {
				problems = append(problems, fmt.Sprintf("%s has no label %s", name, label))
				continue
			}
			for value := range strings.SplitSeq(alternatives, "|") {
				if !info.Allows(label, value) {
					problems = append(problems, fmt.Sprintf("undocumented value %q for %s of %s", value, label, name))
				}
			}
		}
	}

	for _, label := range query.groupingLabels {
		if !slices.Contains(availableLabels, label) {
			problems = append(problems, fmt.Sprintf("unknown grouping label %s", label))
		}
	}
	return problems
}

// The dashboard and rule tests rely on validateQuery, so check that it can fail.
func TestValidateQuery_ReportsUnknownMetricsAndLabels(t *testing.T) {
	known := map[string]testutil.Metric{
		"a_total": {Labels: map[string][]string{"reason": {"queue", "panic"}}},
		"b":       {},
	}
	for _, tt := range []struct{ expr, want string }{
		{`sum by (reason) (rate(a_total{reason="queue", job="x"}[5m])) > 1e3 or b offset 1h`, ""},
		{`rate(c_total[5m])`, "unknown metric c_total"},
		{`b * on (job) group_left (version) up`, "unknown metric up; unknown grouping label version"},
		{`a_total{raeson=~"queue"}`, "a_total has no label raeson"},
		{`a_total{reason=~"queue|cue"}`, `undocumented value "cue" for reason of a_total`},
		{`max without (member) (b)`, "unknown grouping label member"},
		{`vector(1)`, "the query uses no metric"},
		{`histogram_quantile(0.9, sum by (le) (b)) `, "unknown grouping label le"},
	} {
		if got := strings.Join(validateQuery(tt.expr, known), "; "); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.expr, got, tt.want)
		}
	}
}
