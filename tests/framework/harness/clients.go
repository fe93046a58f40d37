package harness

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// StrictClients is a group of background clients that must not see any error.
// The first error stops all of them, and [StrictClients.Stop] reports it as a
// test failure.
type StrictClients struct {
	traffic *load.Traffic
	ctx     context.Context // done once the clients are being stopped
	cancel  context.CancelFunc

	allowedDisconnects atomic.Int64 // the remaining budget from AllowDisconnects
	allowedResets      atomic.Int64 // the remaining budget from AllowResets

	errOnce  sync.Once
	firstErr error // safe to read after the traffic has stopped
}

// NewStrictClients returns an empty group, to which [StrictClients.Go] adds
// clients. They are stopped when the test finishes, but errors are reported
// only if the test calls [StrictClients.Stop].
func NewStrictClients(t testing.TB) *StrictClients {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	c := &StrictClients{traffic: load.Start(ctx), ctx: ctx, cancel: cancel}
	t.Cleanup(func() {
		cancel()
		c.traffic.Wait()
	})
	return c
}

// Go starts a client that calls round in a loop, with n counting up from 0. A
// round in progress is not canceled when the clients are stopped, because the
// resulting error would not indicate a real failure.
func (c *StrictClients) Go(round func(n int) error) {
	c.traffic.Go(0, func(_ context.Context, n int) error {
		err := round(n)
		if err != nil {
			c.errOnce.Do(func() { c.firstErr = fmt.Errorf("round %d: %w", n, err) })
			c.cancel()
		}
		return err
	})
}

// AllowDisconnects lets the clients from [StartWriter] or [StartCheckingClients] tolerate n more
// Unavailable errors in total. Call it if the test expects a drain, because Parallax closes the
// connections to a divergent member without waiting for requests in flight.
func (c *StrictClients) AllowDisconnects(n int64) { c.allowedDisconnects.Add(n) }

// AllowResets lets the clients from [StartCheckingClients] tolerate n more ended watches in total. Their
// watches start at revision 1, which Parallax has not compared, so a drain resets those on the divergent member.
func (c *StrictClients) AllowResets(n int64) { c.allowedResets.Add(n) }

// tolerates reports whether a client may continue after err. A disconnect or an ended watch uses up
// one of those that are allowed.
func (c *StrictClients) tolerates(err error) bool {
	// Don't look for the compaction error, which Go's client drops if the application is busy.
	if errors.Is(err, errWatchClosed) {
		return c.allowedResets.Add(-1) >= 0
	}
	return isTimeoutOrLeaderChange(err) || (status.Code(err) == codes.Unavailable && c.allowedDisconnects.Add(-1) >= 0)
}

// WaitForRounds waits until the clients have completed n more rounds in total.
// It returns early if they have stopped, in which case [StrictClients.Stop]
// reports the cause.
func (c *StrictClients) WaitForRounds(t testing.TB, n int64) {
	t.Helper()
	target := c.traffic.Succeeded.Load() + n
	Eventually(t, fmt.Sprintf("the clients to complete %d rounds", n), func() bool {
		return c.traffic.Succeeded.Load() >= target || c.ctx.Err() != nil
	})
}

// Stop stops the clients. It fails the test if a client returned an error or if
// no round was completed.
func (c *StrictClients) Stop(t testing.TB) {
	t.Helper()
	c.cancel()
	c.traffic.Wait()
	if c.firstErr != nil {
		t.Errorf("a background client failed: %v", c.firstErr)
	}
	if c.traffic.Succeeded.Load() == 0 {
		t.Error("the background clients completed no rounds")
	}
}

// StartWriter starts a client that sends at most perSecond puts per second to
// endpoint. It tolerates etcd timeouts and leader changes, but no other errors.
func StartWriter(t testing.TB, endpoint string, perSecond int) *StrictClients {
	t.Helper()
	const numKeys = 200
	writer := NewStrictClients(t)
	client := Connect(t, endpoint)
	writer.Go(func(n int) error {
		ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
		defer cancel()
		_, err := client.Put(ctx, fmt.Sprintf("/written/%03d", n%numKeys), fmt.Sprint(n))
		if writer.tolerates(err) {
			err = nil
		}
		wait.Sleep(writer.ctx, time.Second/time.Duration(perSecond))
		return err
	})
	return writer
}

// isTimeoutOrLeaderChange reports whether etcd failed a request because raft
// did not process it in time or because the leader changed. Both happen to
// healthy clusters on a busy host.
func isTimeoutOrLeaderChange(err error) bool {
	return errors.Is(err, rpctypes.ErrTimeout) ||
		errors.Is(err, rpctypes.ErrTimeoutDueToLeaderFail) ||
		errors.Is(err, rpctypes.ErrLeaderChanged)
}
