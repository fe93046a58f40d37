// Package sampler turns the client calls that the proxy observes into tasks. A
// task is a key range that should be compared across members.
//
// A call only indicates which keys are in use. Its contents are never evidence
// of divergence, because a member may interpret the bytes that a client sent
// differently than Parallax does.
//
// A call passes through these stages:
//
//  1. The tap, which decodes gRPC calls from the proxied traffic, calls the
//     [Sampler] to decide whether to capture it. This is decided before any
//     bytes are copied, so that the proxy's overhead stays within the
//     configured [Rates] on a busy cluster.
//  2. The captured call is decoded into tasks. It may have been truncated.
//  3. Tasks whose keys were recently compared are dropped.
//  4. The remaining tasks wait in a bounded queue, which serves the newest
//     tasks first and evicts the oldest. Tasks for single keys wait in a second
//     queue, from which they are taken in batches.
package sampler

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/shadow/guard"
)

// A Call is a completed gRPC call, or one message of a watch stream, as
// captured by the proxy.
type Call struct {
	// Method is the full gRPC method name.
	Method string
	// Endpoint is the member endpoint to which the call was forwarded.
	Endpoint endpoint.Endpoint
	// Request is the encoded request message. A long request is truncated.
	Request []byte
	// Responses holds the encoded response messages.
	Responses [][]byte
	// Truncated is true if Responses holds only the beginning of the response.
	Truncated bool
	// Code is the gRPC status code, or -1 if the stream was reset.
	Code int

	observedAt time.Time
}

// capturedBytes returns the total size of the captured request and responses.
func (c *Call) capturedBytes() int {
	n := len(c.Request)
	for _, resp := range c.Responses {
		n += len(resp)
	}
	return n
}

const (
	// maxBufferedCallBytes limits the memory used by calls that are waiting to
	// be decoded.
	maxBufferedCallBytes = 32 << 20
	// writeDelay is how long a write waits before it is checked. A follower
	// learns that an entry is committed slightly after the leader has
	// acknowledged it, and would return ErrFutureRev until then.
	writeDelay = 15 * time.Millisecond
	// dedupWindow is how long further tasks for a key version are suppressed after
	// a task for it has been queued. Successful writes are exempt. It also limits
	// how long a key counts as verified if its mod revision is unknown.
	dedupWindow = 5 * time.Second

	defaultQueueSize         = 4096
	defaultVerifiedCacheSize = 65536
)

// Config holds the dependencies and initial settings of a [Sampler]. All
// exported fields except Guard are required.
type Config struct {
	Members *cluster.Tracker
	Metrics *Metrics
	// Rates holds the initial limits. Use [Sampler.SetRates] to change them.
	Rates Rates
	// Guard recovers from panics. While it is paused, no calls are captured and
	// queued tasks are dropped. It may be nil.
	Guard *guard.Guard
	// OnTask is called for every task that is derived from a call, even if the
	// task is then dropped. It must not block.
	OnTask func(*Task)

	// queueSize, if not zero, overrides defaultQueueSize, which is the capacity
	// of each task queue and of each call channel. Tests set it.
	queueSize int
	// verifiedCacheSize, if not zero, overrides defaultVerifiedCacheSize, which
	// is the number of key versions that are remembered. Tests set it.
	verifiedCacheSize int
}

// A Sampler selects client calls and derives tasks from them.
//
// The proxy uses RequestCaptureLimit, ResponseCaptureLimit and
// NewWatchStreamSampler to decide what to capture, and passes the captured calls
// to Observe. The consumer receives the resulting tasks from NextTask and
// NextBatch. All methods are safe for concurrent use.
type Sampler struct {
	cfg      Config
	limiters atomic.Pointer[captureLimiters]

	// readCalls and writeCalls buffer the calls that have not been decoded yet.
	// They are separate so that reads do not wait for writeDelay. Watch events
	// count as writes.
	readCalls, writeCalls chan Call
	// referenceWatchTasks buffers the tasks from the reference watch, with one
	// element for each revision.
	referenceWatchTasks chan []*Task
	// bufferedBytes is the total size of the contents of these three channels.
	bufferedBytes atomic.Int64
	// sampledRevisions holds the revisions that need no task from the reference
	// watch.
	sampledRevisions sampledRevisionSet

	// individualQueue holds the tasks that are checked individually.
	individualQueue *taskQueue
	// batchQueue holds the tasks that are checked in batches, each of which reads
	// the keys of several tasks in one Txn request per member.
	batchQueue *taskQueue
	// numDelayed is the number of tasks that a timer will add to individualQueue.
	numDelayed atomic.Int64
	// verified holds the key versions that were recently compared, or are queued
	// for comparison.
	verified *lru.Cache[keyVersion, verifiedEntry]
}

