package majority

// This file runs verifications in the background.

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
)

// jobTimeout limits a whole verification, including hedged requests and retries.
const jobTimeout = 2 * time.Second

// A job is a verification in progress.
type job struct {
	verification
	messages []*message
	done     chan struct{}
	// reason and duration are valid once done is closed. duration stays zero if the job saw a mismatch.
	reason   reason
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

// startJob runs j in a new goroutine, and calls onDone when j has ended. It announces j's reads to
// the breaker before it returns, so that there is no gap after announceClaims. The announcement has
// peer ID 0, because j has not chosen its peers yet.
func (w *Watcher) startJob(j *job, onDone func()) {
	end := w.cfg.Breaker.BeginVerification(0, j.keyRanges())
	go func() {
		defer onDone()
		defer end()
		w.runJob(j)
	}()
}

// runJob runs j's verification, stores the result in j, and closes j.done.
func (w *Watcher) runJob(j *job) {
	defer close(j.done)
	ctx, cancel := context.WithTimeout(cluster.WithComponent(context.Background(), "majority"), jobTimeout)
	defer cancel()
	startedAt := time.Now()
	w.cfg.Guard.RunWithRecover(func() { j.reason = j.run(ctx) })

	// A difference takes extra reads to settle, which is no sign of overload. If that time counted,
	// finding damage would switch verification off just before the client retries.
	if !j.sawMismatch.Load() {
		j.duration = time.Since(startedAt)
		w.overload.observe(time.Now(), j.duration)
	}
}
