package outages

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// defaultMaxExtraOutage is how much longer requests may fail through Parallax than
// directly. Parallax waits 10 s for its cluster before it follows another one.
const defaultMaxExtraOutage = 12 * time.Second

// maxSilence is how long a watch through Parallax may receive nothing. It takes up to 3 s
// to detect a stall, 10 s until watches leave, and up to 7 s to close a connection.
const maxSilence = 25 * time.Second

// A measurement is what the clients of one route experienced during a scenario.
type measurement struct {
	outage      time.Duration // the time that the failed writes account for
	isRecovered bool          // writes were succeeding again at the end
	lastErr     error         // the error of the last failed write

	numAcked int
	numLost  int // counted only in protective scenarios

	// These are zero unless the row measures harm.
	harm            load.Harm
	failedCampaigns int

	majority report.MajorityStatus // zero without --wait-for-majority
}

// A result is the outcome of one row.
type result struct {
	row
	direct, haproxy, proxied, waiting measurement
}

// A verdict says whether an instance of Parallax has passed a row.
type verdict string

const (
	verdictOK          verdict = "ok"
	verdictUnprotected verdict = "unprotected" // writes were lost or stalled, but probes were not permitted
	verdictNotMeasured verdict = "FAIL: not measured"
	verdictLostWrites  verdict = "FAIL: lost writes"
	verdictWrongData   verdict = "FAIL: wrong data"
	verdictWithheld    verdict = "FAIL: withheld responses"
	verdictNoRecovery  verdict = "FAIL: no recovery"
	verdictLongOutage  verdict = "FAIL: outage too long"
	verdictNotElected  verdict = "FAIL: campaign failed"
	verdictLongSilence verdict = "FAIL: watch silent too long"
)

func (v verdict) isFailure() bool { return v != verdictOK && v != verdictUnprotected }

