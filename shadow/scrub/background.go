package scrub

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A backgroundScan holds the state of one call to [Scrubber.Run]. It never
// finishes, and does not let one member delay the comparison of the others.
type backgroundScan struct {
	*scan
	cfg Config
	// pendingTrigger points to the Scrubber's field of the same name.
	pendingTrigger *atomic.Pointer[string]

	// The remaining fields are used only by the scheduling goroutine.

	coverage coverageState
}

// minRescanAge is how old a segment's pass has to be before a new one starts
// without a trigger. Config.Interval is used instead if it is shorter.
const minRescanAge = time.Minute

// newBackgroundScan returns a scan of all keys on the current members.
func (s *Scrubber) newBackgroundScan() *backgroundScan {
	sc := &backgroundScan{
		scan:           newScan(s.cfg.Members, s.cfg.Checker, s.cfg.Sink, SelectKeys(nil, nil)),
		cfg:            s.cfg,
		pendingTrigger: &s.pendingTrigger,
	}
	sc.metrics = s.cfg.Metrics
	sc.pollMembers(time.Now())
	sc.recordTrigger("Parallax started", time.Now())
	return sc
}

// scheduleReads asks the gate, looks for triggers and starts the reads
// that are due. It returns how long to wait before calling it again if no task
// finishes first.
func (s *backgroundScan) scheduleReads(ctx context.Context) (wait time.Duration) {
	var blockedBy kvcheck.Reason
	if s.cfg.Gate != nil {
		blockedBy = s.cfg.Gate.BlockedBy()
	}
	rescanAfter, isSkewed := s.cfg.Incident.RescanAfter(), s.cfg.Incident.HasRevisionSkew()

	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	s.pollMembers(now)
	s.pollTriggers(rescanAfter, blockedBy, now)
	if s.blockedBy != "" {
		return time.Second
	}
	staleBefore := later(s.triggeredAt, now.Add(-min(minRescanAge, s.cfg.Interval)))
	// Any two members can have shown a mismatch, which a pass at the revision of a
	// lagging quorum would seem to refute. With skew, a quorum may never catch up.
	numReached := s.minMembers
	if isSkewed {
		numReached = s.table.quorum
	}
	return s.startReads(numReached, staleBefore, func(ms *memberState, t task, expedited bool) {
		// The next read is paced even if this one panics.
		defer s.withLock(func() { s.paceNextRead(ms, t, expedited, time.Now()) })
		s.runTask(ctx, ms, t)
	})
}

// recordTrigger starts an expedited scan, unless a later trigger has already
// been recorded.
func (s *backgroundScan) recordTrigger(trigger string, at time.Time) {
	if at.Before(s.triggeredAt) {
		return
	}
	s.triggeredAt = at
	s.trigger = trigger
}

// pollTriggers records the triggers that have occurred since the last call,
// other than new connections, and updates s.blockedBy.
func (s *backgroundScan) pollTriggers(rescanAfter time.Time, blockedBy kvcheck.Reason, now time.Time) {
	if rescanAfter.After(s.triggeredAt) {
		s.recordTrigger("members last differed", rescanAfter)
	}
	if trigger := s.pendingTrigger.Swap(nil); trigger != nil {
		s.recordTrigger(*trigger, now)
	}
	if status := s.checker.Breaker.Status(); status != kvcheck.OK {
		blockedBy = cmp.Or(blockedBy, status.Reason())
	}
	if s.checker.Guard.IsPaused() {
		blockedBy = kvcheck.Paused.Reason()
	} else if s.blockedBy == kvcheck.Paused.Reason() {
		s.recordTrigger("consistency checks were resumed", now)
	}
	s.blockedBy = blockedBy
}

// pollMembers refreshes the members and treats each new connection as a
// trigger.
//
// The member may have restarted, so its earlier comparisons are discarded. New
// passes start for all members, because a restart is most likely to lose the
// latest writes, which the revisions of the current passes do not include.
func (s *backgroundScan) pollMembers(now time.Time) {
	for _, conn := range s.refreshMembers(now) {
		event := " reconnected"
		if conn.isFirst {
			event = " joined"
		}
		ms := conn.ms
		ms.connectedAt = now
		ms.isSlow = false
		ms.clearFailures()
		s.table.invalidateMember(ms.id)
		s.recordTrigger(ms.member.Name+event, now)
	}
}

// runTask fills the member's cell in the task's segment. It compares the
// segment key by key if hashes differ or cannot be used.
func (s *backgroundScan) runTask(ctx context.Context, ms *memberState, t task) {
	var revisions cluster.RevisionsAtIndex
	if s.cfg.Revisions != nil {
		var members []*cluster.Member
		s.withLock(func() { members = s.diffMembers(ms) })
		revisions = s.cfg.Revisions.RevisionsAtIndex(ctx, members)
	}
	var needsDiff bool
	// Hashing a member with skewed revisions is pointless: its hash would differ
	// from the quorum's at every revision.
	if t.Revision > emptyStoreRevision && revisions.IsSkewed(ms.id) {
		needsDiff = s.resolveSegmentEnd(ctx, ms, &t, revisions)
	} else {
		d, status := s.readSegment(ctx, ms, t)
		needsDiff = s.recordHash(ctx, ms, &t, d, status)
	}
	if !needsDiff {
		return
	}
	if revisions == nil {
		s.diffSegment(ctx, ms, t, nil)
	} else {
		s.diffSegment(ctx, ms, t, s.cfg.Revisions)
	}
}

