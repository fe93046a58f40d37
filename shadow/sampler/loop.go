package sampler

import (
	"bytes"
	"context"
	"hash/maphash"
	"slices"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/backoff"
)

const (
	// maxBatchKeys is the default of etcd's --max-txn-ops.
	maxBatchKeys = 128

	// maxBatchBytes is the expected response size at which a batch is full. A record
	// of unknown size counts as assumedSize, so that even the largest values fit
	// into [cluster.MaxResponseBytes].
	maxBatchBytes = 512 << 10
	assumedSize   = maxBatchBytes / 4

	// batchWindow is how long a key waits for its batch to fill. Until the batch is
	// compared, a divergent member goes on acknowledging writes that will be lost.
	batchWindow = 100 * time.Millisecond
	// fillInterval is how often the queue is emptied meanwhile, which is cheaper
	// than waking up for each call.
	fillInterval = 50 * time.Millisecond
	// applyDelay lets followers apply a write that the leader has acknowledged.
	applyDelay = 15 * time.Millisecond
	// failedWriteDelay leaves time for another write. Until then, the members that
	// applied a rejected transaction have it beyond the common revision.
	failedWriteDelay = 300 * time.Millisecond

	retryDelay = time.Second
	maxTaskAge = 10 * time.Second

	// A few divergent keys are compared again periodically, to notice a repair.
	recheckInterval = 5 * time.Second
	keysPerRecheck  = 4

	// A version of a key is not sampled again for sampledTTL, or for verifiedTTL if
	// the members agreed on it.
	cacheSize   = 1 << 15
	sampledTTL  = 5 * time.Second
	verifiedTTL = time.Minute
)

// A loop holds the state of one call of [Sampler.Run].
type loop struct {
	*Sampler
	// pending holds the decoded tasks that are not in a batch yet.
	pending   []*task
	retries   []retry // oldest first
	recheckAt time.Time

	// conns holds the members' connections. The remaining fields are reset
	// when it changes, because a member may have restarted.
	conns     []*cluster.Conn
	batchSize int
	// cache holds the time until which a version of a key is not sampled.
	cache *simplelru.LRU[cacheKey, time.Time]
}

// A retry is a batch of its own. A batch fails as a whole, so newer revisions
// would make it fail again on a member that lags.
type retry struct {
	tasks []*task
	dueAt time.Time
}

type cacheKey struct {
	keyHash uint64
	version int64
}

var cacheSeed = maphash.MakeSeed()

func (t *task) cacheKey() cacheKey { return cacheKey{maphash.Bytes(cacheSeed, t.key), t.version} }

// Run compares sampled keys until ctx is canceled, and then returns nil. It
// starts no lasting goroutines, and may be called again after a panic.
func (s *Sampler) Run(ctx context.Context) error {
	select {
	case <-ctx.Done():
	case <-s.cfg.Members.Ready():
	}
	l := &loop{Sampler: s, batchSize: maxBatchKeys}
	l.cache, _ = simplelru.NewLRU[cacheKey, time.Time](cacheSize, nil) // fails only for an invalid size
	for ctx.Err() == nil {
		switch now := time.Now(); {
		case len(l.retries) > 0 && !now.Before(l.retries[0].dueAt):
			tasks := l.retries[0].tasks
			l.retries = slices.Delete(l.retries, 0, 1)
			l.compare(ctx, tasks)
		case !now.Before(l.recheckAt):
			l.recheck(ctx)
			l.recheckAt = time.Now().Add(recheckInterval)
		case len(l.pending) > 0:
			l.compare(ctx, l.nextBatch(ctx))
		default:
			l.waitForWork(ctx)
		}
	}
	return nil
}

func (l *loop) waitForWork(ctx context.Context) {
	wait := time.Until(l.recheckAt)
	if len(l.retries) > 0 {
		wait = min(wait, time.Until(l.retries[0].dueAt))
	}
	select {
	case <-ctx.Done():
	case <-time.After(wait):
	case next := <-l.queue:
		l.resetAfterReconnect()
		l.accept(next)
	}
}

