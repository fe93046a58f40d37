package sampler

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics holds the sampler's Prometheus metrics. Every call or task that is
// dropped is counted by reason, so that gaps in coverage are visible. Watch
// responses may be counted late; see [WatchStreamSampler.ShouldCapture].
type Metrics struct {
	// callCounters holds the counter for each trigger and sampling decision. The
	// counters are looked up in advance, because they are incremented on the
	// proxy's forwarding path.
	callCounters map[Trigger]map[DropReason]prometheus.Counter
	drops, skips *prometheus.CounterVec

	writesWithoutEffect, verifiedWrites prometheus.Counter
	responseToVerificationDelay         prometheus.Histogram
	recentWrites                        writeCountWindow

	// Sampled is the number of calls that were selected for capture.
	Sampled atomic.Int64
	// Missed is the number of calls that exceeded the capture rate limit, plus
	// the number of calls and tasks that were dropped after capture for a reason
	// other than having been verified recently.
	Missed atomic.Int64
}

// A DropReason explains why a call or task was not checked. It is used as a
// metric label value.
type DropReason string

const (
	// DropPaused means that sampling was paused, or disabled by a rate of zero.
	DropPaused DropReason = "paused"
	// DropSampledOut means that the task queue had a backlog, and the read was
	// not among the fraction of reads that is still captured then.
	DropSampledOut DropReason = "sampled_out"
	// DropRateLimited means that calls arrived faster than they may be captured,
	// or that a watch event arrived while the task queue had a backlog.
	DropRateLimited DropReason = "rate_limited"
	// DropQueueFull means that a queue of calls or tasks was full.
	DropQueueFull DropReason = "queue_full"
	// DropMemoryLimit means that the buffered calls used too much memory.
	DropMemoryLimit DropReason = "memory_limit"
	// DropRecentlyVerified means that all of the task's keys were recently
	// compared or are already queued.
	DropRecentlyVerified DropReason = "recently_verified"
	// DropPanic means that a goroutine panicked while processing the call or
	// task.
	DropPanic DropReason = "panic"
)

// NewMetrics creates the metrics and registers them with r. It panics if
// registration fails.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
		r.MustRegister(c)
		return c
	}
	calls := counter("parallax_shadow_client_requests_total",
		"Total number of client requests and watch responses that were considered for a consistency check, "+
			"by sampling decision.",
		"operation", "decision")
	m := &Metrics{
		callCounters: map[Trigger]map[DropReason]prometheus.Counter{},
		drops: counter("parallax_shadow_samples_dropped_total",
			"Total number of sampled client requests that were discarded before their keys were checked, by reason.",
			"reason"),
		skips: counter("parallax_shadow_samples_skipped_total",
			"Total number of sampled client requests from which no key to check could be determined, by reason.",
			"reason"),
		writesWithoutEffect: counter("parallax_shadow_noop_writes_total",
			"Total number of sampled write requests that changed no key, such as read-only transactions.",
		).WithLabelValues(),
		verifiedWrites: counter("parallax_shadow_verified_writes_total",
			"Total number of write requests for which all members were compared and agreed on every written key.",
		).WithLabelValues(),
		responseToVerificationDelay: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "parallax_shadow_write_verification_delay_seconds",
			Help:    "Time from the response to a write request until all members had agreed on every written key.",
			Buckets: []float64{.05, .1, .2, .5, 1, 2, 5, 10, 60},
		}),
		recentWrites: writeCountWindow{startedAt: time.Now()},
	}
	r.MustRegister(m.responseToVerificationDelay)
	for _, trigger := range []Trigger{TriggerRead, TriggerWrite, TriggerWatch} {
		counters := map[DropReason]prometheus.Counter{"": calls.WithLabelValues(string(trigger), "sampled")}
		for _, reason := range []DropReason{DropSampledOut, DropRateLimited, DropPaused} {
			counters[reason] = calls.WithLabelValues(string(trigger), string(reason))
		}
		m.callCounters[trigger] = counters
	}
	// Create these series at zero, so that rate() includes the first increment.
	for _, reason := range []DropReason{DropRecentlyVerified, DropQueueFull, DropMemoryLimit, DropPaused, DropPanic} {
		m.drops.WithLabelValues(string(reason))
	}
	for _, reason := range []SkipReason{skipUndecodable, skipTruncated, skipCallFailed, skipNoKeys, skipNoRevision} {
		m.skips.WithLabelValues(string(reason))
	}
	return m
}

// recordSamplingDecision counts a call that the proxy offered for capture.
// reason is empty if the call was selected.
func (m *Metrics) recordSamplingDecision(trigger Trigger, reason DropReason) {
	m.callCounters[trigger][reason].Inc()
	if trigger == TriggerWrite {
		m.recentWrites.add(time.Now(), writeCounts{requestsSeen: 1})
	}
	switch reason {
	case "":
		m.Sampled.Add(1)
	case DropRateLimited:
		m.Missed.Add(1)
	}
}

// recordSkippedWatchResponses counts n watch responses that were dropped as rate
// limited without a sampling decision of their own.
func (m *Metrics) recordSkippedWatchResponses(n int) {
	m.callCounters[TriggerWatch][DropRateLimited].Add(float64(n))
	m.Missed.Add(int64(n))
}

// recordNoopClientWrite counts a captured write request that changed no key.
func (m *Metrics) recordNoopClientWrite(observedAt time.Time) {
	m.writesWithoutEffect.Inc()
	m.recentWrites.add(observedAt, writeCounts{withoutEffect: 1})
}

// recordVerifiedWrite counts a write request whose last key has been verified.
func (m *Metrics) recordVerifiedWrite(observedAt time.Time) {
	m.verifiedWrites.Inc()
	m.responseToVerificationDelay.Observe(time.Since(observedAt).Seconds())
	m.recentWrites.add(observedAt, writeCounts{verified: 1})
}

// recordSkip counts a captured call that produced no task.
func (m *Metrics) recordSkip(reason SkipReason) { m.skips.WithLabelValues(string(reason)).Inc() }

// RecordDrop counts a call or task that was dropped after it had been captured.
func (m *Metrics) RecordDrop(reason DropReason) {
	m.drops.WithLabelValues(string(reason)).Inc()
	// Dropping a duplicate task does not reduce coverage.
	if reason != DropRecentlyVerified {
		m.Missed.Add(1)
	}
}
