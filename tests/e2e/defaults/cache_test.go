package defaults

import (
	"context"
	"maps"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// cacheHabits says how a cache treats its watch. The zero value lists again after the first error.
type cacheHabits struct {
	timePerResponse time.Duration
	ignoredErrors   int // the errors in a row after which the cache only resumes its watch
}

// A cache lists and then watches prefix. Like kube-apiserver, it resumes a watch that ends without an error.
type cache struct {
	cacheHabits
	client *clientv3.Client

	mu    sync.Mutex
	state cacheState
}

type cacheState struct {
	values   map[string]string
	revision int64

	lists, errors int
	errorsInARow  int
	eventsInARow  int // since the current watch was created
}

// startCache returns a cache that has listed once, and that runs until the test ends.
func startCache(t *testing.T, client *clientv3.Client, habits cacheHabits) *cache {
	t.Helper()
	c := &cache{cacheHabits: habits, client: client}
	require.NoError(t, c.list(testContext(t)))

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for ctx := t.Context(); ctx.Err() == nil; {
			c.watch(ctx)
			if c.current().errorsInARow > c.ignoredErrors {
				_ = wait.Until(ctx, "a list", func() error { return c.list(ctx) }) // fails only when the test ends
			}
		}
	})
	return c
}

func (c *cache) list(ctx context.Context) error {
	resp, err := c.client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	c.update(func(s *cacheState) {
		s.values, s.revision = valuesOf(resp), resp.Header.Revision
		s.lists++
		s.errorsInARow = 0
	})
	return nil
}

// watch applies the responses of one watch until that watch ends.
func (c *cache) watch(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer c.update(func(s *cacheState) { s.eventsInARow = 0 })

	for resp := range c.client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(c.current().revision+1)) {
		c.update(func(s *cacheState) { s.apply(resp) })
		wait.Sleep(ctx, c.timePerResponse)
	}
}

func (s *cacheState) apply(resp clientv3.WatchResponse) {
	if resp.Err() != nil {
		s.errors++
		s.errorsInARow++
	}
	for _, e := range resp.Events { // no test deletes a key
		s.values[string(e.Kv.Key)], s.revision = string(e.Kv.Value), e.Kv.ModRevision
		s.eventsInARow++
		s.errorsInARow = 0
	}
}

func (c *cache) update(change func(*cacheState)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.state)
}

func (c *cache) current() cacheState {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.state
	s.values = maps.Clone(s.values)
	return s
}

// waitFor returns the first state that meets cond.
func (c *cache) waitFor(t *testing.T, description string, cond func(cacheState) bool) (s cacheState) {
	t.Helper()
	harness.Eventually(t, "the cache to "+description, func() bool {
		s = c.current()
		return cond(s)
	})
	return s
}

// waitForEvents waits until the cache has advanced by n revisions.
func (c *cache) waitForEvents(t *testing.T, n int64) cacheState {
	t.Helper()
	target := c.current().revision + n
	return c.waitFor(t, "receive events", func(s cacheState) bool { return s.revision >= target })
}

func hasListedAgain(s cacheState) bool { return s.lists > 1 }

func valuesOf(resp *clientv3.GetResponse) map[string]string {
	values := map[string]string{}
	for _, kv := range resp.Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values
}
