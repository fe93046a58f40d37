package majority

// This file has the part of a Gate that waits for the verification of records.

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

const (
	// maxPendingJobs is how far the relay of a message may run ahead of its verification.
	maxPendingJobs = 4
	jobTimeout     = 2 * time.Second
	// The peers are late for lateTime after a job has taken overloadTime, or until one is faster.
	overloadTime = 500 * time.Millisecond
	lateTime     = 3 * time.Second

	// A long response is verified for the first part in timeoutDivisor of its call's timeout.
	timeoutDivisor = 5

	// A connection waits freely for jobs that take less than promptTime. For the others, it
	// spends half the time for which it has not waited, and can save up to maxPatience of that.
	promptTime  = 50 * time.Millisecond
	maxPatience = time.Second

	// Each connection may buffer reservedBytes, and up to maxConnBytes while all together
	// buffer less than maxTotalBytes.
	reservedBytes = 32 << 10
	maxConnBytes  = cluster.MaxResponseBytes
	maxTotalBytes = 32 << 20
)

// A gap is the reason why a response is unprotected although its changes are confirmed.
type gap int

const (
	noGap gap = iota
	gapNoSpareVoter
	gapSlow
	gapTie
	gapUnverifiable
	numGaps
)

// gapLabels holds the values of the metric's label "reason".
var gapLabels = [numGaps]string{
	gapNoSpareVoter: "no_spare_voter", gapSlow: "slow", gapTie: "tie", gapUnverifiable: "unverifiable",
}

// A message is a response that shows records.
type message struct{ gap gap }

// A pendingClaim is a claim, and the response that has made it.
type pendingClaim struct {
	claim
	message *message
}

// A job is a verification in progress.
type job struct {
	verification
	messages []*message
	done     chan struct{}
	// gap and duration are valid once done is closed.
	gap      gap
	duration time.Duration
}

func (j *job) isDone() bool {
	select {
	case <-j.done:
		return true
	default:
		return false
	}
}

func markAll(messages []*message, reason gap) {
	for _, m := range messages {
		m.gap = max(m.gap, reason)
	}
}

// A recordWait holds the claims of one connection until they are verified.
type recordWait struct {
	watcher *Watcher
	// claims are not in a job yet.
	claims []pendingClaim
	jobs   []*job // oldest first
	// ended lists the messages that the client could use once the bytes so far are relayed.
	ended []*message

	// patience is the time for which the connection may still wait for slow jobs, as of
	// changedAt. That is when it last began or ceased to wait.
	patience  time.Duration
	changedAt time.Time
	isWaiting bool
}

func (r *recordWait) isIdle() bool { return len(r.claims)+len(r.jobs)+len(r.ended) == 0 }

// poll returns nil if the bytes so far may be relayed. member is nil if it is unknown.
func (r *recordWait) poll(s *snapshot, member *cluster.Member) <-chan struct{} {
	r.startJobs(s, member)
	for len(r.jobs) > 0 {
		j := r.jobs[0]
		if !j.isDone() {
			if len(r.ended) == 0 && len(r.jobs) <= maxPendingJobs {
				return nil // a client cannot use a part of a message
			}
			r.updatePatience(false)
			r.isWaiting = true
			return j.done
		}
		r.updatePatience(j.duration >= promptTime)
		if r.mustWithhold(s, j) {
			return s.replaced // a drain, a tie or a pause can end the wait
		}
		markAll(j.messages, j.gap)
		r.jobs = r.jobs[1:]
	}
	return nil
}

// updatePatience accounts for the time since the last call. wasSlow is whether the job is
// slow for which the connection has waited, if any.
func (r *recordWait) updatePatience(wasSlow bool) {
	now := time.Now()
	elapsed := min(now.Sub(r.changedAt), 2*maxPatience)
	switch {
	case !r.isWaiting:
		r.patience = min(r.patience+elapsed/2, maxPatience)
	case wasSlow:
		r.patience -= elapsed
	}
	r.changedAt = now
	r.isWaiting = false
}

func (r *recordWait) mustWithhold(s *snapshot, j *job) bool {
	return j.isDisputed.Load() && s.tie != TieOverData && !r.watcher.cfg.Guard.IsPaused()
}

func (r *recordWait) isDisputed(s *snapshot) bool {
	return slices.ContainsFunc(r.jobs, func(j *job) bool { return r.mustWithhold(s, j) })
}

// expire gives up on all claims.
func (r *recordWait) expire() {
	if r.isWaiting {
		r.watcher.peersLateAt.Store(new(time.Now()))
		r.updatePatience(true)
	}
	for _, j := range r.jobs {
		markAll(j.messages, gapSlow)
	}
	for _, c := range r.claims {
		c.message.gap = gapSlow
	}
	r.jobs = nil
	r.claims = nil
}

// startJobs verifies the claims that the watches do not confirm, about partBytes in each job.
func (r *recordWait) startJobs(s *snapshot, member *cluster.Member) {
	var j *job
	size := 0
	for _, c := range r.claims {
		if member == nil {
			c.message.gap = gapUnverifiable
			continue
		}
		if s.isKnown(member.ID, c.claim) {
			continue
		}
		if j == nil {
			j = &job{done: make(chan struct{}), gap: gapUnverifiable}
			j.verification = verification{watcher: r.watcher, snapshot: s, member: member}
		}
		j.claims = append(j.claims, c.claim)
		j.messages = append(j.messages, c.message)
		if size += c.size; size >= partBytes {
			r.start(j)
			j = nil
			size = 0
		}
	}
	if j != nil {
		r.start(j)
	}
	r.claims = nil
}

// start runs j unless that could harm the cluster or the client.
func (r *recordWait) start(j *job) {
	w := r.watcher
	r.updatePatience(false)
	switch {
	case w.cfg.Breaker.Status() != compare.OK:
		markAll(j.messages, gapNoSpareVoter)
	case w.arePeersLate():
		// More reads would deepen an overload, so one at a time finds out when it has ended.
		markAll(j.messages, gapSlow)
		if !w.isProbingPeers.Swap(true) {
			go func() {
				defer w.isProbingPeers.Store(false)
				w.runJob(j)
			}()
		}
	case r.patience <= 0:
		markAll(j.messages, gapSlow)
	default:
		r.jobs = append(r.jobs, j)
		go w.runJob(j)
	}
}

func (w *Watcher) runJob(j *job) {
	defer close(j.done)
	ctx, cancel := context.WithTimeout(cluster.WithComponent(context.Background(), "majority"), jobTimeout)
	defer cancel()
	startedAt := time.Now()
	w.cfg.Guard.RunWithRecover(func() { j.gap = j.run(ctx) })
	j.duration = time.Since(startedAt)
	if j.duration < overloadTime {
		w.peersLateAt.Store(nil)
	} else {
		w.peersLateAt.Store(new(time.Now()))
	}
}

// arePeersLate reports whether no response should wait for records. At most one job then runs.
func (w *Watcher) arePeersLate() bool {
	lateAt := w.peersLateAt.Load()
	return lateAt != nil && time.Since(*lateAt) < lateTime
}
