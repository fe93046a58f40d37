package defaults

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestMemoryAfterFirstScan logs the resident memory of a proxy that has a checksum for each key.
func TestMemoryAfterFirstScan(t *testing.T) {
	harness.SkipUnlessFull(t)
	for _, numKeys := range []int{1000, 100_000, 1_000_000} {
		t.Run(fmt.Sprint(numKeys), func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Minute)
			defer cancel()
			// Syncing the files would only slow down the writing of the keys.
			c := cluster.StartT(t, cluster.Options{ElectionTimeout: time.Second, NoFsync: true})
			require.NoError(t, load.KeySet{Prefix: "/small/", Count: numKeys}.Populate(ctx, c.Client()))
			require.NoError(t, c.WaitApplied(ctx))

			start := time.Now()
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
			for harness.SumMetric(t, p, "parallax_scan_passes_total", `result="complete"`) == 0 {
				require.NoError(t, ctx.Err(), "waiting for a complete scan")
				wait.Sleep(ctx, time.Second) // frequent scrapes would add to the proxy's garbage
			}

			const mib = 1 << 20
			memory := harness.MemoryUsage(t, p)
			t.Logf("%d keys: %d MiB resident, and %d MiB at the peak, after a scan of %.0f s",
				numKeys, memory.RSS/mib, memory.Peak/mib, time.Since(start).Seconds())
			harness.AssertNoDivergence(t, p)
		})
	}
}
