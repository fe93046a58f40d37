package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"testing"
	"time"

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
	c := cluster.StartT(t, cluster.Options{Fsync: true})
	slow := pickFollower(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	connectThroughProxyTo(t, p, slow)
	writer := load.Start(t.Context())
	defer writer.Stop()
	writer.Go(50*time.Millisecond, load.Put(c.OtherMembers(slow)[0].Client(), "/key/", 1))

	ctx, cancel := context.WithTimeout(t.Context(), window)
	defer cancel()
	trace, err := exec.CommandContext(ctx, "strace", "-f", "-p", fmt.Sprint(slow.PID()), "-e", "signal=none",
		"-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=1500000").CombinedOutput()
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
