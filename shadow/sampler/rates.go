package sampler

import (
	"math/rand/v2"
	"time"

	"golang.org/x/time/rate"
)

// Rates limits the load that checks of client traffic put on each member. The
// rate at which calls are captured is derived from it. If either field is not
// positive, sampling is disabled.
//
// Every call is captured as long as the limits allow. On a quiet cluster all
// traffic is therefore checked, and on a busy one the overhead stays bounded.
// The exception is the few watch responses that follow a burst (see
// [WatchStreamSampler]).
type Rates struct {
	// ReadsPerSecond limits the number of RPCs that are sent to each member.
	ReadsPerSecond float64
	// BytesPerSecond limits the total size of each member's responses.
	BytesPerSecond float64
}

const (
	// backloggedReadFraction is the fraction of client reads that is captured
	// while at least one second's worth of tasks is queued. Writes are not
	// affected.
	backloggedReadFraction = 0.1
	// capturesPerRead is how many client reads may be captured for each RPC that
	// the rate limit allows. It exceeds 1 because many calls refer to keys that
	// were recently verified. It does not apply to watch events, which are sent to
	// every watcher and mostly repeat writes that were already observed.
	capturesPerRead = 10
	// writeCapturesPerRead is how many writes may be captured for each RPC that
	// the rate limit allows. Checking that many keys of 1 KiB in batches costs
	// about as much CPU as checking one key individually.
	writeCapturesPerRead = 22
	// unbatchedWritePenaltyTokens is the additional cost of a write that cannot be
	// batched.
	unbatchedWritePenaltyTokens = 1
	// bytesPerCaptureToken is the number of captured bytes that cost as many
	// rate limiter tokens as one additional call.
	bytesPerCaptureToken = 8 << 10
	// evictionPenaltyTokens is the additional cost of a read whose task evicts
	// another task from the queue. Capturing more reads would only cause more
	// evictions.
	evictionPenaltyTokens = 4
)

// These constants limit how much of a message is captured. A prefix is enough,
// because keys and revisions are encoded before values, and the result of a
// write before the previous value.
const (
	// defaultCaptureBytes is the capture limit for most messages.
	defaultCaptureBytes = 64 << 10
	// txnCaptureBytes is the capture limit for a transaction request, which can
	// contain many keys.
	txnCaptureBytes = 512 << 10
	// singleKeyCaptureBytes is the capture limit for the response to a read of a
	// single key.
	singleKeyCaptureBytes = 4 << 10
)

// captureLimiters holds the token buckets that limit how many calls are
// captured, and the Rates from which they were derived.
type captureLimiters struct {
	Rates
	byTrigger map[Trigger]tokenBucket
}

// A tokenBucket is a rate limiter together with its burst size. The size is
// needed for every watch event, and [rate.Limiter.Burst] would take a lock.
type tokenBucket struct {
	*rate.Limiter
	maxTokens int
}

// newTokenBucket returns a full bucket that holds one second's worth of tokens,
// and at least one.
func newTokenBucket(tokensPerSecond float64) tokenBucket {
	maxTokens := max(1, int(tokensPerSecond))
	return tokenBucket{rate.NewLimiter(rate.Limit(tokensPerSecond), maxTokens), maxTokens}
}

// SetRates changes the rate limits, starting with the next call.
func (s *Sampler) SetRates(r Rates) {
	s.limiters.Store(&captureLimiters{
		Rates: r,
		byTrigger: map[Trigger]tokenBucket{
			TriggerRead:  newTokenBucket(capturesPerRead * r.ReadsPerSecond),
			TriggerWrite: newTokenBucket(writeCapturesPerRead * r.ReadsPerSecond),
			TriggerWatch: newTokenBucket(r.ReadsPerSecond),

			TriggerReferenceWatch: newTokenBucket(writeCapturesPerRead * r.ReadsPerSecond),
		},
	})
}

// captureProbability returns the probability with which a call should be
// captured. It is at least 1 while the token bucket is at least half full, and
// then falls linearly. Unlike a hard cutoff, this gives calls that arrive close
// together the same chance.
func (l *captureLimiters) captureProbability(trigger Trigger) float64 {
	bucket := l.byTrigger[trigger]
	return 2 * bucket.Tokens() / float64(bucket.maxTokens)
}

