package sampler

// This file turns the events of the reference watch, which is Parallax's own
// watch of all keys on one member, into tasks that compare the written keys
// across members. The events reveal every write, even if it uses the JSON
// gateway or bypasses the proxy. These tasks never count toward the share of
// writes that are reported as verified, because that share is measured in
// proxied requests.

import (
	"bytes"
	"context"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

const (
	// referenceWatchDelay is how long an event of the reference watch waits before
	// its task is queued, so that the proxy can observe the response to the same
	// write first and the key is not checked twice. The wait counts toward
	// batchWindow, the time for which a task waits for its batch to fill anyway,
	// and so does not delay a check on a quiet cluster.
	referenceWatchDelay = 250 * time.Millisecond
	// maxTasksPerRevision limits how many keys of one revision are checked, which
	// keeps the deletion of a large range from using up the rate limit. It equals
	// the default of etcd's --max-txn-ops.
	maxTasksPerRevision = 128
)

// sampledRevisionSet remembers the recent revisions at which a proxied request
// produced a [Task] for every key that it wrote, so that the reference watch's
// events for those revisions can be ignored. A revision is stored at its value
// modulo the length of the array, and displaces the one that was there. The set
// is safe for concurrent use.
type sampledRevisionSet [8192]atomic.Int64

// add records a positive revision.
func (p *sampledRevisionSet) add(revision int64) { p[revision%int64(len(p))].Store(revision) }

// take reports whether a positive revision was recorded, and forgets it,
// because a restored cluster may use it again.
func (p *sampledRevisionSet) take(revision int64) (wasRemoved bool) {
	return p[revision%int64(len(p))].CompareAndSwap(revision, 0)
}

// ObserveReferenceWatchEvents creates tasks to compare the keys in one response
// of the reference watch, which is Parallax's own watch of all keys and runs on
// the member with the ID source. It never blocks, and retains neither events
// nor their values.
func (s *Sampler) ObserveReferenceWatchEvents(source quorum.MemberID, events []*mvccpb.Event) {
	if s.isPausedOrDisabled() {
		return
	}
	now := time.Now()
	var tasks []*Task
	for _, event := range events {
		kv := event.GetKv()
		if len(tasks) > 0 && tasks[0].Revision != kv.GetModRevision() {
			s.bufferReferenceWatchTasks(tasks)
			tasks = nil
		}
		if kv.GetModRevision() < firstWriteRevision || len(kv.GetKey()) == 0 {
			continue
		}
		if len(tasks) == maxTasksPerRevision {
			s.cfg.Metrics.RecordDrop(DropRateLimited)
			continue
		}
		tasks = append(tasks, &Task{
			Range:                  kvcheck.Range{Key: bytes.Clone(kv.GetKey()), Revision: kv.GetModRevision()},
			Trigger:                TriggerReferenceWatch,
			Method:                 methodWatch,
			ServedBy:               source,
			ObservedAt:             now,
			callContainedValue:     true,
			estimatedKeyValueBytes: len(kv.GetKey()) + len(kv.GetValue()),
		})
	}
	if len(tasks) > 0 {
		s.bufferReferenceWatchTasks(tasks)
	}
}

// bufferReferenceWatchTasks passes the tasks of one revision to
// processReferenceWatchTasks, or drops them if the buffer is full.
func (s *Sampler) bufferReferenceWatchTasks(tasksFromEvents []*Task) {
	size := totalMemoryBytes(tasksFromEvents)
	// Drop the tasks if they would take s.bufferedBytes above half of its limit.
	// That limit is shared with proxied calls, for which the other half stays
	// available.
	if s.bufferedBytes.Add(size) > maxBufferedCallBytes/2 {
		s.bufferedBytes.Add(-size)
		s.cfg.Metrics.RecordDrop(DropMemoryLimit)
		return
	}
	select {
	case s.referenceWatchTasks <- tasksFromEvents:
	default:
		s.bufferedBytes.Add(-size)
		s.cfg.Metrics.RecordDrop(DropQueueFull)
	}
}

func totalMemoryBytes(tasks []*Task) (n int64) {
	for _, task := range tasks {
		n += int64(task.memoryBytes())
	}
	return n
}

// processReferenceWatchTasks takes the tasks that were created from the
// reference watch's events, one revision at a time, and queues them for
// checking once referenceWatchDelay has passed. It returns when ctx is
// canceled.
func (s *Sampler) processReferenceWatchTasks(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case tasks := <-s.referenceWatchTasks:
			if remaining := referenceWatchDelay - time.Since(tasks[0].ObservedAt); remaining > 0 {
				// Wait for at least writeDelay, so that several revisions become due
				// together and a busy cluster does not need a timer for each write.
				select {
				case <-ctx.Done():
					return
				case <-time.After(max(remaining, writeDelay)):
				}
			}
			s.bufferedBytes.Add(-totalMemoryBytes(tasks))
			s.cfg.Guard.RunWithRecover(func() { s.enqueueReferenceWatchTasks(tasks) })
		}
	}
}

// enqueueReferenceWatchTasks queues the tasks that were created for one
// revision from the events of the reference watch (Parallax's own watch of all
// keys), unless a proxied request has produced tasks for the same keys. It
// drops the tasks that were verified recently or are rate limited.
func (s *Sampler) enqueueReferenceWatchTasks(tasksFromEvents []*Task) {
	if s.sampledRevisions.take(tasksFromEvents[0].Revision) {
		return
	}
	limiters := s.limiters.Load()
	canBatch := s.canBatchReadsInTxn()
	for _, task := range tasksFromEvents {
		task.addKeyVersion(task.Key, task.Revision)
		if s.isVerified(task) {
			s.cfg.Metrics.RecordDrop(DropRecentlyVerified)
			continue
		}
		isBatched := canBatch && task.isBatchable() && task.estimatedKeyValueBytes < defaultCaptureBytes
		if !isBatched && s.hasTooManyQueuedTasks(limiters.Rates) ||
			!limiters.byTrigger[TriggerReferenceWatch].Allow() {
			s.cfg.Metrics.RecordDrop(DropRateLimited)
			continue
		}
		s.MarkVerified(task, dedupWindow, s.MaxEpoch())
		if isBatched {
			s.enqueueTo(s.batchQueue, task)
		} else {
			s.enqueue(task)
		}
	}
}
