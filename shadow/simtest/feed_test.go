package simtest

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cluster"
)

// A watchNotingConn calls onWatch whenever Parallax opens a watch.
type watchNotingConn struct {
	cluster.Transport
	onWatch func()
}

func (c watchNotingConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	c.onWatch()
	return c.Transport.NewStream(ctx, desc, method, opts...)
}

func TestDetector_WaitAndCompletenessRuleShareWatches(t *testing.T) {
	var mu sync.Mutex
	var watchedURLs []string
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(recoveryTime)
		h.putKeyDirectly(h.cluster.Members()[0], targetKey, intactValue)
		time.Sleep(time.Second)

		assert.True(t, h.newClient(0).isProtected(getRequest(targetKey)))
		families, err := h.registry.Gather()
		require.NoError(t, err)
		var referenceRevision float64
		for _, family := range families {
			if family.GetName() == "parallax_reference_watch_revision" {
				referenceRevision = family.GetMetric()[0].GetGauge().GetValue()
			}
		}
		assert.Equal(t, 2, int(referenceRevision))

		mu.Lock()
		defer mu.Unlock()
		assert.ElementsMatch(t, h.cluster.URLs(), watchedURLs)
	}, withoutScan, func(h *harness) {
		h.waitsForMajority, h.checksWatchCompleteness = true, true
		h.trackerConfig.NewTransport = func(url string, onLost func()) cluster.Transport {
			return watchNotingConn{h.newRecordingConn(url, onLost), func() {
				mu.Lock()
				defer mu.Unlock()
				watchedURLs = append(watchedURLs, url)
			}}
		}
	})
}
