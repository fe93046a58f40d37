package sampler

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A key that differs, or that cannot be batched, is read on its own. Beyond
// minSingleReads per batch, that stops once the next batch is full or
// maxSingleReadTime has passed. A mismatch has by then started a scan.
const (
	minSingleReads    = 2
	maxSingleReadTime = time.Second
)

// voters returns the members to compare. Learners serve no batches, and are
// left to the scan.
func (l *loop) voters() []*cluster.Member {
	members := slices.Clone(l.cfg.Members.View().Members)
	return slices.DeleteFunc(members, func(m *cluster.Member) bool { return m.IsLearner })
}

// compare compares the keys of one batch, and schedules their retry.
func (l *loop) compare(ctx context.Context, tasks []*task) {
	tasks = slices.DeleteFunc(tasks, l.dropIfObsolete)
	voters := l.voters()
	startedAt := time.Now()

	var singles, repeats, again []*task
	finish := func(t *task, res compare.Result) {
		switch {
		case ctx.Err() != nil: // the errors are not the members'
		case !t.isRetry && needsRetry(t, res):
			l.cfg.Incident.RecordResult(res, startedAt)
			again = append(again, t)
			if compare.AnyHasStatus(res.Responses, compare.Compacted) || res.Reason == compare.Compacted.Reason() {
				t.revision, t.unverifiedKeys = 0, nil // the write itself can no longer be read
			}
		default:
			l.record(t, res, startedAt)
		}
	}

	results := l.compareBatch(ctx, voters, tasks)
	for _, i := range rand.Perm(len(tasks)) {
		t := tasks[i]
		t.hasMismatch = results != nil && results[i].Reason == compare.NotConfirmed
		switch {
		case results != nil && !l.needsSingleRead(t, results[i]):
			finish(t, results[i])
		case t.trigger == TriggerFailedWrite:
			// If revisions are skewed, all later writes differ, but this is the cause.
			singles = slices.Insert(singles, 0, t)
		case slices.ContainsFunc(singles, func(other *task) bool { return bytes.Equal(other.key, t.key) }):
			// Further versions of a key come last, so that a hot key cannot starve others.
			repeats = append(repeats, t)
		default:
			singles = append(singles, t)
		}
	}
	singles = append(singles, repeats...)
	deadline := time.Now().Add(maxSingleReadTime)
	for i, t := range singles {
		if i >= minSingleReads && (len(l.pending)+len(l.queue) >= maxBatchKeys || time.Now().After(deadline)) {
			l.cfg.Metrics.countDrops(dropRateLimited, len(singles)-i)
			break
		}
		finish(t, l.compareSingle(ctx, voters, t))
	}

	for _, t := range again {
		t.isRetry = true
	}
	if len(again) > 0 {
		l.retries = append(l.retries, retry{tasks: again, dueAt: time.Now().Add(retryDelay)})
	}
}

// dropIfObsolete reports whether t must not be compared, and counts it if so.
func (l *loop) dropIfObsolete(t *task) bool {
	var reason outcome
	breaker := l.cfg.Checker.Breaker
	switch broken, _ := breaker.LastBrokenRead(); {
	case l.limiter(TriggerRead) == nil:
		reason = dropPaused
	case !t.observedAt.After(broken.At):
		reason = dropBrokenRead // it may be the key that crashed a member
	case t.size == unknownSize && breaker.Status() != compare.OK:
		reason = dropUnsafe // the client did not read the record, so it may be fatal
	case l.cfg.ReadsNeedSpareVoter && t.trigger == TriggerRead && breaker.Status() == compare.NoSpareVoter:
		reason = dropUnsafe // an old record can be fatal on another member
	case l.cfg.ReadsNeedSpareVoter && l.mayHaveCrashedMember(t):
		reason = dropBrokenRead
	case time.Since(t.observedAt) > maxTaskAge:
		reason = dropRateLimited
	default:
		return false
	}
	l.drop(t, reason)
	return true
}

// mayHaveCrashedMember reports whether t's key was part of a recent broken read. Sampling such a
// key whenever a client uses it could crash that member after every restart.
func (l *loop) mayHaveCrashedMember(t *task) bool {
	if t.trigger == TriggerReferenceWatch {
		return false // a drain may depend on this sample, which concerns a new record
	}
	return l.cfg.Checker.Breaker.IsSuspect(compare.Range{Key: t.key})
}

func (l *loop) drop(t *task, reason outcome) {
	l.cfg.Metrics.countDrops(reason, 1)
	l.cache.Remove(t.cacheKey())
}

