package shadow

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

const (
	// maxConfirmationsPerBatch limits how many of a batch's differing keys are
	// checked individually before the next batch starts. That many checks can run
	// concurrently, so the next batch waits for about the duration of one check.
	maxConfirmationsPerBatch = maxConcurrentChecks
	// maxLagChecksPerBatch limits the tasks of one batch that are queued for an
	// individual check because a member is lagging. A few are enough to find out
	// whether it exceeds the lag timeout, and each may read it six times.
	maxLagChecksPerBatch = 4
	// minTasksToAwaitLag is the total number of tasks (sampled keys to compare)
	// that a batch needs in order to be repeated on lagging members. All tasks of
	// a smaller batch get an individual check, which waits for the member without
	// delaying the next batch.
	minTasksToAwaitLag = maxLagChecksPerBatch + 1
	// maxBatchLagRetries limits how often a batch is repeated on lagging members.
	// The delays add up to 0.8 s.
	maxBatchLagRetries = 4
	// batchSizeHoldTime is how long the batch size stays reduced after a member
	// has rejected a batch as too large.
	batchSizeHoldTime = time.Minute
)

// A batchSizer finds a number of keys per batch that the members accept.
type batchSizer struct {
	keysPerBatch int
	// nextIncreaseAt is the earliest time at which keysPerBatch may increase.
	nextIncreaseAt time.Time
}

// halveAfterRejectedTxn halves the size after a batch of numKeys was rejected.
// A forbidden key implies nothing about later batches, so the size may then
// grow again as soon as that key has been isolated.
func (s *batchSizer) halveAfterRejectedTxn(numKeys int, err error) {
	s.keysPerBatch = numKeys / 2
	if errors.Is(err, kvcheck.ErrBatchTooLarge) {
		s.nextIncreaseAt = time.Now().Add(batchSizeHoldTime)
	}
}

// recordResponses doubles the size if at least two members served a batch and
// none timed out, unless the size was reduced recently. A timeout does not
// reduce the size, because one slow member would then limit the comparison of
// the others.
func (s *batchSizer) recordResponses(responses []kvcheck.Response) {
	if len(kvcheck.SuccessfulResponses(responses)) < 2 || kvcheck.AnyHasStatus(responses, kvcheck.Timeout) {
		return
	}
	if !time.Now().Before(s.nextIncreaseAt) {
		s.keysPerBatch = min(2*s.keysPerBatch, sampler.MaxBatchSize)
	}
}

// runBatches checks one batch of tasks after another until ctx is canceled.
//
// A batch is a filter in front of checkTask. It records the keys on which the
// members agree, and leaves the others to checkTask, which is the only source
// of divergent verdicts.
func (c *sampledChecker) runBatches(ctx context.Context) {
	sizer := &batchSizer{keysPerBatch: sampler.MaxBatchSize}
	for ctx.Err() == nil {
		c.guard.RunWithRecover(func() {
			tasks := c.sampler.NextBatch(ctx, sizer.keysPerBatch)
			slices.SortFunc(tasks, compareByKeyAndRevision)
			for len(tasks) > 0 && ctx.Err() == nil {
				n := min(len(tasks), sizer.keysPerBatch)
				if wasRejected := c.checkBatch(ctx, tasks[:n], sizer); wasRejected {
					// Retry with the reduced size. The loop ends because every
					// rejection halves the size, and a single key is never rejected.
					continue
				}
				tasks = tasks[n:]
			}
		})
	}
}

// compareByKeyAndRevision orders tasks by key and then by revision.
func compareByKeyAndRevision(a, b *sampler.Task) int {
	return cmp.Or(bytes.Compare(a.Key, b.Key), cmp.Compare(a.Revision, b.Revision))
}

// checkBatch compares the keys of tasks, which must be sorted, and records or
// passes on every task. If the batch has to be split, it instead reduces the
// size in sizer and reports that the batch was rejected.
func (c *sampledChecker) checkBatch(
	ctx context.Context, tasks []*sampler.Task, sizer *batchSizer,
) (needsSmallerBatch bool) {
	// Several tasks can refer to the same version, such as a write and its watch
	// events. They share one read.
	var keys []kvcheck.Range
	keyIndexes := make([]int, len(tasks))
	for i, task := range tasks {
		if i == 0 || compareByKeyAndRevision(tasks[i-1], task) != 0 {
			keys = append(keys, task.Range)
		}
		keyIndexes[i] = len(keys) - 1
	}

	view := c.members.View()
	needsPlainReads := func(m *cluster.Member) bool { return m.ConnectedFor() > 0 && !m.CanBatch() }
	members := slices.DeleteFunc(slices.Clone(view.Members), needsPlainReads)
	startedAt := time.Now()
	oldest := slices.MinFunc(tasks, func(a, b *sampler.Task) int { return a.ObservedAt.Compare(b.ObservedAt) })
	results, err := c.compareBatchWithRetries(ctx, members, keys, oldest.ObservedAt, len(tasks) >= minTasksToAwaitLag)
	if err != nil {
		sizer.halveAfterRejectedTxn(len(keys), err)
		return true
	}
	if ctx.Err() != nil {
		// Discard the results. The reads were canceled, so their errors must not be
		// attributed to the members.
		return false
	}
	sizer.recordResponses(results[0].Responses)

	// Only an individual check can decide whether a member is lagging or stuck, so
	// several tasks get one if a member is unexpectedly behind. If the member is
	// already known to lag, one check per batch is enough to notice a change.
	numLagChecks := 1
	if c.hasNewlyLaggingMember(results[0]) {
		numLagChecks = maxLagChecksPerBatch
	}
	var mismatched []*sampler.Task
	for i, task := range tasks {
		res := results[keyIndexes[i]]
		switch {
		case res.Reason == kvcheck.NotConfirmed:
			mismatched = append(mismatched, task)
		case len(members) < len(view.Members) || needsIndividualCheck(res):
			c.sampler.Requeue(task)
		case numLagChecks > 0 && kvcheck.AnyHasStatus(res.Responses, kvcheck.FutureRevision):
			numLagChecks--
			c.sampler.Requeue(task)
		default:
			c.recordTaskResult(task, view, res, startedAt)
		}
	}
	c.confirmMismatches(ctx, mismatched)
	return false
}

