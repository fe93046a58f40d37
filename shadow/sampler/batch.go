package sampler

import (
	"context"
	"time"
)

const (
	// MaxBatchSize is the maximum number of tasks in a batch. It equals the
	// default of etcd's --max-txn-ops.
	MaxBatchSize = 128
	// batchWindow is how long after its call a task waits for other tasks to
	// fill its batch. On a quiet cluster, the cost of the checks is proportional
	// to the number of batches. This value still lets Parallax confirm and report
	// a divergent key within a second of its write.
	batchWindow = 400 * time.Millisecond
	// maxBatchBytes is the expected response size at which a batch is full.
	maxBatchBytes = 512 << 10
	// maxBatchedKeyBytes is the length of the longest key that is batched. It
	// keeps the request far below etcd's default limit of 1.5 MiB.
	maxBatchedKeyBytes = 1 << 10
	// maxPreferredAge is the age up to which batched tasks are served in order of
	// arrival. That order gives a lagging member time to apply their revisions.
	// Older tasks are served only after the younger ones, so they remain queued
	// until the load drops.
	maxPreferredAge = 3 * time.Second
	// batchBacklog is the length of the batch queue at which the sampler starts to
	// capture fewer reads and watch events. See Sampler.hasTooManyQueuedTasks.
	batchBacklog = 8 * MaxBatchSize
)

// canBatchReadsInTxn reports whether at least two members can be compared in
// batches.
func (s *Sampler) canBatchReadsInTxn() bool {
	n := 0
	for _, m := range s.cfg.Members.View().Members {
		if m.CanBatch() {
			n++
		}
	}
	return n >= 2
}

// isFullyCaptured reports whether the whole request and response were captured.
func (c *Call) isFullyCaptured() bool {
	return !c.Truncated && len(c.Request) < maxRequestCaptureBytes(c.Method)
}

// isBatchable reports whether the task can be part of a batch, provided that
// its call was captured completely. The call must have contained the value,
// because a member would otherwise have to build a response of unknown size,
// up to 1.5 MiB for each key.
func (t *Task) isBatchable() bool {
	return t.callContainedValue && len(t.End) == 0 && len(t.Key) <= maxBatchedKeyBytes &&
		t.Revision >= firstWriteRevision
}

// countBatchable returns the number of tasks that are batchable.
func countBatchable(tasks []*Task) (totalBatchable int) {
	for _, task := range tasks {
		if task.isBatchable() {
			totalBatchable++
		}
	}
	return totalBatchable
}

// NextBatch blocks until tasks for single keys are available, and returns at
// most maxTasks of them. Unless the batch is full, it first waits until one of
// the tasks is 400 ms old. Like [Sampler.NextTask], it returns nil once ctx is
// canceled, and discards tasks while sampling is paused or disabled. It must
// not be called concurrently.
func (s *Sampler) NextBatch(ctx context.Context, maxTasks int) []*Task {
	for s.waitForBatch(ctx, maxTasks) {
		tasks := s.batchQueue.popBatch(maxTasks, time.Now().Add(-maxPreferredAge))
		if !s.isPausedOrDisabled() {
			return tasks
		}
		for range tasks {
			s.cfg.Metrics.RecordDrop(DropPaused)
		}
	}
	return nil
}

// waitForBatch blocks until a batch is due. It returns false if ctx is canceled.
func (s *Sampler) waitForBatch(ctx context.Context, maxTasks int) bool {
	for ctx.Err() == nil {
		var windowEnded <-chan time.Time
		wakeAtLen := 1
		if oldest, found := s.batchQueue.oldestObservedAt(); found {
			remaining := time.Until(oldest.Add(batchWindow))
			if remaining <= 0 {
				return true
			}
			windowEnded, wakeAtLen = time.After(remaining), maxTasks
		}
		if s.batchQueue.setMinTasksToWake(wakeAtLen) >= maxTasks {
			return true
		}
		select {
		case <-ctx.Done():
		case <-windowEnded:
		case <-s.batchQueue.taskAdded:
		}
	}
	return false
}

// Requeue queues a task from a batch again, to be returned by
// [Sampler.NextTask]. Like any queued task, it may be evicted.
func (s *Sampler) Requeue(task *Task) { s.enqueue(task) }
