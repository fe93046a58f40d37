package majority

// This file decides when a Gate's writes are read back, and waits for the result.

import (
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

const (
	// readBackDelay is how long running watches get to confirm a write.
	readBackDelay = 200 * time.Millisecond
	// maxReadBackTime is the proxy's limit on a wait. An answer that takes longer helps no response.
	maxReadBackTime = time.Second
)

// A writeWait holds the writes of one connection that can be read back. They are relayed together, so one
// job reads them all. Only the goroutine that polls the Gate uses it. The zero value has no writes.
type writeWait struct {
	count, requestBytes int
	claims              []claim.Claim
	heldSince           time.Time

	// isDecided is set once the job has started, or has been ruled out. job is nil unless it has started.
	isDecided bool
	job       *job
	startedAt time.Time
}

// add holds another write, whose request has size bytes.
func (r *writeWait) add(changes []claim.Claim, size int) {
	if r.count == 0 {
		r.heldSince = time.Now()
	}
	r.count++
	r.requestBytes += size
	r.claims = append(r.claims, changes...)
}

// isDue reports whether the writes of member should be read back now, given the watches' verdict on their span.
func (r *writeWait) isDue(s *watchState, member *cluster.Member, held span, watched verdict) bool {
	switch {
	case r.isDecided || watched == agreed || watched == disputed:
		return false
	case watched == silent:
		now := time.Now()
		return now.Sub(r.heldSince) >= readBackDelay || s.currentVerdict(member.ID, now) == silent ||
			s.areWatchesLate(member, held, now)
	}
	return true // waiting longer would not help
}

// areWatchesLate reports whether the watches still owe an earlier write that was read back. Behind a full link,
// every write would otherwise wait for readBackDelay.
func (s *watchState) areWatchesLate(member *cluster.Member, held span, now time.Time) bool {
	v := s.byID[member.ID]
	if v == nil {
		return false
	}

	// A revision beyond the held ones can be from before a rollback.
	owed := v.overtaken.Load()
	return owed > 0 && owed <= held.after && s.decide(member.ID, span{owed, owed}, now) == silent
}

// start reads the writes back. While the peers don't answer in time, no response waits for the result.
func (r *writeWait) start(w *Watcher, s *watchState, member *cluster.Member) {
	r.isDecided, r.startedAt = true, time.Now()
	v := s.byID[member.ID]
	if v == nil || member.Conn() == nil {
		return
	}

	j := w.newJob(s, member, laneOfWrites(r.claims, r.requestBytes), r.claims)
	switch {
	case !v.readBackBypass[j.lane].isOpen(r.startedAt):
		r.job = j
		w.startJob(j, func() {})
	case v.readBackBypass[j.lane].tryProbe(r.startedAt):
		w.startJob(j, func() {})
	}
}

func (r *writeWait) isRunning() bool { return r.job != nil && !r.job.isDone() }

// isConfirmed reports whether a majority has made all of the writes.
func (r *writeWait) isConfirmed() bool {
	return r.job != nil && r.job.isDone() && r.job.reason == noReason
}

// isDisputedSoFar reports whether a peer has made other changes, and has not been outvoted.
func (r *writeWait) isDisputedSoFar() bool { return r.job != nil && r.job.isDisputedSoFar.Load() }

// expire notes that the wait has ended. If no peer has answered, later writes need not wait for them.
func (r *writeWait) expire() {
	if r.isRunning() && !r.job.sawMismatch.Load() {
		r.job.watchState.byID[r.job.member.ID].readBackBypass[r.job.lane].open(r.startedAt, time.Now())
	}
}

// A readBackBypass lets one lane of a member's writes skip the wait for being read back, while the peers are silent or
// etcd denies the reads. Every write would otherwise stall for a second. Meanwhile, one write a second is
// read back as a probe. The bypass closes at the first timely answer, or overloadCooldown after the last failure.
//
// The zero value is closed. A readBackBypass is safe for concurrent use.
type readBackBypass struct {
	mu                           sync.Mutex
	openedAt, closedAt, probedAt time.Time
}

// open reports the failure of a job that began at startedAt. That means nothing if another job has had an
// answer since, as when a full link has delayed only one read.
func (b *readBackBypass) open(startedAt, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.closedAt.After(startedAt) {
		b.openedAt = now
	}
}

func (b *readBackBypass) close(now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.openedAt, b.closedAt = time.Time{}, now
}

func (b *readBackBypass) isOpen(now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return now.Sub(b.openedAt) < overloadCooldown
}

// tryProbe reports whether another probe is due, and if so, counts it as sent.
func (b *readBackBypass) tryProbe(now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	isDue := now.Sub(b.probedAt) >= maxReadBackTime
	if isDue {
		b.probedAt = now
	}
	return isDue
}
