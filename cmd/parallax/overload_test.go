package main

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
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

// While the members are slow to serve the shadow's reads and it falls behind,
// client latency must stay comparable to that of an instance without a shadow,
// and the dropped comparisons must be counted. The bound is loose; tests/cmd/bench makes
// precise measurements on an otherwise idle host.
func TestServe_SaturatedShadowDoesNotSlowClients(t *testing.T) {
	const (
		numRounds       = 11
		callsPerRound   = 200
		maxLatencyRatio = 2.0

		// At 500 ms and above, the shadow would back off from the member, and
		// its queue would not fill up.
		shadowReadDelay = 300 * time.Millisecond
	)
	c := etcdtest.Start(t, 3, 10)
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				md, _ := metadata.FromIncomingContext(ctx)
				if isShadowRead := strings.Contains(fmt.Sprint(md.Get("user-agent")), "parallax"); isShadowRead {
					select {
					case <-time.After(shadowReadDelay):
					case <-ctx.Done():
					}
				}
				return serveAnyKey(ctx, req)
			}
		})
	}

	// These constants index the clients and their measurements.
	const baseline, saturated = 0, 1
	withoutShadow := startServeProcess(t, endpointsFlag(c), "--shadow=false")
	withShadow := startServeProcess(t, endpointsFlag(c), "--scan-interval=1s", "--shadow-max-reads-per-second=1000000")
	clients := []pb.KVClient{
		baseline:  servetest.NewKVClient(t, withoutShadow.clientAddr),
		saturated: servetest.NewKVClient(t, withShadow.clientAddr),
	}
	numKeys := 0
	readNewKey := func(kv pb.KVClient) {
		numKeys++
		request := newReadRequest(fmt.Sprint("/k/", numKeys))
		_, err := kv.Range(t.Context(), request, grpc.WaitForReady(true))
		require.NoError(t, err)
	}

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
				_, err := clients[saturated].Range(t.Context(), request, grpc.WaitForReady(true))
				return err
			})
		}
		require.NoError(t, burst.Wait())
		return shedsLoad.MatchString(withShadow.scrapeMetrics(t))
	})

	var p50, p99 [2][]time.Duration
	for round := range numRounds {
		// Alternate between the clients, so that other load on the host
		// affects both equally.
		var latencies [2][]time.Duration
		for i := range 2 * callsPerRound {
			client := (i + round) % 2
			start := time.Now()
			readNewKey(clients[client])
			latencies[client] = append(latencies[client], time.Since(start))
		}
		for client, samples := range latencies {
			slices.Sort(samples)
			p50[client] = append(p50[client], samples[callsPerRound/2])
			p99[client] = append(p99[client], samples[callsPerRound*99/100])
		}
	}

	medianRatio := func(percentiles [2][]time.Duration) float64 {
		ratios := make([]float64, numRounds)
		for round := range ratios {
			ratios[round] = float64(percentiles[saturated][round]) / float64(percentiles[baseline][round])
		}
		slices.Sort(ratios)
		return ratios[numRounds/2]
	}
	t.Logf("latency with a saturated shadow relative to none, median of %d rounds: p50 %.2f, p99 %.2f",
		numRounds, medianRatio(p50), medianRatio(p99))
	if ratio := medianRatio(p50); ratio > maxLatencyRatio {
		t.Errorf("calls take %.2f times as long with the shadow saturated, want at most %v", ratio, maxLatencyRatio)
	}
}