// verdict judges the measurement of one instance of Parallax.
func (r result) verdict(m measurement) verdict {
	baseline, harm := r.direct, m.harm
	if r.scenario.abandonsEndpoints {
		baseline = measurement{isRecovered: r.direct.numAcked > 0}
	}
	isLong := m.outage > baseline.outage+cmp.Or(r.scenario.maxExtraOutage, defaultMaxExtraOutage)
	switch {
	case !baseline.isRecovered:
		return verdictNotMeasured
	case m.numLost > 0 && r.auth.permitsProbes(), harm.LostWrites > 0:
		return verdictLostWrites
	case m.majority.Withheld > 0:
		return verdictWithheld
	case !m.isRecovered:
		return verdictNoRecovery
	case harm.WrongReads > 0 || harm.StaleEntries > 0:
		return verdictWrongData
	case isLong && (r.auth.permitsProbes() || !r.scenario.needsProbes):
		return verdictLongOutage
	case m.failedCampaigns > baseline.failedCampaigns && !r.scenario.compacts:
		return verdictNotElected
	case harm.LongestSilence > maxSilence:
		return verdictLongSilence
	case isLong || m.numLost > 0:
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

func (m measurement) formatLost() string {
	return fmt.Sprintf("%s / %d of %d", m.formatOutage(), m.numLost, m.numAcked)
}

func (m measurement) formatHarm() string {
	h := m.harm
	return fmt.Sprintf("%d / %d / %.1f s / %d / %d",
		h.FailedRequests, h.CanceledWatches, h.LongestSilence.Seconds(), h.LostLeases, m.failedCampaigns)
}

// A table has one column for each route.
type table struct {
	caption    string
	includes   func(row) bool
	formatCell func(measurement) string
}

var tables = []table{{
	"Failed requests / canceled watches / longest silence of a watch / lost leases / failed campaigns",
	row.measuresHarm, measurement.formatHarm,
}, {
	"Time for which a writer failed",
	func(r row) bool { return !r.scenario.isProtective }, measurement.formatOutage,
}, {
	"Time for which a writer failed / acknowledged writes that it lost",
	func(r row) bool { return r.scenario.isProtective }, measurement.formatLost,
}}

// formatTables returns the tables that have rows, in Markdown.
func formatTables(etcdVersion string, results []*result) string {
	const header = "| Event | Authentication | Direct | HAProxy | Without the wait | Parallax | " +
		"Unprotected responses | Results |\n|---|---|---|---|---|---|---|---|\n"
	var text strings.Builder
	for _, t := range tables {
		var rows strings.Builder
		for _, r := range results {
			if !t.includes(r.row) {
				continue
			}
			counts := r.waiting.majority
			cells := []string{
				t.formatCell(r.direct), t.formatCell(r.haproxy), t.formatCell(r.proxied), t.formatCell(r.waiting),
				fmt.Sprintf("%d of %d", counts.Unprotected, counts.Protected+counts.Unprotected),
			}
			if r.direct.numAcked == 0 {
				clear(cells)
			}
			fmt.Fprintf(&rows, "| %s | %s | %s | %s / %s |\n",
				r.scenario.title, r.auth.title, strings.Join(cells, " | "), r.verdict(r.proxied), r.verdict(r.waiting))
		}
		if rows.Len() > 0 {
			fmt.Fprintf(&text, "%s (etcd %s):\n\n%s%s\n", t.caption, etcdVersion, header, &rows)
		}
	}
	return text.String()
}

func TestResult_Verdict(t *testing.T) {
	noAuth, withUser, noUser := row{auth: authSetups[0]}, row{auth: authSetups[1]}, row{auth: authSetups[2]}
	recovered := func(seconds time.Duration, numLost int) measurement {
		return measurement{outage: seconds * time.Second, numLost: numLost, isRecovered: true}
	}
	direct := recovered(3, 50)
	withheld := measurement{isRecovered: true, majority: report.MajorityStatus{Withheld: 1}}
	worseBy := func(name string, seconds time.Duration) result {
		rows := allRows()
		i := slices.IndexFunc(rows, func(r row) bool { return r.name() == name })
		return result{row: rows[i], proxied: recovered(3+seconds, 0), direct: direct}
	}
	harmed := func(harm load.Harm) result {
		return result{row: noAuth, proxied: measurement{isRecovered: true, harm: harm}, direct: direct}
	}
	notElected := func(s scenario) result {
		proxied := measurement{isRecovered: true, failedCampaigns: 1}
		return result{row: row{scenario: s}, proxied: proxied, direct: direct}
	}
	moved := func(seconds time.Duration) result {
		stranded := measurement{outage: time.Minute, numAcked: 1}
		return result{row: row{scenario: scenario{abandonsEndpoints: true}},
			proxied: recovered(seconds, 0), direct: stranded}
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
		"withheld":            {result{row: noAuth, proxied: withheld, direct: direct}, verdictWithheld},
		"lost update":         {harmed(load.Harm{LostWrites: 1}), verdictLostWrites},
		"wrong list":          {harmed(load.Harm{WrongReads: 1}), verdictWrongData},
		"stale cache":         {harmed(load.Harm{StaleEntries: 1}), verdictWrongData},
		"silent for 20 s":     {harmed(load.Harm{LongestSilence: 20 * time.Second}), verdictOK},
		"silent for a stall":  {harmed(load.Harm{LongestSilence: stallDuration}), verdictLongSilence},
		"failed campaign":     {notElected(scenario{}), verdictNotElected},
		"compacted campaign":  {notElected(scenario{compacts: true}), verdictOK},
		"moved, 12 s":         {moved(12), verdictOK},
		"moved, 13 s":         {moved(13), verdictLongOutage},
		"no baseline":         {result{row: noAuth, proxied: recovered(0, 0)}, verdictNotMeasured},
	} {
		if got := tc.result.verdict(tc.result.proxied); got != tc.want {
			t.Errorf("%s: verdict is %q, want %q", name, got, tc.want)
		}
		if want := tc.want != verdictOK && tc.want != verdictUnprotected; tc.want.isFailure() != want {
			t.Errorf("%s: isFailure() = %t, want %t", name, !want, want)
		}
	}
}
