package sampler

// This file measures the share of observed writes that were verified.
//
// The unit is the client request: one Put, DeleteRange or Txn call. It is the
// only unit that is known for a call that is not captured. Every such call
// counts as an observed write, unless it is captured and its response shows that
// it changed nothing. It counts as verified once all members have agreed on
// every key that it wrote. Whatever is unknown therefore lowers the share. Watch
// events are not counted, so a write is counted once however many clients watch
// it.

import (
	"sync"
	"sync/atomic"
	"time"
)

const (
	// recentWindowSeconds is the length of the period that a [RecentWrites]
	// describes.
	recentWindowSeconds = 5 * 60
	// recentDelaySeconds is the number of whole seconds between the end of the
	// period that a [RecentWrites] describes and the current second. More recent
	// writes are left out because their checks are usually still in progress.
	recentDelaySeconds = 2
)

// RecentWrites holds the number of recent write requests, and how many of them
// were verified.
type RecentWrites struct {
	// Window is the length of the period in which the requests were observed.
	Window time.Duration
	// Observed is the number of Put, DeleteRange and Txn requests, except those
	// that are known to have changed nothing.
	Observed int64
	// Verified is the number of those requests for which all members agreed on
	// every written key. It never exceeds Observed.
	Verified int64
}

// writeCounts holds the number of write requests that were offered for capture,
// that turned out to change nothing, and that were verified.
type writeCounts struct{ requestsSeen, withoutEffect, verified int64 }

func (c *writeCounts) add(other writeCounts) {
	c.requestsSeen += other.requestsSeen
	c.withoutEffect += other.withoutEffect
	c.verified += other.verified
}

// A writeCountWindow counts recent write requests by the second in which they
// were observed. It is safe for concurrent use.
type writeCountWindow struct {
	// startedAt is the beginning of second 0. Counting from it uses the monotonic
	// clock.
	startedAt time.Time

	mu      sync.Mutex
	buckets [recentWindowSeconds + recentDelaySeconds + 1]perSecondWriteCounts
}

// A perSecondWriteCounts counts the write requests that were observed during
// one second, and how many of them changed nothing or were verified.
type perSecondWriteCounts struct {
	// observedAtSecond identifies that second, counting from
	// writeCountWindow.startedAt.
	observedAtSecond int
	writeCounts
}

func (w *writeCountWindow) secondsSinceStart(t time.Time) int {
	return int(max(0, t.Sub(w.startedAt)) / time.Second)
}

// add adds counts to the second that contains observedAt, unless that second has
// left the window.
func (w *writeCountWindow) add(observedAt time.Time, counts writeCounts) {
	second := w.secondsSinceStart(observedAt)
	w.mu.Lock()
	defer w.mu.Unlock()
	bucket := &w.buckets[second%len(w.buckets)]
	if bucket.observedAtSecond < second {
		*bucket = perSecondWriteCounts{observedAtSecond: second}
	}
	if bucket.observedAtSecond == second {
		bucket.add(counts)
	}
}

// totals returns the counts of the window that ends shortly before now.
func (w *writeCountWindow) totals(now time.Time) RecentWrites {
	end := w.secondsSinceStart(now) - recentDelaySeconds
	var sum writeCounts
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, bucket := range &w.buckets {
		if end-recentWindowSeconds <= bucket.observedAtSecond && bucket.observedAtSecond < end {
			sum.add(bucket.writeCounts)
		}
	}
	// Clamp the results. A request is counted as offered when it starts, but as a
	// no-op or as verified at the time of its response, so the window may contain
	// the outcome of a request without its start.
	observed := max(0, sum.requestsSeen-sum.withoutEffect)
	return RecentWrites{
		Window:   recentWindowSeconds * time.Second,
		Observed: observed,
		Verified: min(sum.verified, observed),
	}
}

// shareCompletionCounter makes the tasks for the written keys of one request
// share a counter, so that the request counts as verified when the last of them
// is.
func shareCompletionCounter(tasksOfOneWrite []*Task) {
	numUnverified := new(atomic.Int32)
	for _, task := range tasksOfOneWrite {
		numUnverified.Add(1)
		task.writeTasksLeftToVerify = numUnverified
	}
}

// CountVerifiedWriteTask records that every member was read at the task's
// revision, and that all of them agreed. Once that is true of all keys that a
// request wrote, the request counts as verified, with the time since it was
// observed.
//
// It does nothing if the task is not for a write or was recorded before. It must
// not be called concurrently for the same task.
func (s *Sampler) CountVerifiedWriteTask(task *Task) {
	numUnverified := task.writeTasksLeftToVerify
	task.writeTasksLeftToVerify = nil
	if numUnverified != nil && numUnverified.Add(-1) == 0 {
		s.cfg.Metrics.recordVerifiedWrite(task.ObservedAt)
	}
}

// RecentWrites returns the number of write requests that were observed and
// verified in the last five minutes.
func (s *Sampler) RecentWrites() RecentWrites {
	return s.cfg.Metrics.recentWrites.totals(time.Now())
}
