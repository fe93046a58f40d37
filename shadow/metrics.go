package shadow

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Metrics holds the Prometheus metrics of the sampled checks. Every completed
// check is counted as consistent, divergent or inconclusive, and inconclusive
// checks and dropped tasks are counted by reason (the explicit outcomes
// guarantee in docs/design/guarantees.md).
type Metrics struct {
	samplerMetrics *sampler.Metrics
	checks         *prometheus.CounterVec
	checkDuration  prometheus.Histogram
	memberReads    *prometheus.CounterVec
	memberBytes    *prometheus.CounterVec
	pausedGauge    prometheus.Gauge

	// numConclusive counts the checks with a consistent or divergent verdict.
	numConclusive atomic.Int64
}

// NewMetrics creates the metrics and registers them with r. It panics if
// registration fails.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	m := &Metrics{
		samplerMetrics: sampler.NewMetrics(r),
		checks: counter("parallax_shadow_checks_total",
			"Total number of consistency checks of keys that clients accessed, by trigger and verdict.",
			"trigger", "verdict", "reason"),
		checkDuration: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "parallax_shadow_check_duration_seconds",
			Help:    "Time from a client request until the consistency check of its keys has finished.",
			Buckets: []float64{.005, .02, .05, .1, .2, .5, 1, 2, 5, 10, 60},
		}),
		memberReads: counter("parallax_shadow_member_reads_total",
			"Total number of attempts to read from the member to check keys that clients accessed, by result.",
			"member_id", "result"),
		memberBytes: counter("parallax_shadow_member_response_bytes_total",
			"Total number of bytes read from the member to check keys that clients accessed.", "member_id"),
		pausedGauge: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "parallax_shadow_paused",
			Help: "Whether key comparisons are paused because the --shadow-pause-file exists (1) or not (0).",
		}),
	}
	r.MustRegister(m.checks, m.checkDuration, m.memberReads, m.memberBytes, m.pausedGauge)
	return m
}

// memberVecs returns the metrics that have a "member_id" label. Pass them to
// [cluster.Metrics.RegisterMemberVecs] so that the series of removed members
// are deleted.
func (m *Metrics) memberVecs() []*prometheus.MetricVec {
	return []*prometheus.MetricVec{m.memberReads.MetricVec, m.memberBytes.MetricVec}
}

// observePanic counts a panic from which the guard has recovered.
func (m *Metrics) observePanic() { m.samplerMetrics.RecordDrop(sampler.DropPanic) }

// observeCheck counts a completed check. elapsed is the time since the client
// call that prompted it.
func (m *Metrics) observeCheck(trigger sampler.Trigger, res kvcheck.Result, elapsed time.Duration) {
	m.checks.WithLabelValues(string(trigger), res.Verdict.String(), string(res.Reason)).Inc()
	m.checkDuration.Observe(elapsed.Seconds())
	if res.Verdict != verify.Inconclusive {
		m.numConclusive.Add(1)
	}
}

// ObserveRequest counts a request to a member by its outcome. It implements
// [kvcheck.Metrics].
func (m *Metrics) ObserveRequest(memberID quorum.MemberID, status kvcheck.ReadStatus) {
	m.memberReads.WithLabelValues(memberID.String(), string(status.Reason())).Inc()
}

// ObserveResponse counts the bytes in a member's response. It implements
// [kvcheck.Metrics].
func (m *Metrics) ObserveResponse(memberID quorum.MemberID, bytes int) {
	m.memberBytes.WithLabelValues(memberID.String()).Add(float64(bytes))
}

func (m *Metrics) setPaused(paused bool) {
	if paused {
		m.pausedGauge.Set(1)
	} else {
		m.pausedGauge.Set(0)
	}
}
