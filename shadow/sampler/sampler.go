// Package sampler compares the keys that clients use across the voting members.
//
// The [Sampler] copies some of the calls that the proxy shows it into one
// bounded queue. One loop decodes them, and reads their keys from each member in
// a batch. A key that differs is then confirmed on its own. A key that could not
// be compared is retried once, and then dropped and counted. Sampling is best
// effort; the scan guarantees coverage.
//
// A call only selects keys. It is never evidence, because a member may interpret
// a client's bytes differently than Parallax does.
package sampler

import (
	"bytes"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// A Call is a completed gRPC call, or one message of a watch. Its encoded
// messages may be truncated.
type Call struct {
	// Method is the full gRPC method name.
	Method  string
	Request []byte
	// OmittedRequestBytes is the length of the part of the request that Request lacks.
	OmittedRequestBytes int
	Responses           [][]byte
	// Code is the gRPC status code, or -1 if it is not known.
	Code int
}

// Config holds the dependencies of a [Sampler]. All are required.
type Config struct {
	Members *cluster.Tracker
	// Checker reads the keys. Change its rate limit only with [Sampler.SetRateLimit].
	Checker  *compare.Checker
	Incident *incident.Tracker
	Monitor  *monitor.Monitor
	Metrics  *Metrics
	// ReadsNeedSpareVoter drops the samples of gets and lists while no voter can be spared, and
	// the samples of keys that may have crashed a member.
	ReadsNeedSpareVoter bool
	// OnVerified receives each comparison in which all voters agreed.
	OnVerified func(res compare.Result, requestedAt time.Time)
}

// A Sampler selects client calls and compares their keys. Its methods are safe
// for concurrent use, and only [Sampler.Run] blocks.
type Sampler struct {
	cfg Config
	// limiters limits the captures for each trigger. It is nil if sampling is off.
	limiters    atomic.Pointer[map[Trigger]*rate.Limiter]
	queue       chan sample
	queuedBytes atomic.Int64
	// reservedBytes is the memory of the captures that are not queued yet.
	reservedBytes atomic.Int64
	// isBehind is set if the latest sample had waited longer than maxQueueDelay.
	isBehind atomic.Bool
}

// A sample is a call or, for the reference watch, tasks that need no decoding.
type sample struct {
	call       Call
	tasks      []*task
	bytes      int
	observedAt time.Time
}

const (
	queueSize     = 4096
	maxQueueBytes = 32 << 20

	// maxQueueDelay is the wait in the queue beyond which nothing is captured.
	maxQueueDelay = 2 * time.Second

	// bytesPerCapture is the number of captured bytes that count as another call.
	bytesPerCapture = 8 << 10
)

// capturesPerRequest is the number of calls that are captured for each request
// that the rate limit allows. In batches, 22 keys cost about as much CPU as one
// on its own. Reads and watch events mostly repeat keys that were just verified.
var capturesPerRequest = map[Trigger]float64{
	TriggerWrite:          22,
	TriggerReferenceWatch: 22,
	TriggerRead:           10,
	TriggerWatch:          1,
}

// New returns a Sampler. Calls wait in its queue until [Sampler.Run] is called.
func New(cfg Config) *Sampler {
	s := &Sampler{cfg: cfg, queue: make(chan sample, queueSize)}
	s.SetRateLimit(cfg.Checker.RateLimit())
	return s
}

// SetRateLimit changes the load on each member, and with it the rate at which
// calls are captured. If either rate is not positive, sampling is off.
func (s *Sampler) SetRateLimit(limit compare.RateLimit) {
	s.cfg.Checker.SetRateLimit(limit)
	if limit.ReadsPerSecond <= 0 || limit.BytesPerSecond <= 0 {
		s.limiters.Store(nil)
		return
	}
	limiters := map[Trigger]*rate.Limiter{}
	for trigger, factor := range capturesPerRequest {
		perSecond := factor * limit.ReadsPerSecond
		limiters[trigger] = rate.NewLimiter(rate.Limit(perSecond), max(1, int(perSecond)))
	}
	s.limiters.Store(&limiters)
}

// limiter returns the trigger's limiter, or nil while sampling is off or paused.
func (s *Sampler) limiter(trigger Trigger) *rate.Limiter {
	limiters := s.limiters.Load()
	if limiters == nil || s.cfg.Checker.Guard.IsPaused() {
		return nil
	}
	return (*limiters)[trigger]
}

// admit decides whether to capture a call, and counts the decision.
func (s *Sampler) admit(trigger Trigger) bool {
	decision := sampled
	switch l := s.limiter(trigger); {
	case l == nil:
		decision = dropPaused
	case s.isBehind.Load() && len(s.queue) > 0:
		decision = dropRateLimited
	// A falling probability gives calls that arrive together the same chance.
	case rand.Float64() >= 2*l.Tokens()/float64(l.Burst()) || !l.Allow():
		decision = dropRateLimited
	}
	s.cfg.Metrics.countCalls(trigger, decision, 1)
	return decision == sampled
}

// Observe queues a captured call, or drops it if the queue is full.
func (s *Sampler) Observe(call Call) {
	size := len(call.Request)
	for _, response := range call.Responses {
		size += len(response)
	}
	if l := s.limiter(triggerFor(call.Method)); l != nil && size >= bytesPerCapture {
		l.ReserveN(time.Now(), min(size/bytesPerCapture, l.Burst()))
	}
	s.enqueue(sample{call: call, bytes: size})
}

// ObserveReferenceWatchEvents samples one response of Parallax's own watch of
// all keys, which also shows the writes that bypass the proxy. It does not
// retain events.
func (s *Sampler) ObserveReferenceWatchEvents(events []*mvccpb.Event) {
	const taskOverheadBytes = 128
	var next sample
	for _, event := range events {
		kv := event.GetKv()
		if len(kv.GetKey()) > maxKeyBytes || !s.admit(TriggerReferenceWatch) {
			continue
		}
		next.bytes += len(kv.GetKey()) + taskOverheadBytes
		next.tasks = append(next.tasks, &task{
			key:      bytes.Clone(kv.GetKey()),
			revision: kv.GetModRevision(),
			version:  kv.GetModRevision(),
			size:     len(kv.GetValue()),
			trigger:  TriggerReferenceWatch,
		})
	}
	if len(next.tasks) > 0 {
		s.enqueue(next)
	}
}

func (s *Sampler) enqueue(next sample) {
	next.observedAt = time.Now()
	if s.queuedBytes.Add(int64(next.bytes)) <= maxQueueBytes {
		select {
		case s.queue <- next:
			return
		default:
		}
	}
	s.queuedBytes.Add(-int64(next.bytes))
	s.cfg.Metrics.countDrops(dropQueueFull, 1)
}
