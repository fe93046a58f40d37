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
	lagRetries     prometheus.Counter
	checkDuration  prometheus.Histogram
	memberReads    *prometheus.CounterVec
	memberBytes    *prometheus.CounterVec
	pausedGauge    prometheus.Gauge

	// numConclusive counts the checks with a consistent or divergent verdict.
	numConclusive atomic.Int64
	// quarantine is nil unless the metrics belong to a [Detector].
	quarantine atomic.Pointer[kvcheck.Quarantine]
}

// NewMetrics creates the metrics and registers them with r. It panics if
// registration fails.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: "parallax_shadow_" + name, Help: help}, labels)
	}
	m := &Metrics{
		samplerMetrics: sampler.NewMetrics(r),
		checks: counter("checks_total", "Comparisons that ended, by what asked for them (`read`, `write`, `watch`, "+
			"`refused-write`, `recheck`) and verdict (`consistent`, `divergent`, `inconclusive`). "+
			"An inconclusive one has a reason: `future-revision`, `compacted`, `unreachable`, `timeout`, "+
			"`permission-denied`, `refused`, `resource-exhausted`, `epoch-changed`, `foreign-member`, "+
			"`impossible-answer`, `member-resting`, `over-budget`, `quarantined-range`, `reads-suspended`, `paused`, "+
			"`fewer-than-two-members`, `unpinned`, `unstable`.", "kind", "verdict", "reason"),
		lagRetries: prometheus.NewCounter(prometheus.CounterOpts{Name: "parallax_shadow_retries_total",
			Help: "Comparisons that waited because a member had not applied the revision yet."}),
		checkDuration: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "parallax_shadow_check_duration_seconds", Help: "Time from a client's call to the verdict.",
			Buckets: []float64{.005, .02, .05, .1, .2, .5, 1, 2, 5, 10, 60},
		}),
		memberReads: counter("member_reads_total",
			"Reads of the shadow: `ok`, or a reason as above. Probes are not in it.", "member", "answer"),
		memberBytes: counter("member_bytes_total", "Bytes of members' answers to the shadow.", "member"),
		pausedGauge: prometheus.NewGauge(prometheus.GaugeOpts{Name: "parallax_shadow_paused",
			Help: "1 while the shadow is paused."}),
	}
	quarantinedRanges := prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "parallax_shadow_quarantined_ranges",
		Help: "Number of key ranges that Parallax does not read because the connection to a member broke while " +
			"the member was reading them."}, func() float64 {
		if q := m.quarantine.Load(); q != nil {
			return float64(q.Len())
		}
		return 0
	})
	r.MustRegister(m.checks, m.lagRetries, m.checkDuration, m.memberReads, m.memberBytes, quarantinedRanges,
		m.pausedGauge)
	return m
}

// memberVecs returns the metrics that have a "member" label. Pass them to
// [cluster.Metrics.RegisterMemberVecs] so that the series of removed members
// are deleted.
func (m *Metrics) memberVecs() []*prometheus.MetricVec {
	return []*prometheus.MetricVec{m.memberReads.MetricVec, m.memberBytes.MetricVec}
}

// observePanic counts a panic from which the guard has recovered.
func (m *Metrics) observePanic() { m.samplerMetrics.RecordDrop(sampler.DropPanic) }

// observeLagRetry counts a retry that was caused by a lagging member.
func (m *Metrics) observeLagRetry() { m.lagRetries.Inc() }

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
