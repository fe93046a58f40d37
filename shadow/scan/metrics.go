package scan

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

func (s *Scanner) registerMetrics() {
	factory := promauto.With(s.cfg.Registerer)
	s.passes = factory.NewCounterVec(prometheus.CounterOpts{
		Name: "parallax_scan_passes_total",
		Help: "Total number of finished full scans of the key space, by result.",
	}, []string{"result"})

	for _, verdict := range []divergence.Verdict{divergence.Divergent, divergence.Inconclusive, divergence.Consistent} {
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

	// Without periodic scans, the timestamp below would grow old and set off its alert.
	if s.cfg.Interval == 0 {
		return
	}

	// OldestComparisonAt drops to zero whenever a member reconnects. Keep exporting the last known
	// time, so that a restart does not make the scan look overdue.
	var coveredSince atomic.Int64
	coveredSince.Store(time.Now().Unix())
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "parallax_scan_oldest_comparison_timestamp_seconds",
		Help: "Unix time since which every key has been compared on all members, " +
			"or when Parallax started if no full scan has finished yet.",
	}, func() float64 {
		if since := s.Status().OldestComparisonAt; !since.IsZero() {
			coveredSince.Store(since.Unix())
		}
		return float64(coveredSince.Load())
	})
}

func (s *Scanner) countPass(isComplete bool) {
	result := "partial"
	if isComplete {
		result = "complete"
	}
	s.passes.WithLabelValues(result).Inc()
}
