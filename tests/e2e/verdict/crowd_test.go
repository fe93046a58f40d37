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

// TestTie_AcknowledgesNoWriteOfCrowd catches a fault that lets only a few disputed writes through. Elsewhere, a
// drain ends the dispute after a handful of them.
func TestTie_AcknowledgesNoWriteOfCrowd(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		const numClients, numDisputed = 150, 700 // misses one write in a hundred in one run of a thousand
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
