package harness

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// trafficRequestTimeout is short, so that a client does not stay blocked on
	// a member that the test has stopped or paused.
	trafficRequestTimeout = 2 * time.Second

	// minDelayAfterFailure keeps a client from spinning while its requests
	// fail.
	minDelayAfterFailure = 20 * time.Millisecond
)

// Traffic is a group of background clients that keep sending requests
// regardless of errors. Use [StrictClients] if an error should fail the test.
type Traffic struct {
	// Succeeded and Failed count the requests of all clients. Requests that
	// fail because the traffic is being stopped are not counted.
	Succeeded, Failed atomic.Int64

	ctx       context.Context
	cancel    context.CancelFunc
	wg        sync.WaitGroup
	suspendMu sync.RWMutex // read-locked during each request; write-locked by Suspend
}

// StartTraffic returns an empty group, to which [Traffic.Go] adds clients. They
// run until ctx is canceled or [Traffic.Stop] is called.
func StartTraffic(ctx context.Context) *Traffic {
	t := &Traffic{}
	t.ctx, t.cancel = context.WithCancel(ctx)
	return t
}

// Go starts a client that calls request in a loop, with n counting up from 0.
// Between calls, the client sleeps for a random time that averages meanDelay.
// The context of each call expires after two seconds.
func (t *Traffic) Go(meanDelay time.Duration, request func(ctx context.Context, n int) error) {
	t.wg.Go(func() {
		for n := 0; t.ctx.Err() == nil; n++ {
			delay := rand.N(2*meanDelay + 1)
			if !t.sendRequest(request, n) {
				delay = max(delay, minDelayAfterFailure)
			}
			Sleep(t.ctx, delay)
		}
	})
}

// sendRequest calls request once, counts the result, and reports whether the
// request succeeded.
func (t *Traffic) sendRequest(request func(ctx context.Context, n int) error, n int) bool {
	t.suspendMu.RLock()
	defer t.suspendMu.RUnlock()
	ctx, cancel := context.WithTimeout(t.ctx, trafficRequestTimeout)
	defer cancel()

	if err := request(ctx, n); err != nil {
		// Do not count a request that failed because the traffic was stopped.
		if t.ctx.Err() == nil {
			t.Failed.Add(1)
		}
		return false
	}
	t.Succeeded.Add(1)
	return true
}

// WaitForRequests waits until n more requests have succeeded.
func (t *Traffic) WaitForRequests(ctx context.Context, n int64) error {
	target := t.Succeeded.Load() + n
	return wait.Until(ctx, "clients to make progress", func() error {
		if remaining := target - t.Succeeded.Load(); remaining > 0 {
			return fmt.Errorf("%d of %d requests remain", remaining, n)
		}
		return nil
	})
}

// Suspend waits for in-flight requests to finish, and blocks new ones until
// [Traffic.Resume] is called.
func (t *Traffic) Suspend() { t.suspendMu.Lock() }

// Resume lets the clients continue after [Traffic.Suspend].
func (t *Traffic) Resume() { t.suspendMu.Unlock() }

// Stop stops all clients and waits for them to return. It is safe to call Stop
// more than once.
func (t *Traffic) Stop() {
	t.cancel()
	t.wg.Wait()
}

// CompareAndSwap updates a key the way kube-apiserver does: it reads the key
// and then writes it in a transaction that requires an unchanged mod_revision.
// A failed comparison is not an error.
func CompareAndSwap(ctx context.Context, c *clientv3.Client, key, value string) error {
	resp, err := c.Get(ctx, key)
	if err != nil {
		return err
	}
	var modRevision int64
	if len(resp.Kvs) > 0 {
		modRevision = resp.Kvs[0].ModRevision
	}

	_, err = c.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", modRevision)).
		Then(clientv3.OpPut(key, value)).
		Else(clientv3.OpGet(key)).
		Commit()
	return err
}

// Sleep blocks for d or until ctx is done. Use it only if the delay is part of
// the scenario, such as the duration of a fault. To wait for a condition, use
// [Eventually].
func Sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
