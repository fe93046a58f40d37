package shadow

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/guard"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// A sampledChecker compares the keys that clients use. It checks the tasks that
// the sampler derives from client calls, and periodically checks the known
// divergent keys again.
type sampledChecker struct {
	members *cluster.Tracker
	sampler *sampler.Sampler
	checker *kvcheck.Checker
	monitor revisionMonitor
	sink    sink
	metrics *Metrics
	guard   *guard.Guard

	// recheckInterval, if not zero, overrides defaultRecheckInterval. Tests set
	// it.
	recheckInterval time.Duration
	// lagTimeout, if not zero, overrides defaultLagTimeout. Tests set it.
	lagTimeout time.Duration
	// lagRetryInterval, if not zero, overrides defaultLagRetryInterval. Tests set
	// it.
	lagRetryInterval time.Duration

	// workerSlots is a semaphore that limits the number of active checks.
	workerSlots chan struct{}
	// lagWaitBytes estimates the memory used by the checks that are waiting for
	// lagging members.
	lagWaitBytes atomic.Int64
	lagTracker   lagTracker
	// deferredTasks holds, by start key, the latest tasks that have to be
	// repeated if the members' revisions turn out to be skewed. See shouldDefer.
	deferredTasks *lru.Cache[string, *deferredTask]
}

// A revisionMonitor compares the members' revisions. It is implemented by
// [monitor.Monitor].
type revisionMonitor interface {
	// Trigger requests an immediate revision check, and does not block. It is
	// called in situations that comparing keys cannot resolve: when a member
	// keeps lagging, because its revision may be stuck, and when a member rejects
	// a write transaction (etcd issue 18667).
	Trigger()

	scrub.RevisionSource
}

const (
	// maxConcurrentChecks limits the number of active checks. Only one request to
	// each member is in flight at a time, so further checks would only queue.
	maxConcurrentChecks = 4
	// maxKeysPerRecheck limits the number of divergent keys that are compared
	// again in each recheck interval. Keys with an unconfirmed mismatch do not
	// count toward it.
	maxKeysPerRecheck = 10
	// defaultRecheckInterval is how often divergent keys are compared again.
	defaultRecheckInterval = 10 * time.Second
	// verifiedTTL is how long a key version that was found consistent is exempt
	// from further checks.
	verifiedTTL = time.Minute
	// maxDeferredTasks limits the number of tasks that are kept in case the
	// members' revisions turn out to be skewed.
	maxDeferredTasks = 64
)

// newSampledChecker returns a sampledChecker that reports to d's sink and
// consults d's monitor.
func (d *Detector) newSampledChecker(rates sampler.Rates) *sampledChecker {
	c := &sampledChecker{
		members:     d.members,
		monitor:     d.monitor,
		sink:        d.sink,
		metrics:     d.metrics,
		guard:       d.guard,
		workerSlots: make(chan struct{}, maxConcurrentChecks),
	}
	c.sampler = sampler.New(sampler.Config{
		Members: d.members,
		Metrics: d.metrics.samplerMetrics,
		Rates:   rates,
		Guard:   d.guard,
		OnTask:  c.triggerMonitorOnFailedWrite,
	})

	c.checker = kvcheck.NewChecker(kvcheck.RateLimit(rates), d.breaker)
	c.checker.Guard = d.guard
	c.checker.Metrics = d.metrics
	c.checker.Sink = d.sink

	// lru.New fails only if the size is not positive.
	c.deferredTasks, _ = lru.New[string, *deferredTask](maxDeferredTasks)
	return c
}

// run checks sampled tasks until ctx is canceled. Tasks stay queued until the
// member list is known. It waits for its goroutines to finish and always
// returns nil.
func (c *sampledChecker) run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { c.sampler.Run(ctx) })
	select {
	case <-ctx.Done():
		return nil
	case <-c.members.Ready():
	}

	wg.Go(func() {
		interval := cmp.Or(c.recheckInterval, defaultRecheckInterval)
		runPeriodically(ctx, c.guard, interval, func() { c.recheckDivergentKeys(ctx) })
	})
	wg.Go(func() { c.runBatches(ctx) })

	for {
		// Acquire the slot first, so that the task is as recent as possible when
		// its check starts.
		release := c.acquireWorkerSlot()
		task := c.sampler.NextTask(ctx)
		if task == nil {
			release()
			return nil
		}
		wg.Go(func() {
			defer release()
			c.guard.RunWithRecover(func() { c.checkTask(ctx, task) })
		})
	}
}

// triggerMonitorOnFailedWrite is called for every task before it is queued or
// dropped. A rejected transaction may have skewed the members' revisions.
func (c *sampledChecker) triggerMonitorOnFailedWrite(task *sampler.Task) {
	if task.Trigger == sampler.TriggerFailedWrite {
		c.monitor.Trigger()
	}
}

// acquireWorkerSlot blocks until fewer than maxConcurrentChecks checks are
// active, and returns a function that releases the slot.
func (c *sampledChecker) acquireWorkerSlot() (release func()) {
	c.workerSlots <- struct{}{}
	return func() { <-c.workerSlots }
}

// recheckDivergentKeys compares some of the known divergent keys again, so that
// a repair is noticed even if no client uses those keys. If revisions are
// skewed, it also repeats the deferred tasks.
func (c *sampledChecker) recheckDivergentKeys(ctx context.Context) {
	if c.sink.hasRevisionSkew() {
		// With skewed revisions, a key's mod revision no longer identifies the
		// same write on all members. A key that has been written since it was
		// verified can therefore appear unchanged.
		c.sampler.ResetVerified()
		release := c.acquireWorkerSlot()
		c.guard.RunWithRecover(func() { c.checkDeferredTasks(ctx) })
		release()
	}
	for _, key := range c.sink.KeysToRecheck(maxKeysPerRecheck) {
		if c.guard.IsPaused() || c.checker.Breaker.Status() != kvcheck.OK {
			return
		}
		release := c.acquireWorkerSlot()
		task := &sampler.Task{Range: kvcheck.Range{Key: key}, Trigger: sampler.TriggerRecheck, ObservedAt: time.Now()}
		c.guard.RunWithRecover(func() { c.checkTask(ctx, task) })
		release()
	}
}