// paceNextRead decides how long a background scan waits before it reads the
// member again. Without a trigger, the pause keeps the member idle 99% of the
// time. It is shortened if the scan would otherwise not cover all segments
// within the interval.
func (s *backgroundScan) paceNextRead(ms *memberState, t task, expedited bool, now time.Time) {
	// Aim to finish slightly before the interval ends.
	const intervalFraction = 0.95
	elapsed := now.Sub(ms.readStartedAt)
	timePerSegment := time.Duration(intervalFraction * float64(s.cfg.Interval) / float64(len(s.table.segments)))
	ms.pauseUntil = now.Add(min((idleDutyDivisor-1)*elapsed, timePerSegment-elapsed))
	if expedited {
		// The rate limiter may have had tokens saved up, so charge at least the time
		// that the read would have taken at the sustained rate.
		secondsAtLimit := float64(t.segment.bytes) / s.checker.RateLimit().BytesPerSecond
		ms.chargeBurst(now, max(elapsed, time.Duration(secondsAtLimit*float64(time.Second))))
	}
	ms.backoffUntil = later(ms.backoffUntil, now.Add(s.checker.Cooldown(ms.member)))
}

// diffSegment compares the task's segment key by key. If revisions is not nil,
// each member is read at its own revision.
func (s *backgroundScan) diffSegment(ctx context.Context, owner *memberState, t task, revisions RevisionSource) {
	var d *keyDiff
	s.withLock(func() { d = s.startDiff(owner, t, s.diffMembers(owner), revisions) })
	if !d.comparePages(ctx, s.comparePage) {
		return
	}
	s.withLock(func() {
		// A member that has reconnected since the first page may now have different
		// data there.
		d.members = slices.DeleteFunc(d.members, func(m *cluster.Member) bool {
			ms := s.memberStates[m.ID]
			return ms == nil || d.summary.epochs[m.ID] != ms.epoch
		})
		d.finish()
	})
}

// diffMembers returns the members to include in a key-by-key comparison for
// owner. It excludes unreachable members. Where possible it also excludes slow
// and failing members, so that they do not delay the others. Their cells remain
// pending.
func (s *backgroundScan) diffMembers(owner *memberState) []*cluster.Member {
	var responsive, all []*cluster.Member
	for _, ms := range s.sortedMembers() {
		if ms != owner && !ms.isReachable() {
			continue
		}
		all = append(all, ms.member)
		if ms == owner || ms.isResponsive() {
			responsive = append(responsive, ms.member)
		}
	}
	if owner.isSlow || len(responsive) < 2 {
		return all
	}
	return responsive
}

// comparePage compares the next page and reports the result to the sink. If
// members fail, it reports any divergence among the others immediately, and
// retries without the failed members. It returns false if the comparison is
// abandoned because ctx is canceled, too few members remain or the owner has
// failed.
func (s *backgroundScan) comparePage(ctx context.Context, d *keyDiff) (_ kvcheck.Result, ok bool) {
	for retries := 0; len(d.members) >= s.minMembers; retries++ {
		requestedAt := time.Now()
		res := d.requestPage(ctx)
		if ctx.Err() != nil {
			// The requests were canceled, so their errors are not the members' fault.
			return res, false
		}
		failed := s.recordResponses(d, res, requestedAt)
		isFinal := len(failed) == 0 && !needsRetry(res, retries)
		if isFinal || res.Verdict == verify.Divergent {
			s.reportResult(res, requestedAt)
		}
		if isFinal {
			return res, true
		}

		// After a compaction, retry with the same members at a newer revision.
		keepsMembers := d.wasCompacted(res) && retries < maxPageRetries
		if !keepsMembers && !d.dropFailed(failed) {
			return res, false
		}
		sleep(ctx, backoff(retries))
		s.withLock(func() { d.skipCompactedRevision(res, s.table.quorum) })
	}
	s.withLock(d.delayOwner)
	return kvcheck.Result{}, false
}

// dropFailed removes the failed members from the comparison and reports whether
// it should continue, which it does unless the owner is among them. Each retry
// by the owner would cause all other members to be read again, so the owner
// gets a longer backoff than usual, of up to a minute. The caller must not hold
// d.mu.
func (d *keyDiff) dropFailed(failed []quorum.MemberID) bool {
	const ownerBackoffFactor = 12
	d.members = slices.DeleteFunc(d.members, func(m *cluster.Member) bool { return slices.Contains(failed, m.ID) })
	if !slices.Contains(failed, d.owner.id) {
		return true
	}
	d.withLock(func() {
		d.owner.backoffUntil = time.Now().Add(ownerBackoffFactor * backoff(d.owner.failures))
		d.task.postpone(d.owner.id)
	})
	return false
}

// recordResponses updates each member's state from the result of a page, and
// returns the IDs of the members that did not provide a usable response. It
// acquires s.mu itself.
func (s *backgroundScan) recordResponses(
	d *keyDiff, res kvcheck.Result, requestedAt time.Time,
) (failed []quorum.MemberID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range d.members {
		switch ms := s.memberStates[m.ID]; {
		case ms == nil:
			// The member was removed from the cluster.
			failed = append(failed, m.ID)
		case len(res.Responses) == 0 && ms != d.owner:
			// Nothing was read, because the members could not be observed at the same
			// log index. Only the owner is blamed.
		case recordResponse(ms, res, requestedAt) != pageRead:
			failed = append(failed, m.ID)
		}
	}
	return failed
}
