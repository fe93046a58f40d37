package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/linearizability"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// comparisonsMetric counts the comparisons of sampled keys.
const comparisonsMetric = "parallax_shadow_comparisons_total"

// A report accumulates the results of injecting faults into one healthy
// cluster.
type report struct {
	envConfig
	startedAt       time.Time
	elapsed         time.Duration
	numRounds       int
	resourceSamples []resourceSample
	faultCounts     map[string]int // the number of injected faults, by name

	// These count the requests of the background clients, whose responses are
	// not verified.
	requestsSucceeded, requestsFailed int64

	// These are the results of the workloads that are checked for
	// linearizability. One connects through each instance of Parallax, and one
	// directly to the members.
	proxiedWorkload, waitingWorkload, directWorkload linearizability.Report

	// waitingMetrics is the latest scrape of the instance that waits for a majority.
	waitingMetrics map[string]float64

	// checkExitCodes counts the runs of "parallax check" by exit code.
	checkExitCodes map[int]int

	// metrics is the latest scrape of Parallax's metrics.
	metrics map[string]float64

	// falsePositives holds every divergence record that Parallax has logged.
	// The cluster is consistent, so all of them are wrong.
	falsePositives []string

	// violationEvents holds the violations that Parallax has logged, except for
	// early progress notifications.
	violationEvents []string

	rollbacks   []*rollback
	parallaxLog []byte

	// watchCounts counts what the watch clients have exercised, by feature.
	watchCounts map[string]int
}

// sumMetric returns the sum of the named Parallax metric in the latest scrape,
// over the samples that have the given labels.
func (r *report) sumMetric(name string, labels ...string) float64 {
	return parallax.Sum(r.metrics, name, labels...)
}

func (r *report) numScanReads() float64 {
	return r.sumMetric(parallax.MemberRequestsMetric, parallax.ScanLabel, parallax.OKLabel)
}

// numResponses returns how many responses had the given result of --wait-for-majority.
func (r *report) numResponses(result string) float64 {
	return parallax.Sum(r.waitingMetrics, "parallax_majority_responses_total", `result="`+result+`"`)
}

// collectResults updates the report with the environment's current counters,
// and with Parallax's divergence records and metrics.
func (r *report) collectResults(env *chaosEnv) (err error) {
	r.elapsed = time.Since(r.startedAt)
	r.faultCounts = env.faultCounts
	r.requestsSucceeded = env.traffic.Succeeded.Load()
	r.requestsFailed = env.traffic.Failed.Load()

	r.falsePositives = nil
	for _, p := range []*parallax.Process{env.Parallax, env.waitingParallax} {
		// A restore begins one reset, and a second one for the watches that look like kube-apiserver's.
		numAllowedResets := 2 * len(r.rollbacks)
		for _, record := range p.Records() {
			if e := record.Decode(); e.Type == divergencelog.WatchesReset && e.Member == "" && numAllowedResets > 0 {
				numAllowedResets--
			} else {
				r.falsePositives = append(r.falsePositives, string(record.Raw))
			}
		}
	}
	r.violationEvents = nil
	for _, record := range slices.Concat(env.Parallax.Violations(), env.waitingParallax.Violations()) {
		if event := string(record.Raw); !strings.Contains(event, parallax.EarlyProgressNotification) {
			r.violationEvents = append(r.violationEvents, event)
		}
	}
	r.parallaxLog = env.Parallax.Log()
	r.watchCounts = env.watchStats.snapshot()
	if r.waitingMetrics, err = env.waitingParallax.Metrics(context.Background()); err != nil {
		return err
	}
	r.metrics, err = env.Parallax.Metrics(context.Background())
	return err
}

// err returns an error if Parallax reported a false positive or if a workload
// observed a violation of etcd's guarantees.
func (r *report) err() error {
	err := errors.Join(r.proxiedWorkload.Violation, r.directWorkload.Violation, r.checkViolations(),
		r.waitingWorkload.Violation, parallax.CheckNoViolations(r.waitingMetrics, parallax.Durability))
	if n := r.numResponses("withheld"); n > 0 {
		err = errors.Join(err, fmt.Errorf("%.0f responses were withheld", n))
	}
	if n := len(r.falsePositives); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d false positives:\n%s", n, strings.Join(r.falsePositives, "\n")))
	}
	return err
}

