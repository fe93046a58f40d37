package scan

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// metrics holds the counters of a [Scanner], and implements [kvcheck.Metrics].
type metrics struct {
	keys                 prometheus.Counter
	passes, reads, bytes *prometheus.CounterVec
	// coveredSince keeps the latest Status.OldestComparisonAt, in Unix seconds.
	coveredSince atomic.Int64
}

func newMetrics(s *Scanner) *metrics {
	factory := promauto.With(s.cfg.Registerer)
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return factory.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	m := &metrics{
		keys: counter("parallax_scan_compared_keys_total",
			"Total number of keys that full scans have compared.").WithLabelValues(),
		passes: counter("parallax_scan_passes_total",
			"Total number of finished full scans of the key space, by result.", "result"),
		reads: counter("parallax_scan_member_reads_total",
			"Total number of attempts to read from the member for full scans, by result.", "member_id", "result"),
		bytes: counter("parallax_scan_member_response_bytes_total",
			"Total number of bytes read from the member for full scans.", "member_id"),
	}
	s.cfg.Members.Metrics().RegisterMemberVecs(m.reads.MetricVec, m.bytes.MetricVec)

	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "parallax_scan_progress_ratio",
		Help: "Estimated fraction of all keys that have been compared since the last event that required a full " +
			"scan, such as a member restart.",
	}, func() float64 { return s.Status().Progress })
	for _, verdict := range []verify.Verdict{verify.Divergent, verify.Inconclusive, verify.Consistent} {
		factory.NewGaugeFunc(prometheus.GaugeOpts{
			Name:        "parallax_scan_verdict",
			Help:        "Whether the given verdict is the current result of the background full scan (1) or not (0).",
			ConstLabels: prometheus.Labels{"verdict": verdict.String()},
		}, func() float64 {
			if s.Status().Verdict == verdict {
				return 1
			}
			return 0
		})
	}
	if s.cfg.Interval == 0 {
		return m // an alert expects the remaining timestamp to be recent
	}
	m.coveredSince.Store(time.Now().Unix())
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "parallax_scan_oldest_comparison_timestamp_seconds",
		Help: "Unix time since which every key has been compared on all members, " +
			"or when Parallax started if no full scan has finished yet.",
	}, func() float64 {
		if since := s.Status().OldestComparisonAt; !since.IsZero() {
			m.coveredSince.Store(since.Unix())
		}
		return float64(m.coveredSince.Load())
	})
	return m
}

func (m *metrics) ObserveRequest(memberID quorum.MemberID, status kvcheck.ReadStatus) {
	m.reads.WithLabelValues(memberID.String(), string(status.Reason())).Inc()
}

func (m *metrics) ObserveResponse(memberID quorum.MemberID, bytes int) {
	m.bytes.WithLabelValues(memberID.String()).Add(float64(bytes))
}

func (m *metrics) observePage(page kvcheck.Result) {
	if len(kvcheck.SuccessfulResponses(page.Responses)) > 1 {
		m.keys.Add(float64(page.NumKeys()))
	}
}

func (m *metrics) observePass(isComplete bool) {
	result := "partial"
	if isComplete {
		result = "complete"
	}
	m.passes.WithLabelValues(result).Inc()
}
