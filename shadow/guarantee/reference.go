package guarantee

// This file chooses the member whose changes serve as the reference watch. Client watches are compared
// with it to find missing events. An interruption leaves a gap in the retained events (see
// referenceEventRing) instead of making a member replay its history.

import (
	"errors"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/feed"
)

const (
	// referenceStallTimeout is how long the reference watch may take to reach a revision that a
	// majority of the voters has reached.
	referenceStallTimeout = 3 * time.Second
	// minReferenceBackoff and maxReferenceBackoff bound the delay before the reference watch is
	// created again after a failure. Each attempt can cost the member a login.
	minReferenceBackoff = 100 * time.Millisecond
	maxReferenceBackoff = 10 * time.Second
	// maxDeniedReferenceBackoff replaces maxReferenceBackoff while etcd denies the watch. A denial
	// lasts until an operator grants the permission, and each login adds an entry to the raft log.
	maxDeniedReferenceBackoff = 5 * time.Minute
)

var (
	errSourceLost       = errors.New("the connection to the member or to a majority of the voters was lost")
	errReferenceStalled = errors.New("the watch fell behind the majority of the members")
)

func newReferenceRevisionGauge(r prometheus.Registerer) prometheus.Gauge {
	return promauto.With(r).NewGauge(prometheus.GaugeOpts{
		Name: "parallax_reference_watch_revision",
		Help: "Revision that the reference watch of --check-watch-completeness has reached, or 0 while there is none.",
	})
}

// A referenceWatch is the rule's subscription to one member. The zero value has no member.
type referenceWatch struct {
	source   *cluster.Member
	chosenAt time.Time
	position feed.Position // zero until the watch has started
	stall    watchStallDetector
}

// referenceFailures paces the attempts to start a reference watch.
type referenceFailures struct {
	lastID    quorum.MemberID
	wasDenied bool
	backoff   time.Duration
	retryAt   time.Time
}

// reviewReference gives up a reference watch that is of no more use, chooses a new source if that is due,
// and returns the members that the rule needs from the feed.
func (r *watchCompletenessRule) reviewReference(sample clusterStatusSample, now time.Time) []quorum.MemberID {
	r.mu.Lock()
	defer r.mu.Unlock()

	switch w := &r.reference; {
	case r.cfg.Pause.IsPaused():
		r.setReference(referenceWatch{})
		r.failures.backoff = 0
	case w.source == nil && !now.Before(r.failures.retryAt):
		source := sample.view.Member(r.chooseReferenceMember(sample, r.failures.lastID))
		r.setReference(referenceWatch{source: source, chosenAt: now})
	case w.source == nil:
	case w.source.Liveness() < cluster.Responding || !r.sameHistoryProcesses.contains(w.source.ID, w.source.Conn()):
		r.failReference(errSourceLost, now)
	case w.stall.isStalled(w.position.Revision, sample, now):
		r.failReference(errReferenceStalled, now)
	}

	if r.reference.source == nil {
		return nil
	}
	return []quorum.MemberID{r.reference.source.ID}
}

// setReference replaces the reference watch. r.mu must be held.
func (r *watchCompletenessRule) setReference(w referenceWatch) {
	r.reference = w
	r.referenceRevision.Set(float64(w.position.Revision))
}

// failReference gives up the reference watch because of err. r.mu must be held.
func (r *watchCompletenessRule) failReference(err error, now time.Time) {
	// A denial repeats until an operator grants the permission, so warn only the first time.
	w, isDenied := r.reference, errors.Is(err, cluster.ErrWatchDenied)
	switch {
	case !isDenied:
		r.cfg.Logger.Info("the reference watch ended and will be created again", "member", w.source.Name, "error", err)
	case !r.failures.wasDenied:
		r.cfg.Logger.Warn("etcd denied permission to watch all keys, so --check-watch-completeness has no effect",
			"hint", "set --user if etcd requires authentication, and grant that user's role read permission on "+
				`all keys: etcdctl role grant-permission ROLE read "" --prefix`)
	}

	backoff := nextReferenceBackoff(r.failures.backoff, now.Sub(w.chosenAt), isDenied)
	r.failures = referenceFailures{w.source.ID, isDenied, backoff, now.Add(backoff)}
	r.setReference(referenceWatch{})
}