// A verifiedEntry records how long a key version counts as verified.
type verifiedEntry struct {
	expiresAt time.Time
	// epoch is the newest connection epoch of any member at the time of the
	// comparison. A member that has reconnected since may have different data.
	epoch uint64
}

// New returns a Sampler. It produces no tasks until [Sampler.Run] is called.
func New(cfg Config) *Sampler {
	queueSize := cmp.Or(cfg.queueSize, defaultQueueSize)
	verified, err := lru.New[keyVersion, verifiedEntry](cmp.Or(cfg.verifiedCacheSize, defaultVerifiedCacheSize))
	if err != nil {
		panic(err) // lru.New fails only if the size is not positive.
	}
	s := &Sampler{
		cfg:             cfg,
		readCalls:       make(chan Call, queueSize),
		writeCalls:      make(chan Call, queueSize),
		individualQueue: newTaskQueue(queueSize),
		batchQueue:      newTaskQueue(queueSize),
		verified:        verified,

		referenceWatchTasks: make(chan []*Task, queueSize),
	}
	s.SetRates(cfg.Rates)
	return s
}

// Observe submits a captured call for decoding. It runs on the proxy's
// forwarding path and therefore never blocks. If the buffers are full, the call
// is dropped and counted in the metrics.
func (s *Sampler) Observe(call Call) {
	call.observedAt = time.Now()
	trigger := triggerForMethod(call.Method)
	s.limiters.Load().charge(trigger, call.capturedBytes()/bytesPerCaptureToken)

	size := int64(call.capturedBytes())
	if s.bufferedBytes.Add(size) > maxBufferedCallBytes {
		s.bufferedBytes.Add(-size)
		s.cfg.Metrics.RecordDrop(DropMemoryLimit)
		return
	}
	calls := s.writeCalls
	if trigger == TriggerRead {
		calls = s.readCalls
	}
	select {
	case calls <- call:
	default:
		s.bufferedBytes.Add(-size)
		s.cfg.Metrics.RecordDrop(DropQueueFull)
	}
}

// Run decodes observed calls and queues their tasks until ctx is canceled.
func (s *Sampler) Run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { s.processCalls(ctx, s.readCalls, 0) })
	wg.Go(func() { s.processReferenceWatchTasks(ctx) })
	s.processCalls(ctx, s.writeCalls, writeDelay)
	wg.Wait()
}

// processCalls processes each call from the channel once delay has passed since
// the call was observed. It returns when ctx is canceled.
func (s *Sampler) processCalls(ctx context.Context, calls <-chan Call, delay time.Duration) {
	for {
		select {
		case <-ctx.Done():
			return
		case call := <-calls:
			// Sleep for the whole delay instead of only the remainder. All calls that
			// are buffered by now are then due as well, so a busy cluster does not need
			// a timer for each call.
			if time.Since(call.observedAt) < delay {
				select {
				case <-ctx.Done():
					return
				case <-time.After(delay):
				}
			}
			s.cfg.Guard.RunWithRecover(func() { s.processCall(call) })
			s.bufferedBytes.Add(-int64(call.capturedBytes()))
		}
	}
}

// processCall decodes a call and queues the resulting tasks, except those whose
// keys were recently verified.
func (s *Sampler) processCall(call Call) {
	tasks, skipReason := tasksForCall(call, rand.IntN)
	if isNoopWrite(call, tasks) {
		s.cfg.Metrics.recordNoopClientWrite(call.observedAt)
	}
	if skipReason != "" {
		s.cfg.Metrics.recordSkip(skipReason)
		return
	}
	servingMember := s.cfg.Members.View().MemberAt(call.Endpoint)
	numBatchable := countBatchable(tasks)
	canBatch := numBatchable > 0 && call.isFullyCaptured() && s.canBatchReadsInTxn()
	if !canBatch {
		s.limiters.Load().chargeForIndividualCheck(triggerForMethod(call.Method))
	}
	for _, task := range tasks {
		task.ObservedAt = call.observedAt
		if servingMember != nil {
			// An error response has no header that identifies the member.
			task.ServedBy = cmp.Or(task.ServedBy, servingMember.ID)
		}
		s.cfg.OnTask(task)
		if task.writeTasksLeftToVerify != nil {
			s.sampledRevisions.add(task.Revision)
		}

		// Every write creates a new key version, so it is never a duplicate.
		if task.Trigger != TriggerWrite {
			if s.isVerified(task) {
				s.cfg.Metrics.RecordDrop(DropRecentlyVerified)
				continue
			}
			s.MarkVerified(task, dedupWindow, s.MaxEpoch())
		}
		switch {
		case canBatch && task.isBatchable():
			task.estimatedKeyValueBytes = call.capturedBytes() / numBatchable
			s.enqueueTo(s.batchQueue, task)
		case len(task.delays) == 0:
			s.enqueue(task)
		}
		for _, delay := range task.delays {
			s.enqueueAfter(delay, *task)
		}
	}
}

