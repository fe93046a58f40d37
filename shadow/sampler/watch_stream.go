package sampler

// maxSkippedWatchResponses is the largest number of consecutive responses that a
// [WatchStreamSampler] drops without consulting the rate limiter.
const maxSkippedWatchResponses = 15

// A WatchStreamSampler selects the responses to capture from one Watch call. It
// is not safe for concurrent use.
//
// With many watchers, the rate limiter rejects nearly every response, and
// consulting it would be a large part of the cost of relaying one. After each
// consecutive rejection, the stream therefore skips one more response than
// before, up to maxSkippedWatchResponses. This does not lower the rate of
// captures, because the unused tokens make the next attempt more likely to
// succeed.
//
// The backoff is measured in responses, because reading the clock is part of the
// cost that it avoids. A stream therefore skips a few responses after a burst,
// however late they arrive.
type WatchStreamSampler struct {
	sampler *Sampler
	// numToSkip is the number of responses to drop before the next attempt to
	// capture one, and numSkipped is how many of them have been dropped.
	numToSkip, numSkipped int
}

// NewWatchStreamSampler returns the sampler for a new Watch call.
func (s *Sampler) NewWatchStreamSampler() *WatchStreamSampler { return &WatchStreamSampler{sampler: s} }

// ShouldCapture decides whether to capture the stream's next response, and
// records the decision in the metrics. Skipped responses are recorded as rate
// limited at the next attempt, so the last few of a stream may never be counted.
func (w *WatchStreamSampler) ShouldCapture() bool {
	if w.numSkipped < w.numToSkip {
		w.numSkipped++
		return false
	}
	metrics := w.sampler.cfg.Metrics
	if w.numSkipped > 0 {
		metrics.recordSkippedWatchResponses(w.numSkipped)
		w.numSkipped = 0
	}

	reason := w.sampler.tryAcquireCaptureToken(TriggerWatch)
	metrics.recordSamplingDecision(TriggerWatch, reason)
	if reason == DropRateLimited {
		w.numToSkip = min(w.numToSkip+1, maxSkippedWatchResponses)
	} else {
		w.numToSkip = 0
	}
	return reason == ""
}
