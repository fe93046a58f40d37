package sampler

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
)

// capturedFraction offers numCalls calls, one per interval, to a sampler that
// has numQueued tasks in its queue. It returns the fraction that is captured.
func capturedFraction(t *testing.T, rates Rates, numQueued int, method string, numCalls int,
	interval time.Duration) float64 {
	numCaptured := 0
	synctest.Test(t, func(*testing.T) {
		s := newTestSampler(rates)
		for range numQueued {
			s.enqueue(newTask(TriggerRead, "r"))
		}
		for range numCalls {
			if s.RequestCaptureLimit(method) > 0 && s.ResponseCaptureLimit(method, []byte("\n\x01a")) > 0 {
				numCaptured++
			}
			time.Sleep(interval)
		}
	})
	return float64(numCaptured) / float64(numCalls)
}

func TestSampler_CapturesAllCallsUnderLowLoad(t *testing.T) {
	rates := Rates{ReadsPerSecond: 50, BytesPerSecond: 1}
	if got := capturedFraction(t, rates, 0, methodRange, 1000, 20*time.Millisecond); got != 1 {
		t.Errorf("captured %v of infrequent reads, want 1", got)
	}
	if got := capturedFraction(t, rates, 0, methodPut, 200, 0); got != 1 {
		t.Errorf("captured %v of a burst of writes, want 1", got)
	}
}

func TestSampler_CapturesTenthOfReadsDuringBacklog(t *testing.T) {
	rates := Rates{ReadsPerSecond: 50, BytesPerSecond: 1}
	if got := capturedFraction(t, rates, 50, methodRange, 20000, 20*time.Millisecond); got < 0.08 || got > 0.12 {
		t.Errorf("captured %v of the reads, want about 0.1", got)
	}
	if got := capturedFraction(t, rates, 50, methodPut, 1000, 20*time.Millisecond); got != 1 {
		t.Errorf("captured %v of the writes, want 1", got)
	}
}

func TestSampler_ZeroRateDisablesCapture(t *testing.T) {
	for name, rates := range map[string]Rates{
		"zero reads": {ReadsPerSecond: 0, BytesPerSecond: 1},
		"zero bytes": {ReadsPerSecond: 50, BytesPerSecond: 0},
	} {
		if got := capturedFraction(t, rates, 0, methodRange, 100, time.Second); got != 0 {
			t.Errorf("%s: captured %v of the reads, want 0", name, got)
		}
	}
}

// Under overload, the chance that a call is captured must not depend on when
// within a second it arrives.
func TestSampler_SamplesUniformlyUnderOverload(t *testing.T) {
	const callsPerSecond, seconds, readsPerSecond = 10000, 60, 50
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(Rates{ReadsPerSecond: readsPerSecond, BytesPerSecond: 1})
		var capturedByTenth [10]int
		numCaptured := 0
		for i := range callsPerSecond * seconds {
			// Ignore the first second, in which the token bucket starts out full.
			if s.RequestCaptureLimit(methodRange) > 0 && i >= callsPerSecond {
				numCaptured++
				capturedByTenth[i%callsPerSecond*10/callsPerSecond]++
			}
			time.Sleep(time.Second / callsPerSecond)
		}

		want := readsPerSecond * capturesPerRead * (seconds - 1)
		if numCaptured < want*8/10 || numCaptured > want*12/10 {
			t.Errorf("captured %v calls, want about %v", numCaptured, want)
		}
		for i, n := range capturedByTenth {
			if fraction := float64(n) / float64(numCaptured); fraction < 0.08 || fraction > 0.12 {
				t.Errorf("tenth %d of each second has %v of the captured calls, want about 0.1", i, fraction)
			}
		}
	})
}

// Even if writes alone exceed the rate limit, reads must get their share of the
// checks, regardless of how many reads are for keys that are already verified.
func TestSampler_WritesDoNotStarveReads(t *testing.T) {
	for _, writesPerSecond := range []int{60, 500} {
		for _, unverifiedFraction := range []float64{1, 0.5, 0.1, 0.04} {
			checks := countChecksUnderOverload(t, writesPerSecond, unverifiedFraction)
			reads, writes := checks[TriggerRead], checks[TriggerWrite]
			t.Logf("%d writes per second, %v of reads unverified: %d read checks, %d write checks",
				writesPerSecond, unverifiedFraction, reads, writes)
			if reads < writes/4 {
				t.Errorf("%d writes per second, %v of reads unverified: got %d read checks, want at least %d",
					writesPerSecond, unverifiedFraction, reads, writes/4)
			}
		}
	}
}

// countChecksUnderOverload simulates one minute with 5,000 reads per second and
// the given write rate, starting with a full queue. It returns the number of
// tasks that were dequeued, by trigger.
func countChecksUnderOverload(t *testing.T, writesPerSecond int, unverifiedFraction float64) map[Trigger]int {
	const checksPerSecond, readsPerSecond, seconds = 50, 5000, 60
	checks := map[Trigger]int{}
	synctest.Test(t, func(*testing.T) {
		s := newTestSampler(Rates{ReadsPerSecond: checksPerSecond, BytesPerSecond: 1})
		for range s.individualQueue.capacity {
			s.enqueue(newTask(TriggerWrite, "w"))
		}
		for i := range readsPerSecond * seconds {
			if i%(readsPerSecond/writesPerSecond) == 0 && s.RequestCaptureLimit(methodPut) > 0 {
				s.enqueue(newTask(TriggerWrite, "w"))
			}
			if s.RequestCaptureLimit(methodRange) > 0 && rand.Float64() < unverifiedFraction {
				s.enqueue(newTask(TriggerRead, "r"))
			}
			if i%(readsPerSecond/checksPerSecond) == 0 {
				checks[s.NextTask(t.Context()).Trigger]++
			}
			time.Sleep(time.Second / readsPerSecond)
		}
	})
	return checks
}

// A burst of writes is queued in full, so that it can be checked when the load
// drops.
func TestSampler_QueuesBurstOfWrites(t *testing.T) {
	const writesPerSecond, seconds = 240, 10
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(Rates{ReadsPerSecond: 50, BytesPerSecond: 1})
		for i := range writesPerSecond * seconds {
			if s.RequestCaptureLimit(methodPut) == 0 {
				t.Fatalf("write %d was not captured, although the queue has only %d of %d tasks",
					i, s.individualQueue.len(), s.individualQueue.capacity)
			}
			s.enqueue(newTask(TriggerWrite, "w"))
			time.Sleep(time.Second / writesPerSecond)
		}
	})
}