// compareBatch returns an unconfirmed result for each task, or nil if the voters
// cannot serve the batch.
func (l *loop) compareBatch(ctx context.Context, voters []*cluster.Member, tasks []*task) []compare.Result {
	cannotBatch := func(m *cluster.Member) bool { return m.IsConnected() && !m.CanBatch() }
	switch {
	case len(slices.DeleteFunc(slices.Clone(voters), l.cfg.Members.CannotConnect)) < 2:
		return slices.Repeat([]compare.Result{{Reason: compare.TooFewMembers}}, len(tasks))
	case len(tasks) == 0 || slices.ContainsFunc(voters, cannotBatch):
		return nil
	}
	commonRevision := sync.OnceValue(func() int64 { return l.cfg.Checker.CommonRevision(ctx, voters) })
	keys := make([]compare.Range, len(tasks))
	for i, t := range tasks {
		keys[i] = compare.Range{Key: t.key, Revision: t.revision}
		if t.revision == 0 {
			keys[i].Revision = commonRevision()
		}
		if keys[i].Revision < firstWriteRevision {
			return nil
		}
	}
	results, err := l.cfg.Checker.CompareBatch(ctx, voters, keys, tasks[0].observedAt)
	if errors.Is(err, compare.ErrBatchTooLarge) {
		l.batchSize = max(1, len(keys)/2)
	}
	if err != nil || !compare.AnyHasStatus(results[0].Responses, compare.FutureRevision) {
		return results
	}

	// A member that accepts conditional writes which the others reject stays ahead of
	// them, so waiting would not help. The earlier writes in the batch show the difference.
	var reached []compare.Range
	var positions []int
	for i, key := range keys {
		if key.Revision <= commonRevision() {
			reached, positions = append(reached, key), append(positions, i)
		}
	}
	if len(reached) > 0 {
		again, _ := l.cfg.Checker.CompareBatch(ctx, voters, reached, tasks[0].observedAt) // it is no larger
		for i, res := range again {
			results[positions[i]] = res
		}
	}
	return results
}

// needsSingleRead reports whether a read of t alone can add to its result from a
// batch, which confirms nothing, and fails as a whole for one key's sake.
func (l *loop) needsSingleRead(t *task, res compare.Result) bool {
	// A member that missed a write cannot serve the other keys' revisions.
	mayBeSkewed := compare.AnyHasStatus(res.Responses, compare.FutureRevision)
	if res.Reason == compare.NotConfirmed || (t.revision == 0 && (mayBeSkewed || l.cfg.Incident.HasRevisionSkew())) {
		return true
	}
	return compare.AnyHasStatus(res.Responses, compare.ResourceExhausted) ||
		(compare.AnyHasStatus(res.Responses, compare.PermissionDenied) && len(res.AgreeingMembers()) == 0)
}

// compareSingle compares one key, and confirms a mismatch.
func (l *loop) compareSingle(ctx context.Context, members []*cluster.Member, t *task) compare.Result {
	// A slow member is in backoff because of the very batch that showed its mismatch.
	r := compare.Range{Key: t.key, Revision: t.revision}
	opts := compare.Options{IgnoreBackoff: t.hasMismatch}
	if t.trigger != TriggerRecheck {
		opts.SampledAt = t.observedAt
	}
	if r.Revision == 0 {
		if r.Revision = l.cfg.Checker.CommonRevision(ctx, members); r.Revision == 0 {
			return compare.Result{Reason: compare.TooFewMembers}
		}
	}
	res := l.cfg.Checker.Compare(ctx, members, r, opts)
	if t.revision == 0 && res.Verdict != verify.Divergent && l.cfg.Incident.HasRevisionSkew() {
		// The common revision hides the latest writes of the members that are ahead.
		return l.cfg.Checker.CompareAtIndex(ctx, members, r, opts, l.cfg.Monitor.RevisionsAtIndex(ctx, members))
	}
	return res
}

// needsRetry reports whether comparing t a second later may show more than res.
func needsRetry(t *task, res compare.Result) bool {
	if compare.AnyHasStatus(res.Responses, compare.FutureRevision) ||
		compare.AnyHasStatus(res.Responses, compare.Compacted) {
		return true
	}
	// The effect of a failed write can lie beyond the revision that was compared.
	return res.Verdict != verify.Divergent && (t.trigger == TriggerFailedWrite || compare.HasMismatch(res.Responses))
}

// recheck compares a few divergent keys again, on learners too.
func (l *loop) recheck(ctx context.Context) {
	for _, key := range l.cfg.Incident.KeysToRecheck(keysPerRecheck) {
		if l.limiter(TriggerRead) == nil || l.cfg.Checker.Breaker.Status() != compare.OK {
			return
		}
		t := &task{key: key, trigger: TriggerRecheck, observedAt: time.Now()}
		l.record(t, l.compareSingle(ctx, l.cfg.Members.View().Members, t), t.observedAt)
	}
}

// record reports the final result of a task whose reads began at startedAt.
func (l *loop) record(t *task, res compare.Result, startedAt time.Time) {
	l.cfg.Incident.RecordResult(res, startedAt)
	l.cfg.Metrics.countCheck(t, res)
	if res.Verdict != verify.Consistent {
		return
	}
	l.cfg.OnVerified(res, startedAt)
	if t.version != 0 {
		l.cache.Add(t.cacheKey(), startedAt.Add(verifiedTTL))
	}
	if t.unverifiedKeys != nil {
		if *t.unverifiedKeys--; *t.unverifiedKeys == 0 {
			l.cfg.Metrics.verifiedWrites.Inc()
		}
	}
}
