package sampler

// This file turns the events of the reference watch into tasks. They reveal
// every write, even if it uses the JSON gateway or bypasses the proxy. These
// tasks never count toward the share of verified writes, whose unit is the
// proxied request.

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
	// referenceDelay is how long an event of the reference watch waits, so that
	// the proxy can observe the response to the same write first. It is part of
	// the batchWindow, and so does not delay a check on a quiet cluster.
	referenceDelay = 250 * time.Millisecond
	// maxTasksPerRevision keeps the deletion of a large range from using up the
	// rate limit. It equals the default of etcd's --max-txn-ops.
	maxTasksPerRevision = 128
)

// sampledRevisionSet remembers the recent revisions at which a proxied request
// produced a task for every key that it wrote. A revision displaces the older
// one in its slot. It is safe for concurrent use.
type sampledRevisionSet [8192]atomic.Int64

// add records a positive revision.
func (p *sampledRevisionSet) add(revision int64) { p[revision%int64(len(p))].Store(revision) }

// take reports whether a positive revision was recorded, and forgets it,
// because a restored cluster may use it again.
func (p *sampledRevisionSet) take(revision int64) bool {
	return p[revision%int64(len(p))].CompareAndSwap(revision, 0)
}

// ObserveReferenceEvents submits one response of the reference watch, which
// runs on the member with the ID source. It never blocks, and retains neither
// events nor their values.
func (s *Sampler) ObserveReferenceEvents(source quorum.MemberID, events []*mvccpb.Event) {
	if s.isPausedOrDisabled() {
		return
	}
	now := time.Now()
	var tasks []*Task
	for _, event := range events {
		kv := event.GetKv()
		if len(tasks) > 0 && tasks[0].Revision != kv.GetModRevision() {
			s.bufferReferenceTasks(tasks)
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
			Range:                kvcheck.Range{Key: bytes.Clone(kv.GetKey()), Revision: kv.GetModRevision()},
			Trigger:              TriggerReferenceWatch,
			Method:               methodWatch,
			ServedBy:             source,
			ObservedAt:           now,
			callRevealsValue:     true,
			estimatedRecordBytes: len(kv.GetKey()) + len(kv.GetValue()),
		})
	}
	if len(tasks) > 0 {
		s.bufferReferenceTasks(tasks)
	}
}

// bufferReferenceTasks passes the tasks of one revision to
// processReferenceTasks, or drops them if the buffer is full.
func (s *Sampler) bufferReferenceTasks(tasks []*Task) {
	size := totalMemoryBytes(tasks)
	// Drop the tasks if the buffers would be more than half full, so that the
	// other half stays available for proxied calls.
	if s.bufferedBytes.Add(size) > maxBufferedCallBytes/2 {
		s.bufferedBytes.Add(-size)
		s.cfg.Metrics.RecordDrop(DropMemoryLimit)
		return
	}
	select {
	case s.referenceTasks <- tasks:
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

// processReferenceTasks queues the tasks of each revision once referenceDelay
// has passed. It returns when ctx is canceled.
func (s *Sampler) processReferenceTasks(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case tasks := <-s.referenceTasks:
			if remaining := referenceDelay - time.Since(tasks[0].ObservedAt); remaining > 0 {
				// Wait for at least writeDelay, so that several revisions become due
				// together and a busy cluster does not need a timer for each write.
				select {
				case <-ctx.Done():
					return
				case <-time.After(max(remaining, writeDelay)):
				}
			}
			s.bufferedBytes.Add(-totalMemoryBytes(tasks))
			s.cfg.Guard.RunWithRecover(func() { s.enqueueReferenceTasks(tasks) })
		}
	}
}

// enqueueReferenceTasks queues the tasks of one revision, unless a proxied
// request has produced tasks for the same keys.
func (s *Sampler) enqueueReferenceTasks(tasks []*Task) {
	if s.sampledRevisions.take(tasks[0].Revision) {
		return
	}
	limiters := s.limiters.Load()
	canBatch := s.canBatch()
	for _, task := range tasks {
		task.addKeyVersion(task.Key, task.Revision)
		if s.isVerified(task) {
			s.cfg.Metrics.RecordDrop(DropRecentlyVerified)
			continue
		}
		isBatched := canBatch && task.isBatchable() && task.estimatedRecordBytes < defaultCaptureBytes
		if !isBatched && s.hasBacklog(limiters.Rates) || !limiters.byTrigger[TriggerReferenceWatch].Allow() {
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
