package reset

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

var withPrevKV = []clientv3.OpOption{clientv3.WithPrevKV()}

// A wrongCache is a client that fills its cache from the divergent member.
type wrongCache struct {
	name string
	habits
	wantOtherResult error
	isLate          bool // it returns only when the proxy no longer expects drained clients
}

var wrongCaches = []wrongCache{
	{name: "another list comes first", habits: habits{list: listAtOnce, otherList: listAtOnce}},
	{
		name:   "another list comes first with prev_kv",
		habits: habits{list: listAtOnce, otherList: listAtOnce, watchOptions: withPrevKV},
	},
	{
		name:   "a failed list comes first",
		habits: habits{list: listAtOnce, otherList: listAtFutureRevision}, wantOtherResult: rpctypes.ErrFutureRev,
	},
	{name: "late and another list comes first", habits: habits{list: listAtOnce, otherList: listAtOnce}, isLate: true},
	{name: "lists at once", habits: habits{list: listAtOnce}},
	{name: "lists in pages", habits: habits{list: listInPages}},
	{name: "lists in pages with prev_kv", habits: habits{list: listInPages, watchOptions: withPrevKV}},
	{name: "lists at a fixed revision", habits: habits{list: listAtFixedRevision}},
	{
		name:   "lists at a fixed revision with prev_kv",
		habits: habits{list: listAtFixedRevision, watchOptions: withPrevKV},
	},
}

// TestWrongCache_ReloadsOnce_Busy has resumed watches that start below the revision of any new list.
func TestWrongCache_ReloadsOnce_Busy(t *testing.T) {
	t.Parallel()
	testReloadsOnce(t, true)
}

// TestWrongCache_ReloadsOnce_Idle has resumed watches that start at the revision of a new list, as if they
// continued that list.
func TestWrongCache_ReloadsOnce_Idle(t *testing.T) {
	t.Parallel()
	testReloadsOnce(t, false)
}

// testReloadsOnce fills caches from the divergent member during a pause. The subtests share the incident.
func testReloadsOnce(t *testing.T, isBusy bool) {
	s := startSite(t)
	require.NoError(t, s.proxy.SetShadowPaused(t.Context(), true))
	s.skipWrite(t, skippedKey)

	caches, controls := map[string]*cache{}, map[string]*cache{}
	for _, tc := range wrongCaches {
		caches[tc.name] = startCache(t, s.proxy.ClientURL, s.divergent, tc.habits)
		controls[tc.name] = startCache(t, s.healthy.ClientURL, s.healthy, tc.habits)
	}
	// Without a later event, a watch would resume before the skipped write, and receive it.
	s.put(t, tickKey, "first")
	for _, c := range caches {
		require.Equal(t, "old", c.waitForValue(t, tickKey, "first").values[skippedKey])
		c.isOffline.Store(true)
	}

	require.NoError(t, s.proxy.SetShadowPaused(t.Context(), false))
	s.waitForResetToBegin(t)
	ticks := load.Start(t.Context())
	defer ticks.Stop()
	if isBusy {
		ticks.GoAtRate(20, load.Forever, func(ctx context.Context, n int) error {
			_, err := s.healthy.Client().Put(ctx, tickKey, fmt.Sprint(n))
			return err
		})
		require.NoError(t, ticks.WaitForRequests(testContext(t), 3))
	}
	for _, tc := range wrongCaches {
		caches[tc.name].isOffline.Store(tc.isLate)
	}
	s.waitForResetToSettle(t)
	for _, c := range caches {
		c.isOffline.Store(false)
	}

	// An idle cluster must stay idle until every client is back.
	reloads := harness.NewSubtests(t, len(wrongCaches))
	for _, tc := range wrongCaches {
		reloads.Go(tc.name+"/reloads", func(t *testing.T) {
			got := caches[tc.name].waitForValue(t, skippedKey, "new")
			if tc.otherList != nil {
				require.NotEmpty(t, got.otherResults, "the other list has not run")
				assert.ErrorIs(t, got.otherResults[0], tc.wantOtherResult, "the result of the other list")
			}
		})
	}
	reloads.Wait()

	ticks.Finish()
	s.put(t, lastKey, "v")
	for _, tc := range wrongCaches {
		t.Run(tc.name+"/is then left alone", func(t *testing.T) {
			got := caches[tc.name].waitForValue(t, lastKey, "v")
			direct := controls[tc.name].waitForValue(t, lastKey, "v")
			assert.Equal(t, direct.values, got.values)
			assert.Empty(t, direct.resets, "resets of the direct client")
			for _, numLists := range got.resets {
				require.Equal(t, 1, numLists, "the numbers of lists at the resets are %v", got.resets)
			}
		})
	}
}