// needsIndividualCheck reports whether checkTask may get further with a key
// than its batch did. A batch fails as a whole, even if only one of its keys or
// revisions is the cause.
func needsIndividualCheck(batchResult kvcheck.Result) (shouldRecheckKeyAlone bool) {
	return slices.ContainsFunc(batchResult.Responses, func(resp kvcheck.Response) bool {
		switch resp.Status {
		case kvcheck.ServerError, kvcheck.PermissionDenied, kvcheck.ResourceExhausted:
			return true
		case kvcheck.FutureRevision, kvcheck.Compacted:
			return len(kvcheck.SuccessfulResponses(batchResult.Responses)) < 2
		}
		return false
	})
}

// confirmMismatches checks a few of the tasks individually and waits for the
// results, so that the next batch does not use up the rate limit before they
// are confirmed. It queues the others, of which there can be thousands if the
// members' revisions are skewed. tasks must be sorted.
//
// Every key has the same chance of being chosen, so that a frequently written
// key that has already been reported cannot starve the others.
func (c *sampledChecker) confirmMismatches(ctx context.Context, tasks []*sampler.Task) {
	var newestPerKey []*sampler.Task
	for i, task := range tasks {
		if i+1 < len(tasks) && bytes.Equal(task.Key, tasks[i+1].Key) {
			c.sampler.Requeue(task)
		} else {
			newestPerKey = append(newestPerKey, task)
		}
	}
	rand.Shuffle(len(newestPerKey), func(i, j int) {
		newestPerKey[i], newestPerKey[j] = newestPerKey[j], newestPerKey[i]
	})

	var wg sync.WaitGroup
	defer wg.Wait()
	for i, task := range newestPerKey {
		if i >= maxConfirmationsPerBatch {
			c.sampler.Requeue(task)
			continue
		}
		wg.Go(func() {
			defer c.acquireWorkerSlot()()
			c.guard.RunWithRecover(func() { c.checkTask(ctx, task) })
		})
	}
}

// compareBatchWithRetries calls [kvcheck.Checker.CompareBatch] and repeats it,
// as long as no key differs, in two cases. If a revision has been compacted, it
// raises the revisions in keys to the highest one that all members have
// reached. If awaitLag is true, it waits briefly for lagging members.
func (c *sampledChecker) compareBatchWithRetries(ctx context.Context, members []*cluster.Member,
	keys []kvcheck.Range, sampledAt time.Time, awaitLag bool) (results []kvcheck.Result, err error) {
	isMismatch := func(res kvcheck.Result) bool { return res.Reason == kvcheck.NotConfirmed }
	backoff := initialLagBackoff
	for compactionRetries, lagRetries := 0, 0; ; {
		c.checker.WaitForConfirmations(ctx)
		results, err = c.checker.CompareBatch(ctx, members, keys, sampledAt, results)
		if err != nil || ctx.Err() != nil || slices.ContainsFunc(results, isMismatch) {
			return results, err
		}

		// A transaction fails as a whole, so the result of the first key is enough to
		// decide whether to retry the batch.
		switch {
		case compactionRetries < maxCompactionRetries && needsNewerRevision(results[0], compactionRetries > 0):
			compactionRetries++
			revision := c.checker.CommonRevision(ctx, members)
			for i := range keys {
				keys[i].Revision = max(keys[i].Revision, revision)
			}
			results = nil
		case awaitLag && lagRetries < maxBatchLagRetries && c.hasNewlyLaggingMember(results[0]):
			lagRetries++
			select {
			case <-ctx.Done():
			case <-time.After(backoff):
			}
			backoff *= lagBackoffFactor
		default:
			return results, nil
		}
	}
}

// hasNewlyLaggingMember reports whether a member had not applied the revision
// of res, and is not already known to exceed the lag timeout.
func (c *sampledChecker) hasNewlyLaggingMember(res kvcheck.Result) bool {
	return slices.ContainsFunc(res.Responses, func(resp kvcheck.Response) bool {
		return resp.Status == kvcheck.FutureRevision && !c.lagTracker.isLagging(resp.MemberID)
	})
}
