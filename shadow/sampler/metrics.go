package sampler

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// An outcome says what became of a call or key. It is a metric label value.
type outcome string

const (
	sampled              outcome = "sampled"
	dropPaused           outcome = "paused"
	dropRateLimited      outcome = "rate_limited"
	dropQueueFull        outcome = "queue_full"
	dropRecentlyVerified outcome = "recently_verified"
	dropBrokenRead       outcome = "broken_read"
	dropUnsafe           outcome = "unsafe"
	dropPanic            outcome = "panic"
)

// Metrics counts what a [Sampler] compares and drops. It implements
// [kvcheck.Metrics].
type Metrics struct {
	// calls is filled in advance, because it is used while relaying.
	calls          map[Trigger]map[outcome]prometheus.Counter
	drops          *prometheus.CounterVec
	checks         *prometheus.CounterVec
	checkDuration  prometheus.Histogram
	verifiedWrites prometheus.Counter
	memberReads    *prometheus.CounterVec
	memberBytes    *prometheus.CounterVec

	numSampled, numCompared, numDropped atomic.Int64
}

// NewMetrics registers the metrics with r. It panics if that fails.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return promauto.With(r).NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	m := &Metrics{
		calls: map[Trigger]map[outcome]prometheus.Counter{},
		drops: counter("parallax_shadow_samples_dropped_total",
			"Total number of sampled keys, or requests if the queue was full, that were not checked, by reason.",
			"reason"),
		checks: counter("parallax_shadow_checks_total",
			"Total number of consistency checks of keys that clients accessed, by trigger and verdict.",
			"trigger", "verdict", "reason"),
		checkDuration: promauto.With(r).NewHistogram(prometheus.HistogramOpts{
			Name:    "parallax_shadow_check_duration_seconds",
			Help:    "Time from a client request until the consistency check of one of its keys has finished.",
			Buckets: []float64{.02, .05, .1, .2, .5, 1, 2, 5, 10},
		}),
		verifiedWrites: counter("parallax_shadow_verified_writes_total",
			"Total number of Put, DeleteRange and Txn requests on all of whose keys all voters agreed.",
		).WithLabelValues(),
		memberReads: counter("parallax_shadow_member_reads_total",
			"Total number of attempts to read from the member to check keys that clients accessed, by result.",
			"member_id", "result"),
		memberBytes: counter("parallax_shadow_member_response_bytes_total",
			"Total number of bytes read from the member to check keys that clients accessed.", "member_id"),
	}
	calls := counter("parallax_shadow_client_requests_total",
		"Total number of client requests and watch responses that were considered for a consistency check, "+
			"by sampling decision.", "operation", "decision")
	for trigger := range capturesPerRequest {
		m.calls[trigger] = map[outcome]prometheus.Counter{}
		for _, decision := range []outcome{sampled, dropRateLimited, dropPaused} {
			m.calls[trigger][decision] = calls.WithLabelValues(string(trigger), string(decision))
		}
	}
	// Create these series at zero, so that rate() includes the first increment.
	for _, reason := range []outcome{
		dropPaused, dropRateLimited, dropQueueFull, dropRecentlyVerified, dropBrokenRead, dropUnsafe, dropPanic,
	} {
		m.countDrops(reason, 0)
	}
	return m
}

// MemberVecs returns the metrics that have a "member_id" label.
func (m *Metrics) MemberVecs() []*prometheus.MetricVec {
	return []*prometheus.MetricVec{m.memberReads.MetricVec, m.memberBytes.MetricVec}
}

// Totals returns the number of calls that were sampled, of keys with a
// conclusive verdict, and of samples that were dropped without being duplicates.
func (m *Metrics) Totals() (calls, compared, dropped int64) {
	return m.numSampled.Load(), m.numCompared.Load(), m.numDropped.Load()
}

// ObservePanic counts a panic anywhere in the shadow.
func (m *Metrics) ObservePanic() { m.countDrops(dropPanic, 1) }

// ObserveRequest counts a request to a member by its outcome.
func (m *Metrics) ObserveRequest(memberID quorum.MemberID, status kvcheck.ReadStatus) {
	m.memberReads.WithLabelValues(memberID.String(), string(status.Reason())).Inc()
}

// ObserveResponse counts the bytes in a member's response.
func (m *Metrics) ObserveResponse(memberID quorum.MemberID, bytes int) {
	m.memberBytes.WithLabelValues(memberID.String()).Add(float64(bytes))
}

func (m *Metrics) countCalls(trigger Trigger, decision outcome, n int) {
	m.calls[trigger][decision].Add(float64(n))
	if decision == sampled {
		m.numSampled.Add(int64(n))
	}
}

func (m *Metrics) countDrops(reason outcome, n int) {
	m.drops.WithLabelValues(string(reason)).Add(float64(n))
	if reason != dropRecentlyVerified {
		m.numDropped.Add(int64(n))
	}
}

func (m *Metrics) countCheck(t *task, res kvcheck.Result) {
	m.checks.WithLabelValues(string(t.trigger), res.Verdict.String(), string(res.Reason)).Inc()
	m.checkDuration.Observe(time.Since(t.observedAt).Seconds())
	if res.Verdict != verify.Inconclusive {
		m.numCompared.Add(1)
	}
}
