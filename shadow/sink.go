package shadow

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A sink passes the results of the sampled checks, the scrubber and the monitor
// to the incident tracker. It adds the members' snapshot transfers, which the
// incident tracker cannot read for itself because it does no I/O.
//
// Reading the transfers can take a second if a member is slow or unreachable,
// so it is done only for the few results that depend on them.
type sink struct {
	*incident.Tracker
	members *cluster.Tracker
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
	completedAt := time.Now()
	s.Tracker.RecordResult(res, s.transfersIf(s.ResultNeedsTransfers(res)), requestedAt, completedAt)
}

// RecordCoverage implements [scrub.IncidentTracker].
func (s sink) RecordCoverage(since map[quorum.MemberID]time.Time) {
	s.Tracker.RecordCoverage(since, s.transfersIf(s.CoverageNeedsTransfers()))
}

// RecordDivergence implements [monitor.Sink].
func (s sink) RecordDivergence(d verify.Divergence, at time.Time) {
	s.Tracker.RecordDivergence(d, s.members.SnapshotTransfers(), at)
}

// RecordMatch implements [monitor.Sink].
func (s sink) RecordMatch(rule verify.Rule, subject string, members []quorum.MemberID, at time.Time) {
	transfers := s.transfersIf(s.MatchNeedsTransfers(rule, subject, members))
	s.Tracker.RecordMatch(rule, subject, members, transfers, at)
}

// transfersIf returns the members' snapshot transfers if they are needed, and
// nil otherwise.
func (s sink) transfersIf(needed bool) *quorum.TransferHistory {
	if !needed {
		return nil
	}
	return new(s.members.SnapshotTransfers())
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
