package sampler

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

// An outcome says what became of a call or key. It is a metric label value.
type outcome string

const (
	sampled              outcome = "sampled"
	dropPaused           outcome = "paused"            // sampling is off or paused
	dropRateLimited      outcome = "rate_limited"      // over a rate limit, or the loop cannot keep up
	dropQueueFull        outcome = "queue_full"        // over queueSize or maxQueueBytes
	dropMemory           outcome = "memory"            // a message did not fit into the memory for decoding
	dropIncomplete       outcome = "incomplete"        // the call was interrupted, or its request is ambiguous
	dropRecentlyVerified outcome = "recently_verified" // in the cache, whether verified or only sampled
	dropBrokenRead       outcome = "broken_read"       // the key may have crashed a member
	dropUnsafe           outcome = "unsafe"            // the cluster cannot risk a crash at the moment
	dropPanic            outcome = "panic"             // see Metrics.ObservePanic
)

// Metrics counts what a [Sampler] compares and drops. It is safe for concurrent use.
type Metrics struct {
	// calls holds counters that are resolved in advance, to avoid a label lookup while relaying
	// client traffic. The maps are read-only after NewMetrics.
	calls          map[Trigger]map[outcome]prometheus.Counter
	drops          *prometheus.CounterVec
	checks         *prometheus.CounterVec
	verifiedWrites prometheus.Counter
}

// NewMetrics registers the metrics with r. It panics if that fails.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return promauto.With(r).NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	m := &Metrics{
		calls: map[Trigger]map[outcome]prometheus.Counter{},
		drops: counter("parallax_shadow_samples_dropped_total",
			"Total number of sampled keys, or requests that were never queued, that were not compared, by reason.",
			"reason"),
		checks: counter("parallax_shadow_comparisons_total",
			"Total number of comparisons of keys that clients accessed, by trigger and verdict.",
			"trigger", "verdict", "reason"),
		verifiedWrites: counter("parallax_shadow_verified_writes_total",
			"Total number of Put, DeleteRange and Txn requests on all of whose keys all voters agreed.",
		).WithLabelValues(),
	}

	calls := counter("parallax_shadow_client_requests_total",
		"Total number of client requests and watch responses that were considered for a comparison, "+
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
		dropMemory, dropIncomplete,
	} {
		m.countDrops(reason, 0)
	}
	return m
}

// ObservePanic counts a recovered panic as a dropped sample. It is used for all of Parallax's
// background comparisons, not only the sampler.
func (m *Metrics) ObservePanic() { m.countDrops(dropPanic, 1) }

func (m *Metrics) countCalls(trigger Trigger, decision outcome, n int) {
	m.calls[trigger][decision].Add(float64(n))
}

func (m *Metrics) countDrops(reason outcome, n int) {
	m.drops.WithLabelValues(string(reason)).Add(float64(n))
}

func (m *Metrics) countCheck(t *task, res compare.Result) {
	m.checks.WithLabelValues(string(t.trigger), res.Verdict.String(), string(res.Reason)).Inc()
}