// enqueueAfter queues the task once delay has passed since its call was
// observed. The number of delayed tasks is limited to a quarter of the queue's
// capacity, so that a client that sends only failing transactions cannot keep
// other clients' keys from being checked.
func (s *Sampler) enqueueAfter(delay time.Duration, task Task) {
	// This task must not mark its keys as verified, because the effects of a
	// later call on the same keys may appear only after it has run.
	task.keyVersions = nil
	if s.numDelayed.Add(1) > int64(s.individualQueue.capacity/4) {
		s.numDelayed.Add(-1)
		s.cfg.Metrics.RecordDrop(DropQueueFull)
		return
	}
	time.AfterFunc(time.Until(task.ObservedAt.Add(delay)), func() {
		s.numDelayed.Add(-1)
		s.enqueue(&task)
	})
}

// enqueue queues a task for an individual check.
func (s *Sampler) enqueue(task *Task) { s.enqueueTo(s.individualQueue, task) }

// enqueueTo adds a task to q and accounts for the tasks that it evicts.
func (s *Sampler) enqueueTo(q *taskQueue, task *Task) {
	for _, evicted := range q.push(task) {
		// The evicted keys were never compared, so they must not suppress later
		// tasks.
		for _, version := range evicted.keyVersions {
			s.verified.Remove(version)
		}
		if triggerForMethod(task.Method) == TriggerRead {
			s.limiters.Load().charge(TriggerRead, evictionPenaltyTokens)
		}
		s.cfg.Metrics.RecordDrop(DropQueueFull)
	}
}

// NextTask blocks until a task is available and returns it. It returns nil once
// ctx is canceled, even if tasks remain. While sampling is paused or disabled,
// it discards all queued tasks.
func (s *Sampler) NextTask(ctx context.Context) *Task {
	for ctx.Err() == nil {
		task := s.individualQueue.pop(int(s.limiters.Load().ReadsPerSecond))
		switch {
		case task == nil:
			select {
			case <-ctx.Done():
			case <-s.individualQueue.taskAdded:
			}
		case s.isPausedOrDisabled():
			s.cfg.Metrics.RecordDrop(DropPaused)
		default:
			return task
		}
	}
	return nil
}

// MaxEpoch returns the newest connection epoch of any member. It returns 0
// while a member is disconnected, because that member may have different data
// when it reconnects. Members that Parallax cannot connect to at all are never
// compared, and are ignored.
func (s *Sampler) MaxEpoch() uint64 {
	var maxEpoch uint64
	for _, m := range s.cfg.Members.View().Members {
		epoch := m.Epoch()
		if epoch == 0 && !s.cfg.Members.CannotConnect(m) {
			return 0
		}
		maxEpoch = max(maxEpoch, epoch)
	}
	return maxEpoch
}

// isVerified reports whether every key version that the task refers to was
// recently compared or is queued for comparison.
func (s *Sampler) isVerified(task *Task) bool {
	epoch := s.MaxEpoch()
	now := time.Now()
	for _, version := range task.keyVersions {
		// Unlike Get, Peek keeps the entries in insertion order, which
		// MarkVerified relies on to find the expired ones.
		entry, ok := s.verified.Peek(version)
		if !ok || entry.epoch != epoch || !now.Before(entry.expiresAt) {
			return false
		}
	}
	return len(task.keyVersions) > 0
}

// MarkVerified suppresses further tasks for the task's key versions until ttl
// has passed or [Sampler.MaxEpoch] no longer equals epoch. A write to one of
// the keys is still checked.
func (s *Sampler) MarkVerified(task *Task, ttl time.Duration, epoch uint64) {
	// Evict expired entries, which would otherwise grow to about 10 MiB.
	now := time.Now()
	for {
		_, oldest, ok := s.verified.GetOldest()
		if !ok || now.Before(oldest.expiresAt) {
			break
		}
		s.verified.RemoveOldest()
	}

	if task.hasUnknownVersion {
		ttl = min(ttl, dedupWindow)
	}
	for _, version := range task.keyVersions {
		s.verified.Add(version, verifiedEntry{expiresAt: now.Add(ttl), epoch: epoch})
	}
}

// ResetVerified forgets all verified keys, so that the next call that refers to
// a key causes it to be compared again.
func (s *Sampler) ResetVerified() { s.verified.Purge() }
