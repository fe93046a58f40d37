package guarantee

// This file maintains the reference watch, which is Parallax's own watch of all keys on one member.
// Client watches are compared with it to find missing events. It always starts at that member's
// current revision, so an interruption leaves a gap in the retained events (see referenceEventRing)
// instead of making a member replay its history.

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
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
	errReferencePaused  = errors.New("comparisons are paused")
	errSourceLost       = errors.New("the connection to the member or to a majority of the voters was lost")
	errReferenceStalled = errors.New("the watch fell behind the majority of the members")
)

func newReferenceRevisionGauge(r prometheus.Registerer) prometheus.Gauge {
	return promauto.With(r).NewGauge(prometheus.GaugeOpts{
		Name: "parallax_reference_watch_revision",
		Help: "Revision that the reference watch of --check-watch-completeness has reached, or 0 while there is none.",
	})
}

// runReferenceWatch maintains the reference watch, and recreates it whenever it ends. It runs until
// ctx is canceled.
func (r *watchCompletenessRule) runReferenceWatch(ctx context.Context) {
	cfg := r.cfg
	var failedID quorum.MemberID
	var wasDenied bool
	var backoff time.Duration
	for delay := minReferenceBackoff; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(delay):
		}

		view := cfg.Members.View()
		source := view.Member(r.chooseReferenceMember(sampleClusterStatus(view), failedID))
		if source == nil || cfg.PanicGuard.IsPaused() {
			// No request was sent, so there is no need to back off.
			delay = minReferenceBackoff
			continue
		}

		startedAt := time.Now()
		err := r.watchReferenceMember(ctx, source)
		if ctx.Err() != nil || errors.Is(err, errReferencePaused) {
			// A pause or a shutdown is not the member's failure. On shutdown, the select above
			// returns.
			backoff = 0
			delay = minReferenceBackoff
			continue
		}

		// A denial repeats until an operator grants the permission, so warn only the first time.
		isDenied := errors.Is(err, cluster.ErrWatchDenied)
		switch {
		case !isDenied:
			cfg.Logger.Info("the reference watch ended and will be created again", "member", source.Name, "error", err)
		case !wasDenied:
			cfg.Logger.Warn("etcd denied permission to watch all keys, so --check-watch-completeness has no effect",
				"hint", "set --user if etcd requires authentication, and grant that user's role read permission on "+
					`all keys: etcdctl role grant-permission ROLE read "" --prefix`)
		}
		failedID = source.ID
		wasDenied = isDenied

		backoff = nextReferenceBackoff(backoff, time.Since(startedAt), isDenied)
		delay = backoff
	}
}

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
// only if there is no alternative.
func (r *watchCompletenessRule) chooseReferenceMember(
	sample clusterStatusSample, lastFailedSourceID quorum.MemberID,
) quorum.MemberID {
	r.mu.Lock()
	defer r.mu.Unlock()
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

// watchReferenceMember runs the reference watch on source until the watch fails or has to be given
// up, and returns the cause. The watch is given up if the comparisons are paused, if canWatch rejects
// source, or if the watch stalls.
func (r *watchCompletenessRule) watchReferenceMember(ctx context.Context, source *cluster.Member) error {
	// Deferred calls run in reverse order, so the receiver is canceled before we wait for it.
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	// Receiving blocks for as long as the member is silent, so it gets its own goroutine while this
	// goroutine checks the watch's health. The receiver's error becomes the cause of ctx.
	var position atomic.Int64
	wg.Go(func() {
		defer cancel(nil) // in case of a panic
		r.cfg.PanicGuard.RunWithRecover(func() { cancel(r.receiveReferenceEvents(ctx, source, &position)) })
	})

	ticker := time.NewTicker(completenessInterval)
	defer ticker.Stop()
	var stall watchStallDetector
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-ticker.C:
		}

		sample := sampleClusterStatus(r.cfg.Members.View())
		switch {
		case r.cfg.PanicGuard.IsPaused():
			return errReferencePaused
		case !r.canWatch(source):
			// Give up the watch. Closing its stream also keeps it from delaying the shutdown of the
			// source member.
			return errSourceLost
		case stall.isStalled(position.Load(), sample, time.Now()):
			return errReferenceStalled
		}
	}
}

// canWatch reports whether source can serve the reference watch: it responded to the last probe,
// and its current process is known to share the cluster's history (see [sameHistoryProcessSet]).
func (r *watchCompletenessRule) canWatch(source *cluster.Member) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return source.Liveness() >= cluster.Responding && r.sameHistoryProcesses.contains(source.ID, source.Conn())
}

// receiveReferenceEvents creates the reference watch on source, and passes its events to
// r.referenceEvents and [Config.OnReferenceEvents] until the watch fails. It stores the highest
// revision that the watch has reached in position.
func (r *watchCompletenessRule) receiveReferenceEvents(
	ctx context.Context, source *cluster.Member, position *atomic.Int64,
) error {
	watch, err := source.Watch(ctx)
	if err != nil {
		return err
	}

	advanceTo := func(revision int64) {
		// Events can be older than the create response's revision, so never move backward. This
		// goroutine is the only writer of position.
		position.Store(max(position.Load(), revision))
		r.referenceRevision.Set(float64(position.Load()))
	}
	advanceTo(watch.CreatedRevision)
	defer r.referenceRevision.Set(0)

	for {
		events, err := watch.Next()
		if err != nil {
			return err
		}
		if len(events) == 0 {
			continue
		}

		if !r.addReferenceEvents(source.ID, watch.Conn, events) {
			return errSourceLost
		}
		r.cfg.OnReferenceEvents(events)
		advanceTo(events[len(events)-1].GetKv().GetModRevision())
	}
}

// addReferenceEvents adds events from the reference watch to r.referenceEvents. The member ID and
// the connection identify the etcd process that sent them. If that process is not known to share
// the cluster's history (see [sameHistoryProcessSet]), addReferenceEvents adds nothing and returns
// false.
func (r *watchCompletenessRule) addReferenceEvents(
	id quorum.MemberID, conn *cluster.Conn, events []*mvccpb.Event,
) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.sameHistoryProcesses.contains(id, conn) {
		return false
	}
	r.referenceEvents.add(events)
	return true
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