// charge takes tokens from the trigger's bucket, which may overdraw it. One
// token pays for one call.
func (l *captureLimiters) charge(trigger Trigger, tokens int) {
	if bucket, ok := l.byTrigger[trigger]; ok {
		bucket.ReserveN(time.Now(), min(tokens, bucket.maxTokens))
	}
}

// chargeForIndividualCheck takes additional tokens from the capture limiter if
// a write produced no task that can be batched. The capture rate for writes
// assumes batching, so such writes would otherwise be captured faster than is
// useful.
func (l *captureLimiters) chargeForIndividualCheck(trigger Trigger) {
	if trigger == TriggerWrite {
		l.charge(trigger, unbatchedWritePenaltyTokens)
	}
}

func (s *Sampler) isPausedOrDisabled() bool {
	return s.cfg.Guard.IsPaused() || s.limiters.Load().disablesSampling()
}

// disablesSampling reports whether r allows no reads at all.
func (r *Rates) disablesSampling() bool { return r.ReadsPerSecond <= 0 || r.BytesPerSecond <= 0 }

// shouldCapture decides whether to capture a call, and records the decision in
// the metrics.
func (s *Sampler) shouldCapture(trigger Trigger) bool {
	reason := s.tryAcquireCaptureToken(trigger)
	s.cfg.Metrics.recordSamplingDecision(trigger, reason)
	return reason == ""
}

// tryAcquireCaptureToken charges the rate limiter and returns the empty string
// if a call should be captured. Otherwise it returns the reason for dropping
// the call.
func (s *Sampler) tryAcquireCaptureToken(trigger Trigger) DropReason {
	l := s.limiters.Load()
	switch {
	case s.isPausedOrDisabled():
		return DropPaused
	case trigger == TriggerRead && s.hasTooManyQueuedTasks(l.Rates) && rand.Float64() >= backloggedReadFraction:
		return DropSampledOut
	case rand.Float64() >= l.captureProbability(trigger):
		return DropRateLimited
	case trigger == TriggerWatch && s.hasTooManyQueuedTasks(l.Rates):
		// This is tested last, because the rate limit already rejects nearly all
		// events when there are many watchers.
		return DropRateLimited
	}
	l.charge(trigger, 1)
	return ""
}

// hasTooManyQueuedTasks reports whether so many tasks are queued that fewer
// reads and watch events should be captured. It locks the queues, so the
// forwarding path calls it only if the result matters.
func (s *Sampler) hasTooManyQueuedTasks(r Rates) bool {
	return float64(s.individualQueue.len()) >= r.ReadsPerSecond || s.batchQueue.len() >= batchBacklog
}

// RequestCaptureLimit decides whether to capture a call to the given gRPC
// method. It returns the maximum number of request bytes to capture, or 0 if
// the call should not be captured.
func (s *Sampler) RequestCaptureLimit(method string) int {
	switch trigger := triggerForMethod(method); trigger {
	case "":
		return 0
	case TriggerWatch:
		// A watch is sampled message by message, with a WatchStreamSampler.
		if s.limiters.Load().disablesSampling() {
			return 0
		}
	default:
		if !s.shouldCapture(trigger) {
			return 0
		}
	}
	return maxRequestCaptureBytes(method)
}

// maxRequestCaptureBytes returns the capture limit for a request to method.
func maxRequestCaptureBytes(method string) int {
	if method == methodTxn {
		return txnCaptureBytes
	}
	return defaultCaptureBytes
}

// ResponseCaptureLimit returns the maximum number of bytes to capture of the
// response to request, or of each message of a watch. It returns 0 if nothing
// should be captured. Only the beginning of a long range response is captured.
// The remaining keys are left to the background full scan.
func (s *Sampler) ResponseCaptureLimit(method string, request []byte) int {
	switch trigger := triggerForMethod(method); {
	case trigger == "":
		return 0
	case trigger == TriggerRead && len(fieldValue(request, rangeEndField)) == 0:
		return singleKeyCaptureBytes
	}
	return defaultCaptureBytes
}

// IsWatchMethod reports whether method is etcd's Watch RPC, whose response
// messages are sampled individually.
func (s *Sampler) IsWatchMethod(method string) bool { return method == methodWatch }
