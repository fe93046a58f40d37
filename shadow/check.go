package shadow

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// defaultLagTimeout is how long a check waits for a member to apply the
	// revision that is being compared.
	defaultLagTimeout = 2 * time.Second
	// lagTimeoutAfterMismatch shortens the wait for a lagging member once two
	// other members have returned different data.
	lagTimeoutAfterMismatch = 200 * time.Millisecond
	// defaultLagRetryInterval is how often a check waits for a member that has
	// already exceeded the lag timeout.
	defaultLagRetryInterval = 10 * time.Second
	// initialLagBackoff and lagBackoffFactor determine the delays between reads
	// of a lagging member. The default lag timeout allows for six reads.
	initialLagBackoff = 20 * time.Millisecond
	lagBackoffFactor  = 3

	// maxCompactionRetries is how many times a check may move to a newer revision
	// because the requested revision has been compacted.
	maxCompactionRetries = 3

	// maxLagWaitBytes limits the memory used by all checks that are waiting for
	// lagging members.
	maxLagWaitBytes = 32 << 20
	// kvOverheadBytes estimates the memory that a record uses in addition to its
	// key and value.
	kvOverheadBytes = 80
	// checkOverheadBytes estimates the memory that a waiting check uses in
	// addition to its records.
	checkOverheadBytes = 16 << 10

	// minConnectionAge is how long every connected member must have been
	// connected before deferred tasks are checked. Shortly after a member starts,
	// a linearizable read on it can be stale (etcd issue 20418).
	minConnectionAge = 10 * time.Second
	// maxDeferredKeyBytes limits the combined size of the start and end key of a
	// deferred task, because such tasks stay in memory indefinitely.
	maxDeferredKeyBytes = 4 << 10
)

// checkTask compares the task's range on all members, and reports the result to
// the metrics and the incident tracker.
func (c *sampledChecker) checkTask(ctx context.Context, task *sampler.Task) {
	view := c.members.View()
	startedAt := time.Now()
	opts := readOptionsFor(task.Range)
	if task.Trigger != sampler.TriggerRecheck {
		opts.SampledAt = task.ObservedAt
	}
	res, isMemberBehind := c.compareWithRetries(ctx, view.Members, task.Range, opts)
	if res.Verdict == verify.Inconclusive && isMemberBehind {
		c.monitor.Trigger()
		// The other members may only seem to lag because the revision of the
		// member that served the client has run ahead. Any extra data on that
		// member is also visible at the highest revision that all have reached.
		atCommonRevision := kvcheck.Range{Key: task.Key, End: task.End}
		retry, _ := c.compareWithRetries(ctx, view.Members, atCommonRevision, opts)
		if retry.Verdict == verify.Divergent {
			res = retry
		}
	}
	if ctx.Err() != nil {
		// The reads were canceled, so their errors are not the members' fault.
		return
	}
	c.recordTaskResult(task, view, res, startedAt)
}

// recordTaskResult reports the result of a check that started at startedAt to
// the metrics and the incident tracker.
func (c *sampledChecker) recordTaskResult(task *sampler.Task, view *cluster.View, res kvcheck.Result,
	startedAt time.Time) {
	c.metrics.observeCheck(task.Trigger, res, time.Since(task.ObservedAt))
	if res.Verdict != verify.Divergent && shouldDefer(task, res) {
		c.deferredTasks.Add(string(task.Key), &deferredTask{Task: task})
	}
	if res.Verdict == verify.Divergent || !kvcheck.HasMismatch(res.Responses) {
		c.sink.RecordResult(view, res, startedAt)
	}
	if res.Verdict == verify.Consistent {
		c.markTaskVerified(task, view, res)
	}
	if verifiesWrite(task, view, res) {
		c.sampler.CountVerifiedWriteTask(task)
	}
}

// verifiesWrite reports whether res shows that every member of view has the
// same data at the task's own revision. A check that had to move to a newer
// revision does not qualify, because the write may have been overwritten.
func verifiesWrite(task *sampler.Task, view *cluster.View, res kvcheck.Result) (allAgreeAtTaskRevision bool) {
	return res.Verdict == verify.Consistent && res.Range.Revision == task.Revision &&
		len(kvcheck.SuccessfulResponses(res.Responses)) == len(view.Members)
}

// A deferredTask is a task that is kept so that it can be repeated if the
// members' revisions turn out to be skewed.
type deferredTask struct {
	*sampler.Task
	// comparedEpochs holds the connection epochs of the members on which the task
	// was last repeated. It is repeated again only when they change.
	comparedEpochs []uint64
}

// shouldDefer reports whether a task should be repeated if the members'
// revisions later turn out to be skewed. That is the case if its check may have
// missed data at a member's own latest revision: the task is for a write, it
// was compared at the highest common revision, or a member had not reached its
// revision.
func shouldDefer(task *sampler.Task, res kvcheck.Result) bool {
	if task.Trigger == sampler.TriggerRecheck || len(task.Key)+len(task.End) > maxDeferredKeyBytes {
		return false
	}
	return task.Trigger == sampler.TriggerWrite ||
		task.Revision == 0 ||
		kvcheck.AnyHasStatus(res.Responses, kvcheck.FutureRevision)
}

