// Package backoff defines when the shadow backs off from a slow member, so that
// it neither prolongs an overload nor waits for that member in every comparison.
//
// A request that takes [SlowThreshold] or longer is slow, whether it succeeds
// or fails. It starts a backoff of one second, and each further slow request
// doubles that, up to a limit that the sender chooses. A fast, successful
// request resets the next backoff to one second. A fast failure does not,
// because a member can reject a request without doing its work.
//
// Latency depends on the request as well as on the member, so each sender keeps
// its own [State] for each member.
package backoff

import (
	"context"
	"time"
)

// SlowThreshold is the latency at which a request counts as slow.
const SlowThreshold = 500 * time.Millisecond

// minDelay is the length of the first backoff.
const minDelay = time.Second

// State is one sender's backoff from one member. The zero value is ready to
// use. It is not safe for concurrent use.
type State struct {
	// until is when the latest backoff ends.
	until time.Time
	// delay is the length of the latest backoff, or zero after a reset.
	delay time.Duration
	// slowLatency is the latency of the latest request, or zero if that request was fast.
	slowLatency time.Duration
}

// Record updates s after a request that ended at now. maxDelay limits the length of the backoff. A
// fast request does not end a backoff that is already running.
func (s *State) Record(now time.Time, latency time.Duration, succeeded bool, maxDelay time.Duration) {
	s.slowLatency = 0
	switch {
	case latency >= SlowThreshold:
		s.slowLatency = latency
		s.delay = min(max(2*s.delay, minDelay), maxDelay)
		s.until = now.Add(s.delay)
	case succeeded:
		s.delay = 0
	}
}

// IsActive reports whether the member should be skipped at the given time.
func (s *State) IsActive(now time.Time) bool { return now.Before(s.until) }

// SlowLatency returns the latency of the latest request if that request was
// slow, and zero otherwise.
func (s *State) SlowLatency() time.Duration { return s.slowLatency }

// Sleep blocks for the duration d or until ctx is canceled.
func Sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
