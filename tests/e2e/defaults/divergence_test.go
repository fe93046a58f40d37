package defaults

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestSkippedWrite_LosesNoWriteAndLeavesNoWrongCache runs the README's command. Twenty clients each send a
// conditional update every 10 ms, or as fast as the cluster answers, and another client keeps a cache.
func TestSkippedWrite_LosesNoWriteAndLeavesNoWrongCache(t *testing.T) {
	t.Parallel()
	numRuns := 1
	if testutil.IsFull() {
		numRuns = 20
	}
	for i := range numRuns {
		t.Run(fmt.Sprint("run ", i+1), func(t *testing.T) { harness.RepeatIfSkipped(t, testSkippedWriteUnderLoad) })
	}
}

func testSkippedWriteUnderLoad(t *testing.T) {
	c, m := startCluster(t)
	healthy := c.OtherMembers(m)[0]
	p := startProxy(t, parallax.Options{Endpoints: c.Endpoints()})
	stalls := harness.MonitorStalls(t, c.Members...)
	cache := startCache(t, connectTo(t, p.ClientURL, m), cacheHabits{})
	l := startLoad(t, p, healthy.Client(), load.ConditionalOptions{Clients: 20, WritesPerSecond: 2000})
	waitForResponses(t, l, 200)
	if !l.IsConnectedTo(testContext(t), m.ID) {
		harness.SkipUnexposed(t, p, "the member has no writers")
	}

	skippedAt := time.Now()
	skipWrite(t, m)
	waitForDrain(t, p)
	untilDrained := cluster.Since(skippedAt)
	waitForResponses(t, l, 200)
	harm := finishLoad(t, l)

	// A write that timed out may still be applied, so compare at the revision that the cache has reached.
	put(t, c, prefix+"last", "v")
	got := cache.waitFor(t, "catch up", func(s cacheState) bool { return s.values[prefix+"last"] != "" })
	want, err := healthy.Client().Get(t.Context(), prefix, clientv3.WithPrefix(), clientv3.WithRev(got.revision))
	require.NoError(t, err)

	harness.SkipIfStallCoveredWrites(t, stalls, p, harm.LostWriteTimes...)
	if harm.LostWrites == 0 && !assert.ObjectsAreEqual(valuesOf(want), got.values) {
		harness.SkipIfStallCovered(t, stalls, p, untilDrained)
	}
	assert.Zero(t, harm.LostWrites, "lost writes")
	assert.Equal(t, valuesOf(want), got.values, "the cache")
}

// TestSkippedWrite_OldValueIsWithheld reads the key before any later write has exposed the member.
func TestSkippedWrite_OldValueIsWithheld(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		ctx := testContext(t)
		c, m := startCluster(t)
		p := startProxy(t, parallax.Options{Endpoints: c.Endpoints()})
		stalls := harness.MonitorStalls(t, c.Members...)
		reader := connectTo(t, p.ClientURL, m)
		watch := connectTo(t, p.ClientURL, c.OtherMembers(m)[0]).Watch(ctx, skippedKey, clientv3.WithCreatedNotify())
		<-watch

		// The proxy relays the event only when a majority has reported the write.
		skipWrite(t, m)
		require.Len(t, (<-watch).Events, 1)
		if countEvents(p, divergencelog.Drained) > 0 {
			harness.SkipUnexposed(t, p, "the member was drained before the read", m)
		}

		resp, err := reader.Get(ctx, skippedKey) // the client retries a withheld read
		require.NoError(t, err)
		got := valuesOf(resp)[skippedKey]
		if got != "new" {
			harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
		}
		assert.Equal(t, "new", got)
	})
}

// TestSkippedWrite_ClientsLeaveOnlyEndpoint has no other endpoint, and no --failover-to-discovered.
func TestSkippedWrite_ClientsLeaveOnlyEndpoint(t *testing.T) {
	t.Parallel()
	_, m := startCluster(t)
	p := startProxy(t, parallax.Options{Endpoints: []string{m.ClientURL}})
	connected := connectTo(t, p.ClientURL, m)

	skipWrite(t, m)
	harness.Eventually(t, "a report", func() bool { return countEvents(p, divergencelog.Divergence) > 0 })

	for name, client := range map[string]*clientv3.Client{"old": connected, "new": harness.Connect(t, p.ClientURL)} {
		// The client does not retry a write whose connection the drain has closed.
		var resp *clientv3.TxnResponse
		harness.Eventually(t, "a response to the "+name+" client", func() bool {
			var err error
			resp, err = client.Txn(testContext(t)).
				If(clientv3.Compare(clientv3.Value(skippedKey), "=", "old")).
				Then(clientv3.OpPut(prefix+"lost", "v")).
				Commit()
			return err == nil
		})
		assert.False(t, resp.Succeeded, "the %s client made a write that the cluster did not make", name)
		assert.NotEqual(t, m.ID, resp.Header.MemberId, "the %s client is served by the divergent member", name)
	}
}

// TestCorruptValue_StaysHiddenAcrossRestart restarts a proxy that has no --state-dir, and so forgets its
// drain. New clients keep reading the key.
func TestCorruptValue_StaysHiddenAcrossRestart(t *testing.T) {
	t.Parallel()
	const key = prefix + "damaged"
	c, m := startCluster(t)
	put(t, c, key, "correct")

	// The scan needs two seconds for these keys. Otherwise, it would find the damage before any client does.
	for i := range 8 {
		put(t, c, fmt.Sprint("/a/", i), strings.Repeat("v", 1<<20))
	}
	harness.EditDB(t, c, m, func(db string) error { return fault.ChangeValue(db, key, "corrupt") })

	harness.RepeatIfSkipped(t, func(t *testing.T) {
		ip, err := parallax.FreeIP()
		require.NoError(t, err)
		opts := parallax.Options{Endpoints: c.Endpoints(), IP: ip}
		p := parallax.StartT(t, opts)
		waitForDrain(t, p)
		url := p.ClientURL
		require.NoError(t, p.Close())

		var numCorrect, numWrong atomic.Int64
		readers := load.Start(t.Context())
		defer readers.Stop()
		readers.Timeout = harness.WaitTimeout
		for range 6 {
			readers.Go(100*time.Millisecond, func(ctx context.Context, _ int) error {
				client, err := cluster.Connect([]string{url}, nil)
				if err != nil {
					return err
				}
				defer func() { _ = client.Close() }()

				resp, err := client.Get(ctx, key)
				switch {
				case err != nil:
				case valuesOf(resp)[key] == "correct":
					numCorrect.Add(1)
				default:
					numWrong.Add(1)
				}
				return err
			})
		}

		stalls := harness.MonitorStalls(t, c.Members...)
		startedAt := time.Now()
		p = parallax.StartT(t, opts)
		waitForDrain(t, p)
		untilDrained := cluster.Since(startedAt)
		target := numCorrect.Load() + 50
		harness.Eventually(t, "reads after the drain", func() bool { return numCorrect.Load() >= target })
		if numWrong.Load() > 0 {
			harness.SkipIfStallCovered(t, stalls, p, untilDrained)
		}
		assert.Zero(t, numWrong.Load(), "reads that returned the corrupt value")
	})
}
