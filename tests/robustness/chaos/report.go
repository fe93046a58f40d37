package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/robustness/linearizability"
)

// checksMetric counts the comparisons of sampled keys.
const checksMetric = "parallax_shadow_checks_total"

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
	// linearizability. One connects through Parallax, and the other directly to
	// the members.
	proxiedWorkload, directWorkload linearizability.Report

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

// collectResults updates the report with the environment's current counters,
// and with Parallax's divergence records and metrics.
func (r *report) collectResults(env *chaosEnv) (err error) {
	r.elapsed = time.Since(r.startedAt)
	r.faultCounts = env.faultCounts
	if env.traffic != nil {
		r.requestsSucceeded = env.traffic.Succeeded.Load()
		r.requestsFailed = env.traffic.Failed.Load()
	}

	r.falsePositives = nil
	for _, record := range env.Parallax.Records() {
		r.falsePositives = append(r.falsePositives, string(record.Raw))
	}
	r.violationEvents = nil
	for _, record := range env.Parallax.Violations() {
		if event := string(record.Raw); !strings.Contains(event, parallax.EarlyProgressNotification) {
			r.violationEvents = append(r.violationEvents, event)
		}
	}
	r.parallaxLog = env.Parallax.Log()
	r.watchCounts = env.watchStats.snapshot()
	r.metrics, err = env.Parallax.Metrics(context.Background())
	return err
}

// err returns an error if Parallax reported a false positive or if a workload
// observed a violation of etcd's guarantees.
func (r *report) err() error {
	err := errors.Join(r.proxiedWorkload.Violation, r.directWorkload.Violation, r.checkViolations())
	if n := len(r.falsePositives); n > 0 {
		err = errors.Join(err, fmt.Errorf("%d false positives:\n%s", n, strings.Join(r.falsePositives, "\n")))
	}
	return err
}

// String formats the report as the multi-line summary that the command prints.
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
	writeRow("  direct", "%v", r.directWorkload)
	writeRow("comparisons", "%.0f checks consistent, %.0f divergent; %.0f reads by the scan",
		r.sumMetric(checksMetric, `verdict="consistent"`),
		r.sumMetric(checksMetric, `verdict="divergent"`),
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
