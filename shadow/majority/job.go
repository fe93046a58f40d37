package majority

// This file runs verifications in the background, and lets connections share them.

import (
	"context"
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

// jobTimeout limits a whole verification, including hedged requests and retries.
const jobTimeout = 2 * time.Second

// A job is a verification in progress.
type job struct {
	verification
	done chan struct{}
	// reason and duration are valid once done is closed. duration stays zero if the job saw a mismatch.
	reason   reason
	duration time.Duration
}

// newJob returns a job that has not started, and will verify claims of member.
func (w *Watcher) newJob(s *watchState, member *cluster.Member, l lane, claims []claim.Claim) *job {
	return &job{
		verification: verification{watcher: w, watchState: s, member: member, lane: l, claims: claims},
		done:         make(chan struct{}),
		reason:       reasonUnverifiable, // runJob overwrites this unless the verification panics
	}
}

func (j *job) isDone() bool {
	select {
	case <-j.done:
		return true
	default:
		return false
	}
}

// A question identifies everything on which the verification of a claim depends.
type question struct {
	member quorum.MemberID
	claimID
	lane           lane
	kind           claim.Kind
	revision       int64
	requestEndHash uint64
}

func (j *job) questionOf(c claim.Claim) question {
	return question{j.member.ID, idOf(c), j.lane, c.Kind, c.Revision, maphash.Bytes(digestSeed, c.RequestEnd)}
}

// runningJobs finds the job that is verifying a claim. A thousand watchers of one key get the same prev_kv
// at the same time, and a read for each of them would queue for long enough to pass for overloaded peers.
// The zero value is empty.
type runningJobs struct {
	mu         sync.Mutex
	byQuestion map[question]*job
}

// shareJob returns the jobs that together verify the claims of j. It starts j with only those claims that no
// running job is verifying, if there are any.
func (w *Watcher) shareJob(j *job) (jobs []*job) {
	running := &w.jobs
	running.mu.Lock()
	defer running.mu.Unlock()
	if running.byQuestion == nil {
		running.byQuestion = map[question]*job{}
	}

	var own []claim.Claim
	for _, c := range j.claims {
		q := j.questionOf(c)
		if running.byQuestion[q] == nil {
			running.byQuestion[q] = j
			own = append(own, c)
		}
		if !slices.Contains(jobs, running.byQuestion[q]) {
			jobs = append(jobs, running.byQuestion[q])
		}
	}

	if j.claims = own; len(own) > 0 {
		w.startJob(j, func() { running.remove(j) })
	}
	return jobs
}

func (r *runningJobs) remove(j *job) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range j.claims {
		delete(r.byQuestion, j.questionOf(c))
	}
}

// startJob runs j in a new goroutine, and calls onDone before it closes j.done. It announces j's reads to
// the breaker before it returns, so that there is no gap after announceClaims. The announcement has
// peer ID 0, because j has not chosen its peers yet.
func (w *Watcher) startJob(j *job, onDone func()) {
	end := w.cfg.Breaker.BeginVerification(0, j.keyRanges())
	go func() {
		defer close(j.done)
		defer onDone()
		defer end()
		w.runJob(j)
	}()
}

// runJob runs j's verification, and stores the result in j.
func (w *Watcher) runJob(j *job) {
	ctx, cancel := context.WithTimeout(cluster.WithComponent(context.Background(), "majority"), jobTimeout)
	defer cancel()
	startedAt := time.Now()
	w.cfg.Guard.RunWithRecover(func() { j.reason = j.run(ctx) })

	switch {
	case j.lane.readsBack():
		w.endReadBack(j, startedAt)
	case j.lane == suspectRecords:
		w.endSuspectJob(j)
	case !j.sawMismatch.Load():
		// A difference takes extra reads to settle, which is no sign of overload. If that time counted,
		// finding damage would switch verification off just before the client retries.
		j.duration = time.Since(startedAt)
		w.overload[j.lane].observe(time.Now(), j.duration)
	}
}
