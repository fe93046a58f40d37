package parallax

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// These metrics count the load that the comparisons put on the members.
const (
	MemberRequestsMetric = "parallax_member_requests_total"
	MemberBytesMetric    = "parallax_member_response_bytes_total"
)

// These labels select series of [MemberRequestsMetric] in [Sum]. The component labels also apply to
// [MemberBytesMetric].
const (
	SamplerLabel  = `component="sampler"`
	ScanLabel     = `component="scan"`
	MonitorLabel  = `component="monitor"`
	MajorityLabel = `component="majority"`
	OKLabel       = `code="OK"`
)

// RestartCheckWaitsMetric counts the client connections that had to wait for Parallax to check a member.
// UncheckedLabel selects the connections that ended up being served by an unchecked member.
const (
	RestartCheckWaitsMetric = "parallax_proxy_restart_check_waits_total"
	UncheckedLabel          = `result="unchecked"`
)

// Metrics scrapes /metrics and returns the samples, keyed by `name{labels}` exactly as they appear
// in the response. It retries failed scrapes for up to 30 seconds.
func (p *Process) Metrics(ctx context.Context) (samples map[string]float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	err = p.WaitMetrics(ctx, "metrics", func(scraped map[string]float64) bool {
		samples = scraped
		return true
	})
	return samples, err
}

// WaitMetrics scrapes /metrics repeatedly until cond returns true. It also
// retries failed scrapes, because a request can time out on an overloaded host.
// The description appears in the returned error.
func (p *Process) WaitMetrics(ctx context.Context, description string, cond func(map[string]float64) bool) error {
	return p.pollWhileRunning(ctx, description, func() error {
		body, err := p.adminGet(ctx, "/metrics")
		if err != nil {
			return err
		}
		samples, err := ParseMetrics(body)
		if err != nil {
			return err
		}
		if !cond(samples) {
			return errors.New("condition not met")
		}
		return nil
	})
}

// ParseMetrics parses the Prometheus text format into a map from `name{labels}`
// to value. It does not support timestamps, which client_golang does not write.
func ParseMetrics(text []byte) (map[string]float64, error) {
	samples := make(map[string]float64)
	for line := range strings.Lines(string(text)) {
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' {
			continue
		}

		// Label values may contain spaces, so the value follows the last space.
		space := strings.LastIndexByte(line, ' ')
		if space < 0 {
			return nil, fmt.Errorf("metrics: line %q has no value", line)
		}
		value, err := strconv.ParseFloat(line[space+1:], 64)
		if err != nil {
			return nil, fmt.Errorf("metrics: line %q: %w", line, err)
		}
		samples[line[:space]] = value
	}
	return samples, nil
}

// Sum returns the sum of the samples of the named metric that have all of the given labels, or 0 if
// no sample matches. Each label is written as in the Prometheus text format:
//
//	Sum(samples, "parallax_shadow_comparisons_total", `verdict="divergent"`)
func Sum(samples map[string]float64, name string, labels ...string) float64 {
	var sum float64
	for series, value := range samples {
		seriesName, seriesLabels, _ := strings.Cut(series, "{")
		if seriesName == name && hasAllLabels(seriesLabels, labels) {
			sum += value
		}
	}
	return sum
}

// hasAllLabels reports whether a comma-separated list of Prometheus labels
// contains each of the wanted labels.
func hasAllLabels(list string, wanted []string) bool {
	for _, label := range wanted {
		if !strings.Contains(","+list, ","+label) {
			return false
		}
	}
	return true
}

// InconclusiveByReason returns the number of inconclusive key comparisons for each
// value of the "reason" label.
func InconclusiveByReason(samples map[string]float64) map[string]int {
	counts := make(map[string]int)
	for series, value := range samples {
		if labels, ok := strings.CutPrefix(series, "parallax_shadow_comparisons_total{"); ok && value > 0 {
			counts[labelValue(labels, "reason")] += int(value)
		}
	}
	delete(counts, "") // conclusive comparisons have no reason
	return counts
}

// MetricsSummary formats Parallax's non-zero labeled metrics, except those of
// the proxy, for use in failure messages. If the scrape fails, it returns the
// error text instead.
func (p *Process) MetricsSummary() string {
	samples, err := p.Metrics(context.Background())
	if err != nil {
		return err.Error()
	}
	var lines []string
	for series, value := range samples {
		if !strings.HasPrefix(series, "parallax_") || strings.HasPrefix(series, "parallax_proxy_") {
			continue
		}
		if strings.Contains(series, "{") && value != 0 {
			lines = append(lines, fmt.Sprint(series, " ", value))
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}
