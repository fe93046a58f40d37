package outages

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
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
	case !r.direct.isRecovered:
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
func formatTables(etcdVersion string, results []*result) string {
	var operations, protective [][]string
	for _, r := range results {
		figures := []string{r.proxied.formatOutage(), r.direct.formatOutage()}
		table := &operations
		if r.scenario.isProtective {
			figures = append(figures, r.proxied.formatLost(), r.direct.formatLost())
			table = &protective
		}
		if r.direct.numAcked == 0 {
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

func TestResult_Verdict(t *testing.T) {
	noAuth, withUser, noUser := row{auth: authSetups[0]}, row{auth: authSetups[1]}, row{auth: authSetups[2]}
	recovered := func(seconds time.Duration, numLost int) measurement {
		return measurement{outage: seconds * time.Second, numLost: numLost, isRecovered: true}
	}
	direct := recovered(3, 50)
	worseBy := func(name string, seconds time.Duration) result {
		rows := allRows()
		i := slices.IndexFunc(rows, func(r row) bool { return r.name() == name })
		return result{row: rows[i], proxied: recovered(3+seconds, 0), direct: direct}
	}

	for name, tc := range map[string]struct {
		result result
		want   verdict
	}{
		"12 s worse":          {result{row: noAuth, proxied: recovered(15, 0), direct: direct}, verdictOK},
		"13 s worse":          {result{row: noAuth, proxied: recovered(16, 0), direct: direct}, verdictLongOutage},
		"13 s worse, no user": {result{row: noUser, proxied: recovered(16, 1), direct: direct}, verdictLongOutage},
		"hung, 3 s worse":     {worseBy("hung/no-user", 3), verdictOK},
		"hung, 4 s worse":     {worseBy("hung/no-user", 4), verdictLongOutage},
		"defragment, user":    {worseBy("defragment/with-user", 20), verdictLongOutage},
		"defragment, no user": {worseBy("defragment/no-user", 20), verdictUnprotected},
		"no recovery":         {result{row: noAuth, direct: direct}, verdictNoRecovery},
		"lost write":          {result{row: noAuth, proxied: recovered(0, 1), direct: direct}, verdictLostWrites},
		"lost write, user":    {result{row: withUser, proxied: recovered(0, 1), direct: direct}, verdictLostWrites},
		"lost write, no user": {result{row: noUser, proxied: recovered(0, 1), direct: direct}, verdictUnprotected},
		"no baseline":         {result{row: noAuth, proxied: recovered(0, 0)}, verdictNotMeasured},
	} {
		if got := tc.result.verdict(); got != tc.want {
			t.Errorf("%s: verdict is %q, want %q", name, got, tc.want)
		}
		if want := tc.want != verdictOK && tc.want != verdictUnprotected; tc.want.isFailure() != want {
			t.Errorf("%s: isFailure() = %t, want %t", name, !want, want)
		}
	}
}