func (l *loop) resetAfterReconnect() {
	if conns := l.cfg.Members.View().Conns(); !slices.Equal(conns, l.conns) {
		l.conns = conns
		l.batchSize = maxBatchKeys
		l.cache.Purge()
	}
}

// accept adds the tasks of a sample to l.pending, unless they are cached.
func (l *loop) accept(next sample) {
	now := time.Now()
	l.queuedBytes.Add(-int64(next.bytes))
	l.isBehind.Store(now.Sub(next.observedAt) > maxQueueDelay)
	if call := next.call; next.tasks == nil {
		if !IsUnambiguous(call.Method, call.Request, len(call.Request)+call.OmittedRequestBytes) {
			l.cfg.Metrics.countDrops(dropIncomplete, 1)
			return
		}
		next.tasks = decode(call)
	}
	for _, t := range next.tasks {
		t.observedAt = next.observedAt
		switch until, _ := l.cache.Get(t.cacheKey()); {
		case t.trigger == TriggerFailedWrite:
			l.cfg.Monitor.Trigger()
		case t.trigger != TriggerWrite && now.Before(until):
			l.cfg.Metrics.countDrops(dropRecentlyVerified, 1)
			continue
		default:
			l.cache.Add(t.cacheKey(), now.Add(sampledTTL))
		}
		l.pending = append(l.pending, t)
	}
}

// nextBatch returns the first pending task, and those that arrive until the
// batch is full or due. It drops those that exceed the byte limit, because all later
// tasks would have to wait for that limit to recover.
func (l *loop) nextBatch(ctx context.Context) []*task {
	l.resetAfterReconnect()
	var batch []*task
	var knownBytes, assumedBytes int
	dueAt := l.pending[0].observedAt.Add(batchWindow)
	for len(batch) < l.batchSize && knownBytes+assumedBytes < maxBatchBytes && ctx.Err() == nil {
		if len(l.pending) == 0 {
			if len(l.queue) > 0 {
				l.accept(<-l.queue)
			} else if wait := time.Until(dueAt); wait > 0 {
				backoff.Sleep(ctx, min(wait, fillInterval))
			} else {
				break
			}
			continue
		}
		t := l.pending[0]
		l.pending = l.pending[1:]
		// A watch event can overtake the response to its write, which then replaces it.
		if i := slices.IndexFunc(batch, t.supersedes); i >= 0 {
			batch[i] = t
			continue
		}
		switch {
		case t.size == unknownSize:
			assumedBytes += assumedSize
		case t.trigger == TriggerFailedWrite || l.cfg.Checker.HasByteBudget(knownBytes+t.size):
			knownBytes += len(t.key) + t.size
		default:
			l.drop(t, dropRateLimited)
			continue
		}
		batch = append(batch, t)
	}
	var wait time.Duration
	minDelay := max(applyDelay, l.verificationTime())
	for _, t := range batch {
		delay := minDelay
		if t.trigger == TriggerFailedWrite {
			delay = max(delay, failedWriteDelay)
		}
		wait = max(wait, delay-time.Since(t.observedAt))
	}
	backoff.Sleep(ctx, wait)
	return batch
}

// verificationTime returns how long --wait-for-majority may need to verify a response, or zero
// without that flag. A sample waits this long, so that it is dropped if the verification has crashed
// a peer. Otherwise, the sample could take the same fatal record to a second peer.
func (l *loop) verificationTime() (longest time.Duration) {
	if !l.cfg.ReadsNeedSpareVoter {
		return 0
	}
	for _, m := range l.voters() {
		if m.IsConnected() {
			longest = max(longest, 2*m.RoundTripTime()) // one for the watch, and one for the read
		}
	}
	return longest
}

func (t *task) supersedes(other *task) bool {
	return t.revision == other.revision && t.trigger == TriggerWrite && other.trigger != TriggerWrite &&
		t.version == other.version && bytes.Equal(t.key, other.key)
}
