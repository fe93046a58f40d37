package main

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"
)

// defaultMaxExtraOutage is how much longer requests may fail through Parallax than
// directly. Parallax waits 10 s for its cluster before it follows another one.
const defaultMaxExtraOutage = 12 * time.Second

// A measurement is what one client experienced during a scenario.
type measurement struct {
	outage      time.Duration // the time that the failed writes account for
	isRecovered bool          // writes were succeeding again at the end
	lastErr     error         // the error of the last failed write

	numAcked int
	numLost  int // counted only in protective scenarios
}

// A result is the outcome of one row.
type result struct {
	row
	proxied, direct measurement

	err    error  // why the row could not be measured, if it could not
	logDir string // where the logs were kept, if the row failed
}

// A verdict is the last column of a row.
type verdict string

const (
	verdictOK          verdict = "ok"
	verdictUnprotected verdict = "unprotected" // writes were lost or stalled, but probes were not permitted
	verdictNotMeasured verdict = "FAIL: not measured"
	verdictLostWrites  verdict = "FAIL: lost writes"
	verdictNoRecovery  verdict = "FAIL: no recovery"
	verdictLongOutage  verdict = "FAIL: outage too long"
)

func (v verdict) isFailure() bool { return v != verdictOK && v != verdictUnprotected }

func (r result) verdict() verdict {
	isLong := r.proxied.outage > r.direct.outage+cmp.Or(r.scenario.maxExtraOutage, defaultMaxExtraOutage)
	switch {
	case r.err != nil || !r.direct.isRecovered:
		return verdictNotMeasured
	case r.proxied.numLost > 0 && r.auth.permitsProbes():
		return verdictLostWrites
	case !r.proxied.isRecovered:
		return verdictNoRecovery
	case isLong && (r.auth.permitsProbes() || !r.scenario.needsProbes):
		return verdictLongOutage
	case isLong || r.proxied.numLost > 0:
		return verdictUnprotected
	}
	return verdictOK
}

// progressLine summarizes the result. For a failure, it adds the errors and the
// location of the logs.
func (r result) progressLine() string {
	line := fmt.Sprintf("%s: %s", r.name(), r.verdict())
	if r.err != nil {
		return fmt.Sprintf("%s: %v (logs: %s)", line, r.err, r.logDir)
	}
	line += fmt.Sprintf(" (%s through Parallax, %s directly)", r.proxied.formatOutage(), r.direct.formatOutage())
	if r.verdict().isFailure() {
		line += fmt.Sprintf("; last error through Parallax: %v; directly: %v (logs: %s)",
			r.proxied.lastErr, r.direct.lastErr, r.logDir)
	}
	return line
}

func (m measurement) formatOutage() string {
	text := fmt.Sprintf("%.1f s", m.outage.Seconds())
	if !m.isRecovered {
		return "over " + text
	}
	return text
}

func (m measurement) formatLost() string { return fmt.Sprintf("%d of %d", m.numLost, m.numAcked) }

// formatTables returns one Markdown table for the operations and one for the
// protective scenarios, omitting a table without rows.
// docs/design/measurements.md quotes the output.
func formatTables(etcdVersion string, results []result) string {
	var operations, protective [][]string
	for _, r := range results {
		figures := []string{r.proxied.formatOutage(), r.direct.formatOutage()}
		table := &operations
		if r.scenario.isProtective {
			figures = append(figures, r.proxied.formatLost(), r.direct.formatLost())
			table = &protective
		}
		if r.err != nil {
			clear(figures)
		}
		cells := append([]string{r.scenario.title, r.auth.title}, figures...)
		*table = append(*table, append(cells, string(r.verdict())))
	}

	var tables []string
	if len(operations) > 0 {
		tables = append(tables, formatTable(operations, "Operation (etcd "+etcdVersion+")", "Authentication",
			"Failed through Parallax", "Failed directly", "Result"))
	}
	if len(protective) > 0 {
		tables = append(tables, formatTable(protective, "Mistake (etcd "+etcdVersion+")", "Authentication",
			"Failed through Parallax", "Failed directly", "Lost through Parallax", "Lost directly", "Result"))
	}
	return strings.Join(tables, "\n")
}

func formatTable(rows [][]string, header ...string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "| %s |\n|%s\n", strings.Join(header, " | "), strings.Repeat("---|", len(header)))
	for _, cells := range rows {
		fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | "))
	}
	return b.String()
}

// checkResults returns an error that names the failed rows, if there are any.
func checkResults(results []result) error {
	var failed []string
	for _, r := range results {
		if r.verdict().isFailure() {
			failed = append(failed, r.name())
		}
	}
	if len(failed) > 0 {
		return errors.New("failed rows: " + strings.Join(failed, ","))
	}
	return nil
}
