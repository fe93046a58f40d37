package sampler

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

// newIdleSampler returns a Sampler that does not run. The tests of package
// shadow run one against members.
func newIdleSampler(readsPerSecond float64) *Sampler {
	limit := compare.RateLimit{ReadsPerSecond: readsPerSecond, BytesPerSecond: 1e6}
	return New(Config{Comparer: compare.NewComparer(limit, nil), Metrics: NewMetrics(prometheus.NewRegistry())})
}

func TestSampler_BoundsQueue(t *testing.T) {
	for size, capacity := range map[int]int{1: queueSize, maxQueueBytes / 8: 8} {
		s := newIdleSampler(10)
		call := Call{Method: putMethod, Request: make([]byte, size)}
		for range capacity + 3 {
			s.Observe(call)
		}
		(&loop{Sampler: s}).accept(<-s.queue) // This makes room for exactly one more.
		s.Observe(call)
		dropped := int(promtest.ToFloat64(s.cfg.Metrics.drops.WithLabelValues(string(dropQueueFull))))
		if len(s.queue) != capacity || dropped != 3 {
			t.Errorf("calls of %d bytes: queued %d and dropped %d, want %d and 3",
				size, len(s.queue), dropped, capacity)
		}
	}
}

func TestSampler_LimitsCaptures(t *testing.T) {
	// These are the writes of ten seconds, plus at most one second's burst.
	for readsPerSecond, want := range map[float64]struct{ min, max int }{0: {0, 0}, 10: {2200, 2420}} {
		synctest.Test(t, func(t *testing.T) {
			s, got := newIdleSampler(readsPerSecond), 0
			for range 10_000 {
				time.Sleep(time.Millisecond)
				s.NewInspector()(rangeMethod) // Reads must not crowd out writes.
				if s.NewInspector()(putMethod) != nil {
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
		assert.Nil(t, s.NewInspector()(pb.Watch_Watch_FullMethodName), "%+v", limit)
		s.ObserveReferenceWatchEvents([]*mvccpb.Event{{Kv: records("a").GetKvs()[0]}})
		assert.Empty(t, s.queue, "%+v", limit)
	}
}

func TestSampler_ChargesLargeCallToLaterCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIdleSampler(1)
		s.Observe(Call{Method: rangeMethod, Responses: [][]byte{make([]byte, 100<<10)}})
		assert.Nil(t, s.NewInspector()(rangeMethod))
		time.Sleep(time.Second)
		assert.NotNil(t, s.NewInspector()(rangeMethod))
	})
}

func TestSampler_ShedsLoadWhileQueueIsSlow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newIdleSampler(unlimitedRate)
		for range 3 {
			s.Observe(Call{Method: putMethod})
		}
		capturesAfterDequeue := func(delay time.Duration) bool {
			time.Sleep(delay)
			(&loop{Sampler: s}).accept(<-s.queue)
			return s.NewInspector()(putMethod) != nil
		}
		assert.True(t, capturesAfterDequeue(2*time.Second), "a call has waited for two seconds")
		assert.False(t, capturesAfterDequeue(time.Millisecond), "a call has waited longer")
		assert.True(t, capturesAfterDequeue(0), "the queue is empty")
	})
}
