// Package guard recovers from panics in background work, so that a bug cannot interrupt client traffic
// (the fault isolation guarantee in docs/design/guarantees.md).
package guard

import (
	"context"
	"log/slog"
	"runtime/debug"
	"time"
)

// A Guard recovers from panics in the work that it runs. Its methods are safe for concurrent use.
//
// A nil *Guard does not recover from panics. It is meant for commands that run once, such as
// "parallax check".
type Guard struct {
	logger  *slog.Logger
	onPanic func()
}

// New returns a Guard that logs each panic to logger and calls onPanic. Either
// may be nil.
func New(logger *slog.Logger, onPanic func()) *Guard {
	return &Guard{logger: logger, onPanic: onPanic}
}

// RunWithRecover calls f. If f panics, it reports the panic and returns
// normally.
func (g *Guard) RunWithRecover(f func()) {
	if g == nil {
		f()
		return
	}

	defer func() {
		if recover() == nil {
			return
		}
		if g.onPanic != nil {
			g.onPanic()
		}
		if g.logger != nil {
			// The panic value is not logged, because it may contain client data.
			g.logger.Error("recovered from a panic in a background task",
				"hint", "please report this bug", "stack", string(debug.Stack()))
		}
	}()
	f()
}

// restartDelay is how long Supervise waits before it restarts a task.
const restartDelay = time.Second

// Supervise runs task until ctx is canceled, and restarts it after one second whenever it panics or
// returns. task may be called with ctx already canceled.
func (g *Guard) Supervise(ctx context.Context, task func(context.Context)) {
	for {
		g.RunWithRecover(func() { task(ctx) })
		if ctx.Err() != nil {
			return
		}

		select {
		case <-time.After(restartDelay):
		case <-ctx.Done():
			// Run task once more, so that it can do its shutdown work.
		}
	}
}
