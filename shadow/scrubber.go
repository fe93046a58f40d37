package shadow

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// newScrubConfig returns the configuration of d's scrubber and registers its
// metrics. d.incident and d.monitor must be set.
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
	checker.OnMismatch = d.incident.RecordMismatch

	return scrub.Config{
		Members: d.members,
		Checker: checker,
		Sink: scrub.SinkFunc(func(_ *cluster.View, res kvcheck.Result, requestedAt time.Time) {
			d.incident.RecordResult(res, requestedAt)
		}),
		Incident:  d.incident,
		Gate:      &scrubGate{detector: d, isOnDemand: isOnDemand},
		Revisions: skewedRevisions{incident: d.incident, monitor: d.monitor},
		Interval:  cfg.ScrubInterval,
		Metrics:   metrics,
	}
}

// onAlarm expedites a scan after a CORRUPT alarm.
//
// Unlike NOSPACE, that alarm does not block the scrubber. It stays active until
// an operator disarms it, the operator first needs to know which keys differ,
// and etcd continues to serve reads.
func (d *Detector) onAlarm(alarmType string) {
	if alarmType == "CORRUPT" {
		d.scrubber.Expedite("etcd raised a CORRUPT alarm")
	}
}

// A scrubGate decides when the scrubber may read.
type scrubGate struct {
	detector *Detector
	// isOnDemand is true if the scrubber reads only after members have differed.
	isOnDemand bool
}

// BlockedBy implements [scrub.Gate].
func (g *scrubGate) BlockedBy() kvcheck.Reason {
	d := g.detector

	if g.isOnDemand && !d.incident.NeedsScan() {
		return kvcheck.ScanDisabled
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
	incident *incident.Tracker
	monitor  *monitor.Monitor
}

// RevisionsAtIndex implements [scrub.RevisionSource].
func (s skewedRevisions) RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	if !s.incident.HasRevisionSkew() {
		return nil
	}
	return s.monitor.RevisionsAtIndex(ctx, members)
}
