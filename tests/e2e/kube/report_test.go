package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// A result holds the measurements for one connection mode.
type result struct {
	mode             connectionMode
	numObjects       int // number of workload objects that exist at the end
	updatesPerSecond float64
	apiServerMetrics map[string]float64

	// The following fields are empty in direct mode.
	proxyIdleMemory process.Memory // Parallax's memory use before the workload
	proxyUsage      string         // Parallax's memory and CPU use, formatted for the report

	// missingNodeSummary is the text that testMissingNode returned, if it ran.
	missingNodeSummary string
}

// sumMetric returns the sum of the series of a kube-apiserver metric that have
// the given labels.
func (r result) sumMetric(name string, labels ...string) float64 {
	return parallax.Sum(r.apiServerMetrics, name, labels...)
}

// Names of kube-apiserver metrics.
const (
	etcdRequestsMetric = "etcd_requests_total"
	etcdErrorsMetric   = "etcd_request_errors_total"
	etcdLatencyMetric  = "etcd_request_duration_seconds"
)

// collectMetrics stores kube-apiserver's metrics in r. Unless proxy is nil, it
// also stores Parallax's resource usage, and returns an error if Parallax has
// reported a divergence or a violation.
func (r *result) collectMetrics(ctx context.Context, w *workload, proxy *parallaxProxy) error {
	status, body, err := w.send(ctx, http.MethodGet, "/metrics", nil)
	if err != nil || status != http.StatusOK {
		return errors.Join(err, fmt.Errorf("/metrics: status %d", status))
	}
	r.apiServerMetrics, err = parallax.ParseMetrics(body)
	if err != nil {
		return err
	}
	if proxy == nil {
		return nil
	}

	memory, memoryErr := process.ReadMemory(proxy.process.PID())
	cpuTime, cpuErr := process.CPU(proxy.process.PID())
	cpuPercent := 100 * cpuTime.Seconds() / time.Since(proxy.startedAt).Seconds()
	r.proxyUsage = fmt.Sprintf("%d, %d MiB; %.0f %% of a core", r.proxyIdleMemory.RSS>>20, memory.RSS>>20, cpuPercent)
	return errors.Join(memoryErr, cpuErr, proxy.checkNoDivergence(), proxy.checkGuarantees(ctx))
}

// columnTitles holds the report's column heading for each connection mode.
var columnTitles = map[connectionMode]string{
	modeDirect: "directly",
	modeHTTPS:  "through Parallax, https",
	modeUnix:   "through Parallax, unix socket, with the reference watch",
}

// formatReport returns a Markdown table with one column per result, followed by
// the summary of testMissingNode. docs/design/measurements.md quotes the output.
func formatReport(results []result) string {
	var b strings.Builder
	writeRow := func(title string, formatCell func(r result) string) {
		b.WriteString("| " + title + " |")
		for _, r := range results {
			b.WriteString(" " + formatCell(r) + " |")
		}
		b.WriteString("\n")
	}

	writeRow("kube-apiserver → etcd", func(r result) string { return columnTitles[r.mode] })
	b.WriteString("|---|" + strings.Repeat("---|", len(results)) + "\n")
	writeRow("objects in the end, each as it should be", func(r result) string { return fmt.Sprint(r.numObjects) })
	writeRow("its requests to etcd; errors", func(r result) string {
		return fmt.Sprintf("%.0f; %.0f", r.sumMetric(etcdRequestsMetric), r.sumMetric(etcdErrorsMetric))
	})
	writeRow("its latency of etcd in the mean: get, list, create, update, delete", formatMeanLatencies)
	writeRow("updates a second, eight clients", func(r result) string {
		return fmt.Sprintf("%.0f", r.updatesPerSecond)
	})
	writeRow("Parallax: memory before there is work, and after it; CPU", func(r result) string { return r.proxyUsage })
	return b.String() + results[len(results)-1].missingNodeSummary
}

// formatMeanLatencies lists the mean latency of kube-apiserver's etcd requests
// for each operation, in milliseconds.
func formatMeanLatencies(r result) string {
	var means []string
	for _, operation := range []string{"get", "list", "create", "update", "delete"} {
		label := fmt.Sprintf("operation=%q", operation)
		totalSeconds := r.sumMetric(etcdLatencyMetric+"_sum", label)
		count := r.sumMetric(etcdLatencyMetric+"_count", label)
		means = append(means, fmt.Sprintf("%.1f", 1000*totalSeconds/count))
	}
	return strings.Join(means, ", ") + " ms"
}

// compareResults returns an error if any mode had many more failed requests or
// a different number of objects than direct mode. Latency and throughput are
// reported but never fail the test.
func compareResults(results []result) error {
	var errs []error
	direct := results[0]
	directErrors := direct.sumMetric(etcdErrorsMetric)
	for _, r := range results {
		// Killing a member makes some requests fail in every mode. Allow twice
		// as many failures as in direct mode, plus 1% of all requests.
		numErrors := r.sumMetric(etcdErrorsMetric)
		numRequests := r.sumMetric(etcdRequestsMetric)
		if numErrors > 2*directErrors+numRequests/100 {
			errs = append(errs, fmt.Errorf("%s: %v of %v etcd requests failed, compared with %v of %v in %s mode",
				r.mode, numErrors, numRequests, directErrors, direct.sumMetric(etcdRequestsMetric), direct.mode))
		}

		if r.numObjects != direct.numObjects {
			errs = append(errs, fmt.Errorf("%s: %d objects remain, compared with %d in %s mode",
				r.mode, r.numObjects, direct.numObjects, direct.mode))
		}
	}
	return errors.Join(errs...)
}
