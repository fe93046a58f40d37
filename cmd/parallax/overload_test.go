package main

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// While the members are slow to serve the shadow's reads and it falls behind, clients must not wait for
// it, and the dropped comparisons must be counted. "make bench" measures the latency.
func TestServe_SaturatedShadowDoesNotSlowClients(t *testing.T) {
	// At 500 ms and above, the shadow would back off from the member, and its queue would not fill up.
	const shadowReadDelay = 300 * time.Millisecond
	var numReadsStarted, numReadsEnded atomic.Int64
	c := etcdtest.Start(t, 3, 10)
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				md, _ := metadata.FromIncomingContext(ctx)
				if isShadowRead := strings.Contains(fmt.Sprint(md.Get("user-agent")), "parallax"); isShadowRead {
					numReadsStarted.Add(1)
					defer numReadsEnded.Add(1)
					select {
					case <-time.After(shadowReadDelay):
					case <-ctx.Done():
					}
				}
				return serveAnyKey(ctx, req)
			}
		})
	}

	p := startServeProcess(t, endpointsFlag(c), "--scan-interval=1s", "--shadow-max-reads-per-second=1000000")
	kv := servetest.NewKVClient(t, p.clientAddr)

	// The configured rate is never reached, so only a backlog makes the sampler skip or drop calls.
	shedsLoad := regexp.MustCompile(
		`parallax_shadow_(client_requests|samples_dropped)_total\{.*"(rate_limited|queue_full)".*\} [1-9]`)
	batches := 0
	waitFor(t, "the shadow to shed load", func() bool {
		batches++
		// Send the calls concurrently. On a busy host, sequential calls may be too slow to build a backlog.
		var burst errgroup.Group
		burst.SetLimit(100)
		for i := range 1000 {
			burst.Go(func() error {
				request := newReadRequest(fmt.Sprintf("/burst/%d/%d", batches, i))
				_, err := kv.Range(t.Context(), request, grpc.WaitForReady(true))
				return err
			})
		}
		require.NoError(t, burst.Wait())
		return shedsLoad.MatchString(p.scrapeMetrics(t))
	})

	// A slow host only prolongs this wait, but it never ends if each call waits for the shadow.
	waitFor(t, "ten calls in a row to overtake one of the shadow's reads", func() bool {
		batches++
		started := numReadsStarted.Load()
		for i := range 10 {
			_, err := kv.Range(t.Context(), newReadRequest(fmt.Sprintf("/sequential/%d/%d", batches, i)))
			require.NoError(t, err)
		}
		return numReadsEnded.Load() < started
	})
}