// checkDeferredTasks repeats the deferred tasks after revision skew has been
// confirmed. Each connected member is read at the revision that it had at a
// common raft log index.
func (c *sampledChecker) checkDeferredTasks(ctx context.Context) {
	isDisconnected := func(m *cluster.Member) bool { return m.ConnectedFor() == 0 }
	isNewlyConnected := func(m *cluster.Member) bool { return m.ConnectedFor() < minConnectionAge }
	for _, key := range c.deferredTasks.Keys() {
		view := c.members.View()
		connectable := slices.DeleteFunc(slices.Clone(view.Members), c.members.CannotConnect)
		connected := slices.DeleteFunc(slices.Clone(connectable), isDisconnected)
		task, found := c.deferredTasks.Peek(key)
		if !found || c.guard.IsPaused() || slices.ContainsFunc(connected, isNewlyConnected) {
			return
		}
		var epochs []uint64
		for _, m := range connected {
			epochs = append(epochs, m.Epoch())
		}
		if slices.Equal(epochs, task.comparedEpochs) {
			continue
		}

		startedAt := time.Now()
		keys := kvcheck.Range{Key: task.Key, End: task.End}
		res := c.checker.CompareAtIndex(ctx, connected, keys, readOptionsFor(task.Range), c.monitor.RevisionsAtIndex)
		if ctx.Err() != nil {
			return
		}
		if res.Verdict == verify.Inconclusive && res.Reason == kvcheck.FutureRevision.Reason() {
			// The members could not be observed at a common log index, because
			// clients are writing or a member is unreachable.
			return
		}

		// An inconclusive result may be transient, so it is retried even on the same
		// connections, unless there were too few members.
		if res.Verdict != verify.Inconclusive || res.Reason == kvcheck.TooFewMembers {
			task.comparedEpochs = epochs
		}
		// A consistent result is not final while a member is disconnected,
		// because that member may be the divergent one.
		isConsistentOnAll := res.Verdict == verify.Consistent && len(connected) == len(connectable)
		if res.Verdict == verify.Divergent || isConsistentOnAll {
			c.deferredTasks.Remove(key)
		}
		c.metrics.observeCheck(sampler.TriggerRecheck, res, time.Since(task.ObservedAt))
		if res.Verdict == verify.Divergent {
			c.sink.RecordResult(view, res, startedAt)
		}
	}
}

// compareWithRetries compares r on the members. If r.Revision is 0, it uses the
// highest revision that all responding members have reached. The caller must
// hold a worker slot.
//
// Members that have not applied the revision are read again until the lag
// timeout expires. The other members' responses are reused, since they stay
// valid within their connection epoch. If the revision has been compacted, the
// comparison restarts at a newer one.
//
// isMemberBehind is true if a member that this check waited for is still
// lagging, or if lagging members left fewer than two responses to compare.
func (c *sampledChecker) compareWithRetries(ctx context.Context, members []*cluster.Member,
	r kvcheck.Range, opts kvcheck.Options) (res kvcheck.Result, isMemberBehind bool) {
	if len(slices.DeleteFunc(slices.Clone(members), c.members.CannotConnect)) < 2 {
		return kvcheck.Result{Reason: kvcheck.TooFewMembers}, false
	}

	fullDeadline := time.Now().Add(cmp.Or(c.lagTimeout, defaultLagTimeout))
	deadline := fullDeadline
	awaited := c.lagTracker.selectAwaited(members, cmp.Or(c.lagRetryInterval, defaultLagRetryInterval))
	compactionRetries := 0
	usesCommonRevision := false
	for backoff := initialLagBackoff; ; backoff *= lagBackoffFactor {
		if r.Revision == 0 {
			usesCommonRevision = true
			r.Revision = c.checker.CommonRevision(ctx, members)
			if r.Revision == 0 {
				return kvcheck.Result{Reason: kvcheck.TooFewMembers}, false
			}
		}
		c.checker.WaitForConfirmations(ctx)
		var stillAwaited []quorum.MemberID
		if time.Now().Before(deadline) {
			stillAwaited = awaited
		}
		res = c.checker.CompareAwaiting(ctx, members, r, opts, res.Responses, stillAwaited)
		r = res.Range

		if len(kvcheck.LaggingMembers(res.Responses, stillAwaited)) > 0 {
			shortened := time.Now().Add(lagTimeoutAfterMismatch)
			if res.Reason == kvcheck.NotConfirmed && shortened.Before(deadline) {
				deadline = shortened
			}
			if !c.waitForLaggingMembers(ctx, res.Responses, min(backoff, time.Until(deadline))) {
				deadline = time.Time{}
			}
			continue
		}
		if compactionRetries < maxCompactionRetries && needsNewerRevision(res, usesCommonRevision) {
			compactionRetries++
			r.Revision = 0
			res.Responses = nil
			continue
		}

		lagging := kvcheck.LaggingMembers(res.Responses, awaited)
		// A member that was given less than the full timeout may be healthy.
		if !usesCommonRevision && deadline.Equal(fullDeadline) {
			c.lagTracker.recordOutcome(awaited, lagging)
		}
		tooFewCaughtUp := kvcheck.AnyHasStatus(res.Responses, kvcheck.FutureRevision) &&
			len(kvcheck.SuccessfulResponses(res.Responses)) < 2
		return res, len(lagging) > 0 || tooFewCaughtUp
	}
}

