package verdict

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestTie_AcknowledgesNoWriteOfCrowd sends hundreds of disputed writes, to catch a bug that only rarely lets one
// through. It uses a tie, because otherwise Parallax would drain the divergent member after the first few.
func TestTie_AcknowledgesNoWriteOfCrowd(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		// If 1% of disputed writes got through, 700 writes would show it in 99.9% of the runs.
		const numClients, numDisputed = 150, 700
		s := startSite(t, cluster.Options{})
		p := s.startProxy(parallax.Options{})
		s.stop(s.Members[2])
		s.inflict(skippedWrite, s.Members[0])
		p.assertNotServed()

		var mu sync.Mutex
		var acknowledged []cluster.Period
		stalls, crowd := harness.MonitorStalls(t, s.Members[:2]...), load.Start(t.Context())
		defer crowd.Stop()
		for range numClients {
			client := harness.Connect(t, p.ClientURL)
			crowd.Go(10*time.Millisecond, func(ctx context.Context, _ int) error {
				startedAt := time.Now()
				_, err := client.Put(ctx, s.Key("crowd"), "disputed")
				if err == nil {
					mu.Lock()
					defer mu.Unlock()
					acknowledged = append(acknowledged, cluster.Since(startedAt))
				}
				return err
			})
		}
		harness.Eventually(t, "enough writes to be withheld", func() bool {
			majority, err := p.Majority(t.Context())
			require.NoError(t, err)
			mu.Lock()
			defer mu.Unlock()
			return int(majority.Withheld)+len(acknowledged) >= numDisputed
		})
		crowd.Stop()

		harness.SkipIfStallCoveredWrites(t, stalls, p.Process, acknowledged...)
		assert.Empty(t, acknowledged, "acknowledged writes")
	})
}
