package sampler

import (
	"testing"
	"testing/synctest"
	"time"
)

// offerWatchResponses offers n responses to w, one per interval, and returns how
// many of them are captured.
func offerWatchResponses(w *WatchStreamSampler, n int, interval time.Duration) (numCaptured int) {
	for range n {
		time.Sleep(interval)
		if w.ShouldCapture() {
			numCaptured++
		}
	}
	return numCaptured
}

func TestWatchStreamSampler_CapturesAtRateLimitAndCountsSkippedResponses(t *testing.T) {
	const perSecond, duration = 50, 20 * time.Second
	for _, interval := range []time.Duration{10 * time.Millisecond, time.Millisecond, 100 * time.Microsecond} {
		synctest.Test(t, func(t *testing.T) {
			s := newTestSampler(Rates{ReadsPerSecond: perSecond, BytesPerSecond: 1})
			numOffered := int(duration / interval)
			numCaptured := offerWatchResponses(s.NewWatchStreamSampler(), numOffered, interval)

			// The token bucket starts with one second's worth of tokens.
			if want := perSecond * int(duration.Seconds()); numCaptured < want || numCaptured > want+2*perSecond {
				t.Errorf("interval %v: captured %d responses, want about %d", interval, numCaptured, want)
			}
			numCounted := int(s.cfg.Metrics.Sampled.Load() + s.cfg.Metrics.Missed.Load())
			if numCounted > numOffered || numCounted < numOffered-maxSkippedWatchResponses {
				t.Errorf("interval %v: counted %d of %d responses", interval, numCounted, numOffered)
			}
		})
	}
}

func TestWatchStreamSampler_CapturesEveryResponseAgainAfterBurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestSampler(Rates{ReadsPerSecond: 50, BytesPerSecond: 1}).NewWatchStreamSampler()
		offerWatchResponses(w, 10_000, 0)
		offerWatchResponses(w, maxSkippedWatchResponses, time.Second)
		if got := offerWatchResponses(w, 100, time.Second); got != 100 {
			t.Errorf("captured %d of 100 infrequent responses, want all", got)
		}
	})
}