// needsNewerRevision reports whether a comparison failed because of a
// compaction and could succeed at a newer revision.
func needsNewerRevision(res kvcheck.Result, usesCommonRevision bool) bool {
	if res.Verdict != verify.Inconclusive || res.Reason != kvcheck.Compacted.Reason() {
		return false
	}
	// If even the highest common revision was already compacted in the first
	// round, one member is too far behind for a retry to help.
	return !usesCommonRevision || !kvcheck.AnyHasStatus(res.Responses, kvcheck.Compacted)
}

// A lagTracker remembers the members that failed to catch up within the lag
// timeout. Polling such a member in every check would exhaust its rate limit,
// and all checks would then queue behind it. Instead, only an occasional check
// waits for the member, and the others read it once.
type lagTracker struct {
	mu sync.Mutex
	// lastAwaitedAt maps the ID of each lagging member to the last time that a
	// check waited for it.
	lastAwaitedAt map[quorum.MemberID]time.Time
}

// selectAwaited returns the IDs of the members that a new check should wait
// for. These are all members except the lagging ones that another check has
// waited for within retryInterval.
func (t *lagTracker) selectAwaited(members []*cluster.Member, retryInterval time.Duration) (ids []quorum.MemberID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	// Rebuilding the map drops the members that have left the cluster.
	updated := map[quorum.MemberID]time.Time{}
	for _, m := range members {
		awaitedAt, isLagging := t.lastAwaitedAt[m.ID]
		if time.Since(awaitedAt) >= retryInterval {
			ids = append(ids, m.ID)
			awaitedAt = time.Now()
		}
		if isLagging {
			updated[m.ID] = awaitedAt
		}
	}
	t.lastAwaitedAt = updated
	return ids
}

// isLagging reports whether the member exceeded the lag timeout in the latest
// check that waited for it.
func (t *lagTracker) isLagging(id quorum.MemberID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, isLagging := t.lastAwaitedAt[id]
	return isLagging
}

// recordOutcome records which of the members that a check waited for were still
// lagging at its end. The other awaited members no longer count as lagging.
func (t *lagTracker) recordOutcome(awaited, lagging []quorum.MemberID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range awaited {
		delete(t.lastAwaitedAt, id)
	}
	for _, id := range lagging {
		t.lastAwaitedAt[id] = time.Now()
	}
}

// readOptionsFor returns the options for reading a task's range. The limit is
// twice the number of keys that a task can cover, in case another member has
// additional keys between the ones that the client received.
func readOptionsFor(r kvcheck.Range) kvcheck.Options {
	if len(r.End) == 0 {
		return kvcheck.Options{}
	}
	return kvcheck.Options{Limit: 2 * sampler.MaxKeysPerTask}
}

// waitForLaggingMembers sleeps for the given delay, and releases the caller's
// worker slot for that time. It returns false if ctx is canceled. It also
// returns false, without sleeping, if retaining responses would exceed
// maxLagWaitBytes.
func (c *sampledChecker) waitForLaggingMembers(ctx context.Context, responses []kvcheck.Response,
	delay time.Duration) bool {
	size := int64(checkOverheadBytes)
	for _, resp := range responses {
		for _, kv := range resp.KVs {
			size += int64(len(kv.Key) + len(kv.Value) + kvOverheadBytes)
		}
	}
	defer c.lagWaitBytes.Add(-size)
	if c.lagWaitBytes.Add(size) > maxLagWaitBytes {
		return false
	}

	<-c.workerSlots
	select {
	case <-ctx.Done():
	case <-time.After(delay):
	}
	c.workerSlots <- struct{}{}
	return ctx.Err() == nil
}

// markTaskVerified records a consistent result, so that the task's key versions
// are not checked again for a while. It does nothing if a member has connected
// or disconnected since the reads, because its data may have changed.
func (c *sampledChecker) markTaskVerified(task *sampler.Task, view *cluster.View, res kvcheck.Result) {
	now := time.Now()
	var maxEpoch uint64
	for _, resp := range res.Responses {
		if !view.HasEpoch(resp.MemberID, resp.Epoch) {
			return
		}
		maxEpoch = max(maxEpoch, resp.Epoch)
	}
	if maxEpoch != c.sampler.MaxEpoch() {
		return
	}
	c.sampler.MarkVerified(task, verifiedTTL, maxEpoch)
	for _, resp := range res.Responses {
		view.Member(resp.MemberID).MarkVerified(now)
	}
}
