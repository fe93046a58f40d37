package scrub

import (
	"bytes"
	"cmp"
	"context"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A scan holds the table and the members' states, and provides the steps from
// which [backgroundScan] and [oneShotScan] are built. One goroutine schedules
// reads, and each read runs in a goroutine of its own.
//
// Methods of these three types that perform I/O or wait acquire mu as needed.
// Unless stated otherwise, the other methods require the caller to hold it.
type scan struct {
	tracker *cluster.Tracker
	checker *kvcheck.Checker
	// metrics is nil in a one-shot scan.
	metrics *Metrics
	sink    Sink

	// minMembers is the number of members that the scan needs to make progress.
	minMembers int
	// isSequential is true if only one task runs at a time, and segments are
	// compared in key order.
	isSequential bool
	// ignoresNewMembers is true if members that join the cluster do not take part.
	ignoresNewMembers bool

	hashSeed    maphash.Seed
	maxPageKeys int64
	// taskGroup counts the tasks in progress.
	taskGroup sync.WaitGroup
	// readDone wakes the scheduling goroutine when a task finishes.
	readDone chan struct{}
	// resultMu serializes calls to the sink.
	resultMu sync.Mutex
	// bytesRead is the total size of all responses.
	bytesRead atomic.Int64
	// pagesReported is the number of calls to the sink.
	pagesReported atomic.Int64
	// pagesExplored is the number of pages read from unexplored segments. A slow
	// member can take minutes to find the end of one.
	pagesExplored atomic.Int64

	// mu guards the remaining fields, including the values in memberStates.
	mu    sync.Mutex
	table *table
	// memberStates holds the state of the cluster's members, by ID.
	memberStates map[quorum.MemberID]*memberState
	splitter     splitter
	// unexploredLimit is the key limit for the next read of an unexplored segment.
	unexploredLimit int64
	// largestRecord is the size in bytes of the largest key and value seen so far.
	largestRecord int64
	// triggeredAt is the time of the latest trigger. Segments last compared before
	// then are compared again without pauses. It is zero in a one-shot scan, which
	// has no triggers.
	triggeredAt time.Time
	// trigger describes the latest trigger.
	trigger string
	// blockedBy is the reason why the scan is waiting, or empty if it is not.
	blockedBy kvcheck.Reason
}

// newScan returns a scan of the given ranges. It has no members until
// refreshMembers is called.
func newScan(members *cluster.Tracker, checker *kvcheck.Checker, sink Sink, ranges []kvcheck.Range) *scan {
	return &scan{
		tracker:         members,
		checker:         checker,
		sink:            sink,
		minMembers:      2,
		hashSeed:        maphash.MakeSeed(),
		maxPageKeys:     defaultMaxPageKeys,
		readDone:        make(chan struct{}, 1),
		table:           newTable(ranges...),
		memberStates:    map[quorum.MemberID]*memberState{},
		unexploredLimit: defaultMaxPageKeys,
	}
}

// withLock calls f with s.mu held. The lock is released even if f panics.
func (s *scan) withLock(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// waitForRead blocks until a task finishes, the timeout expires or ctx is
// canceled.
func (s *scan) waitForRead(ctx context.Context, timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-s.readDone:
	case <-timer.C:
	}
}

// A newConnection is a connection to a member that the scan has not used yet.
type newConnection struct {
	ms *memberState
	// isFirst is true if the scan has seen no earlier connection to the member.
	isFirst bool
}

// refreshMembers brings s.memberStates up to date with the cluster's member
// list and with the state of each member's connection. It returns the
// connections that are new since the last call.
func (s *scan) refreshMembers(now time.Time) (connections []newConnection) {
	view := s.tracker.View()
	for id := range s.memberStates {
		if !slices.Contains(view.MemberIDs, id) {
			delete(s.memberStates, id)
			s.table.removeMember(id)
		}
	}
	s.table.quorum = max(2, quorum.MajoritySize(len(view.MemberIDs)))
	for _, id := range view.MemberIDs {
		ms := s.memberStates[id]
		if ms == nil {
			if s.ignoresNewMembers {
				continue
			}
			ms = &memberState{
				memberInfo:     memberInfo{id: id},
				burstAllowance: maxBurstAllowance,
				burstUpdatedAt: now,
			}
			s.memberStates[id] = ms
		}
		if !ms.isReading {
			ms.member = view.Member(id)
		}
		if !ms.isReachable() {
			ms.markFailing(kvcheck.Unreachable.Reason(), now)
			continue
		}
		if ms.failures == 0 {
			ms.clearFailures()
		}
		if conn, ok := ms.member.NewConnectionSince(ms.epoch); ok && !ms.isReading {
			connections = append(connections, newConnection{ms: ms, isFirst: !conn.IsReconnect})
			ms.epoch = conn.Epoch
			ms.compactedRevision = 0
			ms.backoffUntil = time.Time{}
		}
	}
	return connections
}

// sortedMembers returns the member states in order of member ID.
func (s *scan) sortedMembers() []*memberState {
	return slices.SortedFunc(maps.Values(s.memberStates), func(a, b *memberState) int {
		return cmp.Compare(a.id, b.id)
	})
}

// targetRevision returns the revision for passes that start now, and the time
// of the oldest status probe that it is based on. The revision is 0 if too few
// members are reachable.
//
// It is the newest revision that numReached members have reached, or that all
// reachable members have reached if there are fewer. If that revision is known
// to be compacted, or is that of an empty store, a newer one is used as long as
// enough members have it.
func (s *scan) targetRevision(numReached int) (revision int64, asOf time.Time) {
	var probes []cluster.ProbeResult
	maxUnusable := int64(emptyStoreRevision)
	for _, ms := range s.memberStates {
		if ms.skipReason == "" && ms.isReachable() {
			probes = append(probes, ms.member.LastProbe())
			maxUnusable = max(maxUnusable, ms.compactedRevision)
		}
	}
	if len(probes) < s.minMembers {
		return 0, time.Time{}
	}

	// Drop outdated probes, so that a member that responds to probes late or with
	// errors does not pin the others to an old revision.
	slices.SortFunc(probes, func(a, b cluster.ProbeResult) int { return b.RequestedAt.Compare(a.RequestedAt) })
	for len(probes) > s.minMembers && probes[0].RequestedAt.Sub(probes[len(probes)-1].RequestedAt) > lagTolerance {
		probes = probes[:len(probes)-1]
	}

	var revisions []int64
	for _, probe := range probes {
		revisions = append(revisions, probe.Status.GetHeader().GetRevision())
	}
	slices.Sort(revisions)
	i := max(0, len(revisions)-numReached)
	for i < len(revisions)-s.minMembers && revisions[i] <= maxUnusable {
		i++
	}
	return revisions[i], probes[len(probes)-1].RequestedAt
}

// startReads starts a task for each member that may be read now, and calls run
// for it in a new goroutine, without s.mu. expedited is the result of
// [table.isExpedited] for the latest trigger.
//
// Segments whose revision dates from before staleBefore are eligible for a new
// pass, at the revision that targetRevision returns for numReached. startReads
// returns how long to wait before calling it again if no task finishes first.
func (s *scan) startReads(
	numReached int, staleBefore time.Time, run func(ms *memberState, t task, expedited bool),
) (wait time.Duration) {
	now := time.Now()
	sched := schedule{Time: now, segmentBytes: s.targetSegmentBytes()}
	sched.revision, sched.revisionAt = s.targetRevision(numReached)
	if sched.revision == 0 {
		return time.Second
	}
	// A new pass is only useful if its revision is more recent than the current
	// one.
	sched.staleBefore = earlier(staleBefore, sched.revisionAt)

	// Members take turns, so start with the least recently read.
	members := s.sortedMembers()
	slices.SortStableFunc(members, func(a, b *memberState) int { return a.readStartedAt.Compare(b.readStartedAt) })

	wait = time.Second
	for _, ms := range members {
		if ms.isReading || ms.skipReason != "" || !ms.isReachable() {
			continue
		}
		expedited := s.table.isExpedited(ms.id, s.triggeredAt)
		readyAt := later(ms.readyAt(expedited), s.nextTurnAt(ms))
		if now.Before(readyAt) {
			wait = min(wait, readyAt.Sub(now))
			continue
		}
		// Always allow the target revision. Otherwise a member that once reported it
		// as compacted would never be read again in a cluster without writes.
		ms.compactedRevision = min(ms.compactedRevision, sched.revision-1)
		ms.predecessors = s.predecessorsOf(ms, now)
		t, found := s.table.nextTask(ms.memberInfo, sched)
		if !found {
			continue
		}
		ms.isReading = true
		ms.readStartedAt = now
		s.taskGroup.Go(func() {
			defer s.finishTask(ms, t)
			s.checker.Guard.RunWithRecover(func() { run(ms, t, expedited) })
		})
	}
	return wait
}

// predecessorsOf returns the IDs of the members that must have read a segment
// before ms may read it. Responsive members read each segment in the order of
// their IDs, so that keys that crash etcd all reach the same member first, and
// crash only that member (see [kvcheck.Breaker]). Members that are slow or
// failing come last, so that no other member waits for them.
func (s *scan) predecessorsOf(ms *memberState, now time.Time) []quorum.MemberID {
	var ids []quorum.MemberID
	for id, other := range s.memberStates {
		isStuck := other.isReading && now.Sub(other.readStartedAt) >= slowReadThreshold
		isAvailable := other.skipReason == "" && other.isReachable() && other.isResponsive() && !isStuck
		if isAvailable && (id < ms.id || !ms.isResponsive()) {
			ids = append(ids, id)
		}
	}
	return ids
}

// nextTurnAt returns the earliest time at which the reads in progress on other
// members allow ms to be read, or the zero time if they already do.
//
// A rate-limited scan avoids running tasks for a quorum of responsive members
// concurrently, because that would delay client writes. Writes do not wait for
// a member that is slow or failing, so such members take turns only with each
// other. For the same reason a task stops counting after slowReadThreshold.
func (s *scan) nextTurnAt(ms *memberState) time.Time {
	var turnEnds []time.Time
	for _, other := range s.memberStates {
		if !other.isReading {
			continue
		}
		if s.isSequential {
			// In effect, wait until the other task finishes.
			return other.readStartedAt.Add(day)
		}
		if other.isResponsive() == ms.isResponsive() {
			turnEnds = append(turnEnds, other.readStartedAt.Add(slowReadThreshold))
		}
	}
	maxConcurrent := max(1, s.table.quorum-1)
	if len(turnEnds) < maxConcurrent || s.checker.RateLimit().BytesPerSecond >= unlimitedRate {
		return time.Time{}
	}
	slices.SortFunc(turnEnds, time.Time.Compare)
	return turnEnds[len(turnEnds)-maxConcurrent]
}

// resolveSegmentEnd prepares a task for a key-by-key comparison and reports
// whether it succeeded. If the segment is unexplored, it reads from the member
// to decide where the segment ends.
func (s *scan) resolveSegmentEnd(ctx context.Context, ms *memberState, t *task,
	revisions cluster.RevisionsAtIndex) (ok bool) {
	d := digest{end: fromRangeEnd(t.End), keys: t.keys, bytes: t.bytes}
	status := kvcheck.OK
	if t.keys == unexplored {
		atOwnRevision := *t
		atOwnRevision.Revision = cmp.Or(revisions[ms.id].Revision, t.Revision)
		d, status = s.readSegment(ctx, ms, atOwnRevision)
	}
	s.withLock(func() { ok = ctx.Err() == nil && s.recordRead(ms, t, d, status) })
	return ok
}

// recordHash records the results of readSegment in the member's cell, and
// reports whether the segment has to be compared key by key. It acquires s.mu.
func (s *scan) recordHash(
	ctx context.Context, ms *memberState, t *task, d digest, status kvcheck.ReadStatus,
) (needsDiff bool) {
	var matching []quorum.MemberID
	s.withLock(func() {
		if ctx.Err() != nil {
			return
		}
		if !s.recordRead(ms, t, d, status) {
			return
		}
		stoppedEarly := !bytes.Equal(d.end, fromRangeEnd(t.End))
		matching, needsDiff = s.table.recordDigest(ms.id, *t, d, stoppedEarly)
		if !needsDiff {
			ms.recordSuccess()
		}
	})
	if len(matching) > 1 && t.Revision > emptyStoreRevision {
		s.markVerified(matching, d)
	}
	return needsDiff
}

// recordRead updates the member's state and the table after readSegment
// returns, and reports whether the digest is usable. If the task starts a pass,
// recordRead also narrows t to the range that was read.
func (s *scan) recordRead(ms *memberState, t *task, d digest, status kvcheck.ReadStatus) bool {
	if s.memberStates[ms.id] != ms {
		// The member was removed from the cluster during the read.
		return false
	}
	ms.isSlow = s.checker.Cooldown(ms.member) > 0
	if status == kvcheck.OK {
		if t.startsPass {
			s.table.beginPass(t, d, time.Now())
		}
		return true
	}
	ms.recordFailure(status, t.Revision, ms.readStartedAt)
	switch status {
	case kvcheck.Timeout, kvcheck.ServerError, kvcheck.ResourceExhausted, kvcheck.InvalidResponse:
		// The failure may be specific to this segment, so try the others first.
		if !s.isSequential {
			t.postpone(ms.id)
		}
	}
	return false
}

// markVerified records that the given members returned the same digest for a
// segment. It does not require s.mu.
func (s *scan) markVerified(ids []quorum.MemberID, d digest) {
	// Count the segment once, when the second member matches the first.
	if len(ids) == 2 {
		s.metrics.observePage(verify.Consistent, "", d.keys)
	}
	view := s.tracker.View()
	for _, id := range ids {
		if m := view.Member(id); m != nil {
			m.MarkVerified(time.Now())
		}
	}
}

// finishTask releases the member and its claim on the segment, and wakes the
// scheduling goroutine. It runs even if the task panicked, and acquires s.mu
// itself.
func (s *scan) finishTask(ms *memberState, t task) {
	s.withLock(func() {
		ms.isReading = false
		// A claim from before this task started belongs to another task.
		if !t.segment.claimedAt.Before(ms.readStartedAt) {
			t.segment.claimedAt = time.Time{}
		}
	})
	select {
	case s.readDone <- struct{}{}:
	default:
	}
}