// WatchStarted implements [feed.Subscriber].
func (r *watchCompletenessRule) WatchStarted(m *cluster.Member, start feed.Position) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if w := r.reference; w.isFrom(m) {
		w.position = start
		r.setReference(w)
	}
}

// WatchAdvanced implements [feed.Subscriber]. It accepts changes only from a process that is known to share
// the cluster's history (see [sameHistoryProcessSet]).
func (r *watchCompletenessRule) WatchAdvanced(m *cluster.Member, changes []feed.Change) {
	r.mu.Lock()
	defer r.mu.Unlock()
	w := r.reference
	if !w.isFrom(m) || !r.sameHistoryProcesses.contains(m.ID, w.position.Conn) {
		return
	}

	for _, change := range changes {
		r.referenceEvents.add(change)
		w.position.Revision = change.Revision()
	}
	r.cfg.OnReferenceEvents(slices.Concat(changes...))
	r.setReference(w)
}

// WatchEnded implements [feed.Subscriber].
func (r *watchCompletenessRule) WatchEnded(m *cluster.Member, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.reference.isFrom(m) && err != nil {
		r.failReference(err, time.Now())
	}
}

func (w referenceWatch) isFrom(m *cluster.Member) bool { return w.source != nil && w.source.ID == m.ID }

// nextReferenceBackoff returns how long to wait before recreating a reference watch that failed
// after running for watchDuration. previous is the delay after the preceding failure, or 0 if there
// was none. isDenied is true if etcd denied permission for the watch.
func nextReferenceBackoff(previous, watchDuration time.Duration, isDenied bool) time.Duration {
	doubled := max(2*previous, minReferenceBackoff)
	switch {
	case isDenied:
		return min(doubled, maxDeniedReferenceBackoff)
	case watchDuration > maxReferenceBackoff:
		// The watch lasted for a while, so treat this as a first failure.
		return minReferenceBackoff
	}
	return min(doubled, maxReferenceBackoff)
}

// chooseReferenceMember returns the ID of the member on which to create the reference watch, or 0
// if none is eligible. A member is eligible if it is a voter, has a leader, and is known to share
// the cluster's history (see [sameHistoryProcessSet]). The leader is preferred, because it usually
// applies a write first. lastFailedSourceID, the member on which the watch last failed, is chosen
// only if there is no alternative. r.mu must be held.
func (r *watchCompletenessRule) chooseReferenceMember(
	sample clusterStatusSample, lastFailedSourceID quorum.MemberID,
) quorum.MemberID {
	var chosen quorum.MemberID
	for _, m := range sample.members {
		if !m.isVoter || m.leaderAndTerm.leaderID == 0 || !r.sameHistoryProcesses.contains(m.id, m.conn) {
			continue
		}
		if chosen == 0 || chosen == lastFailedSourceID ||
			(m.id == m.leaderAndTerm.leaderID && m.id != lastFailedSourceID) {
			chosen = m.id
		}
	}
	return chosen
}

// A watchStallDetector notices a watch that stays open but does not keep up, for example because
// its member hangs or has dropped events.
type watchStallDetector struct {
	// targetRevision is the revision that the watch must reach next. A majority of the voters had
	// reached it at targetRevisionSetAt.
	targetRevision      int64
	targetRevisionSetAt time.Time
}

// isStalled reports whether a watch that has reached the revision position has been behind
// d.targetRevision for longer than referenceStallTimeout. Whenever the watch has caught up, the
// highest revision that a majority of the voters has reached in sample becomes the next target.
func (d *watchStallDetector) isStalled(position int64, sample clusterStatusSample, now time.Time) bool {
	if position < d.targetRevision {
		return now.Sub(d.targetRevisionSetAt) > referenceStallTimeout
	}

	// The target stays fixed until the watch reaches it. On a busy cluster, a healthy watch could
	// always be slightly behind a moving target.
	d.targetRevision = 0
	d.targetRevisionSetAt = now
	for _, m := range sample.members {
		if sample.hasMajority(func(other memberStatusSample) bool { return other.revision >= m.revision }) {
			d.targetRevision = max(d.targetRevision, m.revision)
		}
	}
	return false
}
