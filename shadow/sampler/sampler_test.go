package sampler

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// newIdleSampler returns a Sampler that does not run. The tests of package
// shadow run one against members.
func newIdleSampler(readsPerSecond float64) *Sampler {
	limit := compare.RateLimit{ReadsPerSecond: readsPerSecond, BytesPerSecond: 1e6}
	return New(Config{Comparer: compare.NewComparer(limit, nil), Metrics: NewMetrics(prometheus.NewRegistry())})
}

// newIdleLoop returns a loop that can accept the samples of s.
func newIdleLoop(s *Sampler) *loop {
	return &loop{Sampler: s, cache: testutil.Must(simplelru.NewLRU[cacheKey, time.Time](1, nil))}
}

func TestSampler_BoundsQueue(t *testing.T) {
	var longKeys []string
	for i := range 128 {
		longKeys = append(longKeys, fmt.Sprintf("%*d", maxKeyBytes, i))
	}
	large := newCall(txnMethod, &pb.TxnRequest{Success: putOps(longKeys...)}, &pb.TxnResponse{Header: header})
	probe := newIdleSampler(unlimitedRate)
	observe(probe, large)
	largeBytes := int(probe.queuedBytes.Load())
	require.Greater(t, largeBytes, len(longKeys)*maxKeyBytes)

	for capacity, call := range map[int]testCall{queueSize: putCall("a"), maxQueueBytes / largeBytes: large} {
		// On a real clock, filling the queue can take longer than maxQueueDelay, and the sampler
		// would then shed the last call.
		synctest.Test(t, func(t *testing.T) {
			s := newIdleSampler(unlimitedRate)
			for range capacity + 3 {
				observe(s, call)
			}
			newIdleLoop(s).accept(<-s.queue) // This makes room for exactly one more.
			observe(s, call)
			dropped := numDrops(s, dropQueueFull)
			if len(s.queue) != capacity || dropped != 3 {
				t.Errorf("calls of %d bytes: queued %d and dropped %d, want %d and 3",
					len(call.Request), len(s.queue), dropped, capacity)
			}
		})
	}
}

func TestSampler_LimitsCaptures(t *testing.T) {
	// These are the writes of ten seconds, plus at most one second's burst.
	for readsPerSecond, want := range map[float64]struct{ min, max int }{0: {0, 0}, 10: {2200, 2420}} {
		synctest.Test(t, func(t *testing.T) {
			s, got := newIdleSampler(readsPerSecond), 0
			for range 10_000 {
				time.Sleep(time.Millisecond)
				s.StartCall(rangeMethod) // Reads must not crowd out writes.
				if s.StartCall(putMethod) != nil {
					got++
				}
			}
			if got < want.min || got > want.max {
				t.Errorf("at %v reads per second: captured %d writes, want %+v", readsPerSecond, got, want)
			}
		})
	}
}

func TestSampler_IsOffIfEitherRateIsZero(t *testing.T) {
	for _, limit := range []compare.RateLimit{{ReadsPerSecond: 10}, {BytesPerSecond: 1e6}} {
		s := newIdleSampler(10)
		s.SetRateLimit(limit)
		assert.True(t, s.IsOff(), "%+v", limit)
		assert.Nil(t, s.StartCall(pb.Watch_Watch_FullMethodName), "%+v", limit)
		s.ObserveReferenceWatchEvents([]*mvccpb.Event{{Kv: records("a").GetKvs()[0]}})
		assert.Empty(t, s.queue, "%+v", limit)
	}
}

func TestSampler_ChargesLargeCallToLaterCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIdleSampler(1)
		response := records("a")
		response.Kvs[0].Value = make([]byte, 100<<10)
		get := newCall(rangeMethod, &pb.RangeRequest{Key: []byte("a")}, response)
		// Both calls are admitted before their size is known.
		for _, inspector := range []inspect.Inspector{startCall(s, rangeMethod), startCall(s, rangeMethod)} {
			get.sendTo(inspector)
		}
		assert.Nil(t, s.StartCall(rangeMethod))
		time.Sleep(2 * time.Second)
		assert.NotNil(t, s.StartCall(rangeMethod))
	})
}

func TestSampler_ShedsLoadWhileQueueIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIdleSampler(unlimitedRate)
		for range 3 {
			observe(s, putCall("a"))
		}
		capturesAfterDequeue := func(delay time.Duration) bool {
			time.Sleep(delay)
			newIdleLoop(s).accept(<-s.queue)
			return s.StartCall(putMethod) != nil
		}
		assert.True(t, capturesAfterDequeue(2*time.Second), "a call has waited for two seconds")
		assert.False(t, capturesAfterDequeue(time.Millisecond), "a call has waited longer")
		assert.True(t, capturesAfterDequeue(0), "the queue is empty")
	})
}
