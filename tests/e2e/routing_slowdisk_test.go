package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestDrain_DoesNotFlapOnSlowDisk delays each fdatasync of a follower by 1.5 s, so that
// it fails some probes and passes others.
func TestDrain_DoesNotFlapOnSlowDisk(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	const window, maxDrains = 101 * time.Second, 4
	c := cluster.StartT(t, cluster.Options{})
	slow := pickFollower(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	connectThroughProxyTo(t, p, slow)
	writer := load.Start(t.Context())
	defer writer.Stop()
	writer.Go(50*time.Millisecond, load.Put(c.OtherMembers(slow)[0].Client(), "/key/", 1))

	ctx, cancel := context.WithTimeout(t.Context(), window)
	defer cancel()
	trace, err := slowSyncCommand(ctx, slow, 1500*time.Millisecond).CombinedOutput()
	numDelays := bytes.Count(trace, []byte("DELAYED"))
	if ctx.Err() == nil || numDelays == 0 {
		t.Fatalf("strace did not slow the member down: %v\n%s", err, trace)
	}

	numDrains := len(regexp.MustCompile(logLineAbout(slow, "draining endpoint")).FindAll(p.Log(), -1))
	t.Logf("%d drains during %d delayed calls", numDrains, numDelays)
	if numDrains > maxDrains {
		t.Errorf("the member was drained %d times in %v, want at most %d", numDrains, window, maxDrains)
	}
	harness.AssertNoDivergence(t, p)
}

// TestDrain_MovesWatchesOffSlowDisk delays each fdatasync of a follower by 3 s. Parallax
// then redials it, and sometimes gets a response to Status, but neither ends the stall.
func TestDrain_MovesWatchesOffSlowDisk(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	slow := pickFollower(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{slow.ClientURL}, Flags: []string{failoverFlag}})
	harness.WaitForMembers(t, p, len(c.Members))
	client := connectToMember(t, p, slow)

	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	watch := client.Watch(ctx, "/key/", clientv3.WithPrefix())
	writer := load.Start(ctx)
	defer writer.Stop()
	writer.Go(50*time.Millisecond, load.Put(c.OtherMembers(slow)[0].Client(), "/key/", 1))

	strace, startedAt := slowSyncCommand(ctx, slow, 3*time.Second), time.Now()
	require.NoError(t, strace.Start())
	t.Cleanup(func() { _ = strace.Wait() })
	waitForRequestsToLeave(t, client, slow)
	for resp := range watch {
		require.NoError(t, resp.Err())
		if resp.Header.MemberId != slow.ID {
			t.Logf("the watch left after %v", time.Since(startedAt))
			return
		}
	}
	t.Error("the watch stayed on the slow member")
}

// slowSyncCommand returns a command that delays each fdatasync of m until ctx is done.
func slowSyncCommand(ctx context.Context, m *cluster.Member, delay time.Duration) *exec.Cmd {
	return exec.CommandContext(ctx, "strace", "-f", "-p", fmt.Sprint(m.PID()), "-e", "signal=none",
		"-e", "trace=fdatasync", "-e", fmt.Sprint("inject=fdatasync:delay_enter=", delay.Microseconds()))
}
