package shadow

import (
	"context"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// newScrubConfig returns the configuration of d's scrubber and registers its
// metrics. d.sink and d.monitor must be set.
func (d *Detector) newScrubConfig(cfg Config) scrub.Config {
	isOnDemand := cfg.ScrubInterval == 0
	metrics := scrub.NewMetrics(cfg.Registerer)
	if isOnDemand {
		// Without periodic scans, the oldest comparison is not expected to be
		// recent, so its timestamp is not exported.
		cfg.Registerer.Unregister(metrics.OldestComparison())
	}
	d.members.Metrics().RegisterMemberVecs(metrics.MemberVecs()...)

	checker := scrub.NewChecker(cfg.Limits.ScrubBytesPerSecond, d.breaker)
	checker.Guard = d.guard
	checker.Metrics = metrics
	checker.Sink = d.sink

	return scrub.Config{
		Members:   d.members,
		Checker:   checker,
		Sink:      d.sink,
		Incident:  d.sink,
		Gate:      &scrubGate{detector: d, isOnDemand: isOnDemand},
		Revisions: skewedRevisions{sink: d.sink, monitor: d.monitor},
		Interval:  cfg.ScrubInterval,
		Metrics:   metrics,
	}
}

// A monitorSink is a sink that also passes the monitor's alarms to the scrubber.
type monitorSink struct {
	sink
	detector *Detector
}

// RecordAlarm implements [monitor.Sink]. A CORRUPT alarm expedites a scan of
// all keys.
//
// Unlike NOSPACE, that alarm does not block the scrubber. It stays active until
// an operator disarms it, the operator first needs to know which keys differ,
// and etcd continues to serve reads.
func (s monitorSink) RecordAlarm(_ quorum.MemberID, alarmType string) {
	if alarmType == "CORRUPT" {
		s.detector.scrubber.Expedite("etcd raised a CORRUPT alarm")
	}
}

// A scrubGate decides when the scrubber may read. It is used only by the
// goroutine that schedules the scrubber's reads.
type scrubGate struct {
	detector *Detector
	// isOnDemand is true if the scrubber reads only while an open incident needs
	// a scan in order to close.
	isOnDemand bool
	// isIdle is true while the on-demand scrubber is waiting for such an
	// incident.
	isIdle bool
}

// WaitUntilAllowed waits for the confirming reads of the sampled checks, which
// take priority over the scrubber. It then returns the reason why the scrubber
// must not read, or the empty string if it may.
func (g *scrubGate) WaitUntilAllowed(ctx context.Context) kvcheck.Reason {
	d := g.detector
	d.sampled.checker.WaitForConfirmations(ctx)

	if g.isOnDemand {
		wasIdle := g.isIdle
		g.isIdle = !d.incident.NeedsScrub()
		if g.isIdle {
			return kvcheck.ScanDisabled
		}
		if wasIdle {
			d.scrubber.Expedite("an incident was opened")
		}
	}

	// During a NOSPACE alarm the operator compacts and defragments the members,
	// and a member does not respond while it is being defragmented.
	for _, alarmTypes := range d.monitor.Alarms() {
		if slices.Contains(alarmTypes, "NOSPACE") {
			return kvcheck.NoSpaceAlarm
		}
	}
	return ""
}

// skewedRevisions is a [scrub.RevisionSource] that queries the members only
// after the revision check has confirmed that their revisions are skewed.
type skewedRevisions struct {
	sink    sink
	monitor *monitor.Monitor
}

// RevisionsAtIndex implements [scrub.RevisionSource].
func (s skewedRevisions) RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	if !s.sink.hasRevisionSkew() {
		return nil
	}
	return s.monitor.RevisionsAtIndex(ctx, members)
}
