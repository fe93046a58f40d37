package compare

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/internal/backoff"
)

// maxBackoff limits the backoff from a slow member.
const maxBackoff = 30 * time.Second

// A throttle holds the rate limiters and the backoff state for one member.
type throttle struct {
	readLimiter *rate.Limiter
	byteLimiter *rate.Limiter

	mu      sync.Mutex
	backoff backoff.State // guarded by mu
}

// setLimit reconfigures limiter if its rate has changed.
func setLimit(limiter *rate.Limiter, perSecond float64, burst int) {
	if limiter.Limit() != rate.Limit(perSecond) {
		limiter.SetLimit(rate.Limit(perSecond))
		limiter.SetBurst(burst)
	}
}

// waitForRateLimit blocks until another request may be sent to the member. It
// is called before every RPC that a Comparer sends, which keeps the load on each
// member within the configured limit (the bounded load guarantee in
// docs/design/guarantees.md).
func (t *throttle) waitForRateLimit(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, maxRateLimitWait)
	defer cancel()
	// Earlier responses may have overdrawn the byte limiter. Wait until it has
	// recovered.
	if err := t.byteLimiter.Wait(ctx); err != nil {
		return err
	}
	return t.readLimiter.Wait(ctx)
}

// chargeBytes deducts the size of a response from the byte limiter. The size is
// not known in advance, so this may overdraw the limiter.
func (t *throttle) chargeBytes(n int) {
	now := time.Now()
	for n > 0 {
		// The limiter rejects reservations that exceed its burst size.
		chunk := min(n, t.byteLimiter.Burst())
		t.byteLimiter.ReserveN(now, chunk)
		n -= chunk
	}
}

func (t *throttle) isBackingOff(now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.backoff.IsActive(now)
}

func (t *throttle) recordLatency(latency time.Duration, status ReadStatus, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.backoff.Record(now, latency, status == OK, maxBackoff)
}

// Cooldown returns how long a caller that reads continuously with
// [Options.IgnoreBackoff] should wait before its next request to m. This is the
// latency of the latest request if that request was slow, and zero otherwise.
func (c *Comparer) Cooldown(m *cluster.Member) time.Duration {
	t := c.throttleFor(m.ID)
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.backoff.SlowLatency()
}

// HasByteBudget reports whether n bytes can be read from each member without making later requests
// wait. The budget holds at most one second's worth of bytes. A larger n could never fit, so it is
// accepted whenever the budget is full.
func (c *Comparer) HasByteBudget(n int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, t := range c.throttles {
		if t.byteLimiter.Tokens() < float64(min(n, t.byteLimiter.Burst())) {
			return false
		}
	}
	return true
}
