package load

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// Forever is the duration to pass to [Traffic.GoAtRate] for a worker that runs until it is stopped.
const Forever time.Duration = math.MaxInt64

// minDelayAfterFailure keeps a worker from spinning while its operations fail.
const minDelayAfterFailure = 20 * time.Millisecond

// An Operation sends one or more requests. n numbers the calls of each worker, starting at 0. An
// Operation passed to [Traffic.GoAtRate] must be safe for concurrent use.
type Operation func(ctx context.Context, n int) error

// Traffic is a group of workers that repeat operations regardless of errors. Its
// methods are safe for concurrent use.
type Traffic struct {
	// Timeout limits each operation, unless it is zero. [Start] sets it to two
	// seconds, so that a worker does not stay blocked on a paused member. Change
	// it only before adding the first worker.
	Timeout time.Duration

	// MaxInFlight makes a worker of [Traffic.GoAtRate] omit a call while it has this many in progress.
	// Zero means no limit. Set it before adding a worker.
	MaxInFlight int64

	// Succeeded and Failed count the operations of all workers. Operations that
	// fail because the traffic is being stopped are not counted.
	Succeeded, Failed atomic.Int64

	// Canceling workerCtx stops new operations from starting. Canceling its parent, operationCtx,
	// also aborts the operations in flight.
	operationCtx, workerCtx         context.Context
	cancelOperations, cancelWorkers context.CancelFunc
	wg                              sync.WaitGroup
	suspendMu                       sync.RWMutex // read-locked during each operation; write-locked by Suspend

	// mu guards the fields below.
	mu        sync.Mutex
	firstErr  error
	latencies []time.Duration
}

// Start returns a Traffic with no workers. Add them with [Traffic.Go] or [Traffic.GoAtRate].
// Canceling ctx stops all workers.
func Start(ctx context.Context) *Traffic {
	t := &Traffic{Timeout: 2 * time.Second}
	t.operationCtx, t.cancelOperations = context.WithCancel(ctx)
	t.workerCtx, t.cancelWorkers = context.WithCancel(t.operationCtx)
	return t
}

// Go adds a worker that calls op in a loop, at least once. Between calls, it sleeps
// for a random time that averages meanDelay.
func (t *Traffic) Go(meanDelay time.Duration, op Operation) {
	t.wg.Go(func() {
		for n := 0; n == 0 || t.workerCtx.Err() == nil; n++ {
			delay := rand.N(2*meanDelay + 1)
			if !t.call(op, n) {
				delay = max(delay, minDelayAfterFailure)
			}
			if delay > 0 {
				wait.Sleep(t.workerCtx, delay)
			}
		}
	})
}

// GoAtRate adds an open-loop worker, which starts op perSecond times per second for the given
// duration, whether or not earlier calls have returned. perSecond must be positive.
//
// Each call is scheduled at a random point within its time slot. With a fixed
// period, periodic work in the proxy could coincide with every request or with
// none of them, which would bias a measurement.
func (t *Traffic) GoAtRate(perSecond int, duration time.Duration, op Operation) {
	slot := time.Second / time.Duration(perSecond)
	start := time.Now()
	var inFlight atomic.Int64
	t.wg.Go(func() {
		for n := range int(duration / slot) {
			scheduledAt := start.Add(time.Duration(n)*slot + rand.N(slot))
			wait.Sleep(t.workerCtx, time.Until(scheduledAt))
			if t.workerCtx.Err() != nil {
				return
			}
			if t.MaxInFlight > 0 && inFlight.Load() >= t.MaxInFlight {
				continue
			}
			inFlight.Add(1)
			t.wg.Go(func() {
				defer inFlight.Add(-1)
				if t.call(op, n) {
					t.recordLatency(time.Since(scheduledAt))
				}
			})
		}
	})
}

// call calls op once, counts the result, and reports whether it succeeded.
func (t *Traffic) call(op Operation, n int) bool {
	t.suspendMu.RLock()
	defer t.suspendMu.RUnlock()
	ctx := t.operationCtx
	if t.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, t.Timeout)
		defer cancel()
	}

	err := op(ctx, n)
	switch {
	case err == nil:
		t.Succeeded.Add(1)
	case t.operationCtx.Err() == nil:
		t.recordFailure(err)
	}
	return err == nil
}

func (t *Traffic) recordFailure(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.Failed.Add(1) == 1 {
		t.firstErr = err
	}
}

func (t *Traffic) recordLatency(latency time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.latencies = append(t.latencies, latency)
}

// Err returns the first error that was counted in Failed, or nil.
func (t *Traffic) Err() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.firstErr
}

// Latency returns a latency quantile of the successful calls made by [Traffic.GoAtRate], or 0 if
// there were none. For example, 0.5 selects the median and 1 the maximum. Latency is measured from
// the time a call was scheduled for, so it includes any delay in starting the call.
func (t *Traffic) Latency(quantile float64) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := len(t.latencies)
	if n == 0 {
		return 0
	}
	slices.Sort(t.latencies)
	return t.latencies[min(n-1, int(quantile*float64(n)))]
}

// WaitForRequests waits until n more operations have succeeded.
func (t *Traffic) WaitForRequests(ctx context.Context, n int64) error {
	target := t.Succeeded.Load() + n
	return wait.Until(ctx, "clients to make progress", func() error {
		if remaining := target - t.Succeeded.Load(); remaining > 0 {
			return fmt.Errorf("%d of %d requests remain", remaining, n)
		}
		return nil
	})
}

// Suspend waits for the operations in progress to finish, and blocks new ones until
// [Traffic.Resume] is called. Resume the traffic before stopping it, or Stop may block forever.
func (t *Traffic) Suspend() { t.suspendMu.Lock() }

// Resume lets the workers continue after [Traffic.Suspend].
func (t *Traffic) Resume() { t.suspendMu.Unlock() }

// Stop stops the workers, cancels the operations in progress, and waits for them to
// return. It may be called more than once.
func (t *Traffic) Stop() {
	t.cancelOperations()
	t.Wait()
}

// Finish is like [Traffic.Stop], but lets the operations in progress complete.
func (t *Traffic) Finish() {
	t.cancelWorkers()
	t.Wait()
}

// Wait waits until the durations of all workers have elapsed and their operations
// have returned. No worker may be added afterwards.
func (t *Traffic) Wait() {
	t.wg.Wait()
	t.cancelOperations()
}
