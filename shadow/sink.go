package shadow

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A sink passes the results of the sampled checks, the scrubber and the monitor
// to the incident tracker.
type sink struct {
	*incident.Tracker
}

var (
	_ kvcheck.Sink          = sink{}
	_ monitor.Sink          = monitorSink{}
	_ scrub.IncidentTracker = sink{}
)

// RecordResult records the result of a key comparison that started at
// requestedAt.
//
// If a member has reconnected since it responded, its data may have changed, so
// no responses are passed on and the result resolves nothing.
func (s sink) RecordResult(view *cluster.View, res kvcheck.Result, requestedAt time.Time) {
	isStale := func(resp kvcheck.Response) bool { return !view.HasEpoch(resp.MemberID, resp.Epoch) }
	if slices.ContainsFunc(kvcheck.SuccessfulResponses(res.Responses), isStale) {
		res.Responses = nil
	}
	s.Tracker.RecordResult(res, requestedAt, time.Now())
}

// hasRevisionSkew reports whether the revision check has an open divergence.
func (s sink) hasRevisionSkew() bool {
	return len(s.OpenDivergences(verify.RuleRevision)) > 0
}

// revisionSkewDetector implements [guarantee.RevisionSkewDetector].
type revisionSkewDetector struct {
	*monitor.Monitor
	incidents sink
}

// HasRevisionSkew reports whether members are known to have reached different
// revisions after applying the same raft log entries.
func (c revisionSkewDetector) HasRevisionSkew() (revisionsDifferAtSameIndex bool) {
	return c.incidents.hasRevisionSkew()
}

// historiesMayHaveDiverged reports whether the members' revisions are skewed,
// or a key is known or suspected to differ. A revision may then identify
// different writes on different members.
func (s sink) historiesMayHaveDiverged() bool {
	allKeys := kvcheck.Range{Key: []byte{0}, End: []byte{0}}
	return s.HasMismatch() && (s.hasRevisionSkew() || s.HasMismatchIn(allKeys))
}