// String formats the report as a multi-line summary.
func (r *report) String() string {
	var b strings.Builder
	writeRow := func(label, format string, args ...any) {
		fmt.Fprintf(&b, "  %-15s %s\n", label, fmt.Sprintf(format, args...))
	}
	totalFaults := 0
	for _, n := range r.faultCounts {
		totalFaults += n
	}

	fmt.Fprintf(&b, "healthy chaos: etcd %s, %v, seed %d\n",
		formatVersions(r.versions), r.elapsed.Round(time.Second), r.seed)
	writeRow("faults", "%d: %v", totalFaults, r.faultCounts)
	writeRow("requests", "%d succeeded, %d failed; clients that validate their responses:",
		r.requestsSucceeded, r.requestsFailed)
	writeRow("  Parallax", "%v", r.proxiedWorkload)
	writeRow("  waiting", "%v", r.waitingWorkload)
	writeRow("  direct", "%v", r.directWorkload)
	protected, unprotected := r.numResponses("protected"), r.numResponses("unprotected")
	writeRow("majority", "%.0f responses protected, %.0f unprotected (%.2f%%), %.0f withheld",
		protected, unprotected, 100*unprotected/max(protected+unprotected, 1), r.numResponses("withheld"))
	writeRow("comparisons", "%.0f checks consistent, %.0f divergent; %.0f reads by the scan",
		r.sumMetric(comparisonsMetric, `verdict="consistent"`),
		r.sumMetric(comparisonsMetric, `verdict="divergent"`),
		r.numScanReads())
	writeRow("parallax check", "%d consistent, %d inconclusive",
		r.checkExitCodes[checkExitConsistent], r.checkExitCodes[checkExitInconclusive])
	writeRow("inconclusive", "%v", parallax.InconclusiveByReason(r.metrics))
	writeRow("watches", "%v", r.watchCounts)
	writeRow("guarantees", "authentication enabled: %t", r.auth)
	writeRow("  checked", "%v", parallax.GuaranteeCounts(r.metrics, parallax.GuaranteeChecksMetric))
	writeRow("  skipped", "%v", parallax.GuaranteeCounts(r.metrics, parallax.GuaranteeSkippedMetric))
	writeRow("  violated", "%v; %d caused by %d restores",
		parallax.GuaranteeCounts(r.metrics, parallax.GuaranteeViolationsMetric),
		r.numReportedRollbacks(), len(r.rollbacks))
	for _, line := range r.unreportedRollbacks() {
		writeRow("  not reported", "%s", line)
	}
	writeRow("false positives", "%d", len(r.falsePositives))
	return b.String()
}

// formatVersions returns the distinct etcd versions of a cluster's members, as
// in "3.6.16 and 3.7.3".
func formatVersions(versions []string) string {
	sorted := slices.Sorted(slices.Values(versions))
	return strings.Join(slices.Compact(sorted), " and ")
}

func TestReport_AllowsOnlyViolationsCausedByRestores(t *testing.T) {
	// In each history, "r" is a restore and "v" is a durability violation.
	durability := parallax.GuaranteeViolationsMetric + `{guarantee="durability",reason="other"}`
	for history, wantErr := range map[string]bool{
		"": false, "r": false, "rvrrv": false, "v": true, "vr": true, "rvv": true, "rrvv": true, "rvvr": true,
	} {
		r := &report{metrics: map[string]float64{}}
		for _, event := range history {
			if event == 'r' {
				r.rollbacks = append(r.rollbacks, &rollback{numEarlierViolations: int(r.metrics[durability])})
			} else {
				r.metrics[durability]++
			}
		}
		if err := r.err(); (err != nil) != wantErr {
			t.Errorf("history %q: err() = %v, want an error: %t", history, err, wantErr)
		}
	}

	r := &report{}
	r.metrics = map[string]float64{parallax.GuaranteeViolationsMetric + `{guarantee="watch_order",reason="other"}`: 1}
	if r.err() == nil {
		t.Error("err() = nil, although watch_order was violated")
	}
}

func TestReport_SummarizesRunAndFailures(t *testing.T) {
	const switchLine = `{"msg":"switched to another cluster","reason":"accepted"}`
	r := &report{
		envConfig:   envConfig{versions: []string{"3.7.3", "3.6.16", "3.6.16"}},
		faultCounts: map[string]int{"compact": 1, "delay": 2},
		metrics:     map[string]float64{comparisonsMetric + `{verdict="consistent"}`: 120},
		parallaxLog: []byte(switchLine),
		rollbacks: []*rollback{
			{before: 90, after: 10, recovered: 20},
			{before: 90, after: 20, recovered: 95, logOffset: len(switchLine)},
			{before: 99, after: 30, recovered: 40, logOffset: len(switchLine)},
		},
	}
	r.proxiedWorkload.Add(linearizability.Report{Completed: 7, ErrorCounts: map[string]int{"Unavailable": 1}})
	r.proxiedWorkload.Add(linearizability.Report{Completed: 5, ErrorCounts: map[string]int{"Unavailable": 2}})

	text := r.String()
	for _, want := range []string{
		"etcd 3.6.16 and 3.7.3",
		"3: map[compact:1 delay:2]",
		"12 calls completed",
		"Unavailable:3",
		"120 checks consistent",
		"restore 1, from revision 90 to 10: most voters had been replaced",
		"restore 2, from revision 90 to 20: new writes had reached revision 95",
		"restore 3, from revision 99 to 30: UNEXPLAINED",
		"false positives 0",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("the report does not contain %q:\n%s", want, text)
		}
	}
	if err := r.err(); err != nil {
		t.Errorf("err() = %v for a successful run, want nil", err)
	}

	r.falsePositives = []string{"{}"}
	r.directWorkload.Add(linearizability.Report{Violation: errors.New("read twice")})
	err := r.err()
	require.Error(t, err)
	assert.Contains(t, err.Error(), "1 false positives")
	assert.Contains(t, err.Error(), "read twice")
}
