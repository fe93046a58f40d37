package compare

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/internal/backoff"
)

func TestThrottle_EnforcesRateLimit(t *testing.T) {
	limit := RateLimit{ReadsPerSecond: 50, BytesPerSecond: 1 << 20}
	for _, tc := range []struct {
		name               string
		responseBytes      int
		wantReadsPerMinute float64
	}{
		{"limited by reads", 100, 3000},
		{"limited by bytes", 256 << 10, 240},
		{"response exceeds the bytes per second", 10 << 20, 6},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const minutes = 10
				comparer := NewComparer(limit, nil)
				ctx, cancel := context.WithTimeout(t.Context(), minutes*time.Minute)
				defer cancel()

				numReads := 0
				for start := time.Now(); time.Since(start) < minutes*time.Minute; {
					th := comparer.throttleFor(1)
					if th.waitForRateLimit(ctx) != nil {
						break
					}
					th.chargeBytes(tc.responseBytes)
					numReads++
				}

				got := float64(numReads) / minutes
				if want := tc.wantReadsPerMinute; got < 0.95*want || got > 1.05*want {
					t.Errorf("got %v reads per minute, want %v", got, want)
				}
			})
		})
	}
}

func TestThrottle_AppliesChangedRateLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := RateLimit{ReadsPerSecond: 1, BytesPerSecond: 1 << 20}
		comparer := NewComparer(limit, nil)
		countReadsForOneMinute := func() int {
			n := 0
			for start := time.Now(); time.Since(start) < time.Minute; n++ {
				require.NoError(t, comparer.throttleFor(1).waitForRateLimit(t.Context()))
			}
			return n
		}

		before := countReadsForOneMinute()
		limit.ReadsPerSecond = 10
		comparer.SetRateLimit(limit)
		after := countReadsForOneMinute()
		assert.LessOrEqual(t, before, 65, "want about 60 reads per minute")
		assert.GreaterOrEqual(t, after, 570, "want about 600 reads per minute")
		assert.LessOrEqual(t, after, 640, "want about 600 reads per minute")
	})
}

func TestThrottle_FailsIfRateLimitWaitIsTooLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := RateLimit{ReadsPerSecond: 50, BytesPerSecond: 1 << 10}
		th := NewComparer(limit, nil).throttleFor(1)
		th.chargeBytes(1 << 20) // The limiter needs 17 minutes to recover from this.

		start := time.Now()
		err := th.waitForRateLimit(t.Context())
		if elapsed := time.Since(start); err == nil || elapsed > maxRateLimitWait {
			t.Errorf("waitForRateLimit() = %v after %v, want an error within %v", err, elapsed, maxRateLimitWait)
		}
	})
}

func TestThrottle_BacksOffExponentiallyFromSlowMember(t *testing.T) {
	th := &throttle{}
	now := time.Unix(0, 0)
	for _, seconds := range []time.Duration{1, 2, 4, 8, 16, 30, 30} {
		want := seconds * time.Second
		th.recordLatency(backoff.SlowThreshold, OK, now)
		// A fast error response must not reset the backoff.
		th.recordLatency(time.Millisecond, FutureRevision, now)
		if !th.isBackingOff(now.Add(want-1)) || th.isBackingOff(now.Add(want)) {
			t.Fatalf("the backoff did not last %v", want)
		}
	}

	th.recordLatency(time.Millisecond, OK, now)
	th.recordLatency(backoff.SlowThreshold, Timeout, now)
	if th.isBackingOff(now.Add(time.Second)) {
		t.Error("a fast, successful read did not reset the backoff")
	}
}
