package harness

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// MonitorStalls runs a [cluster.StallMonitor] until the test ends. Start it after the setup, so that
// a stall during the setup excuses nothing.
func MonitorStalls(t testing.TB, members ...*cluster.Member) *cluster.StallMonitor {
	t.Helper()
	stalls, err := cluster.MonitorStalls(t.Context(), members...)
	require.NoError(t, err)
	t.Cleanup(stalls.Stop)
	return stalls
}

// SkipIfStalled discards the current attempt of [RepeatIfSkipped] if a member has stalled for longer
// than minStall. Call it only if one of Parallax's timeouts has expired, and choose a minStall that could
// explain the timeout. A timeout alone must never discard an attempt, because a bug can look the same.
func SkipIfStalled(t testing.TB, stalls *cluster.StallMonitor, minStall time.Duration) {
	t.Helper()
	if stall := stalls.Longest(); stall > minStall {
		t.Skipf("a member answered no direct read for %v", stall)
	}
}

// SkipIfStallVoidedProtection discards the current attempt of [RepeatIfSkipped] if the members have
// stalled, and --wait-for-majority has failed open for a reason that a stall can explain.
func SkipIfStallVoidedProtection(t testing.TB, stalls *cluster.StallMonitor, p *parallax.Process) {
	t.Helper()
	counts := parallax.UnprotectedByReason(Metrics(t, p))
	t.Logf("unprotected responses: %v", counts)
	if counts["silence"]+counts["slow"]+counts["no_spare_voter"] > 0 {
		SkipIfStalled(t, stalls, cluster.MinStall)
	}
}

// RepeatIfSkipped runs test as a subtest until an attempt is not skipped, at most eight times. A
// failed attempt is never retried. If all attempts are skipped, there is no verdict, so it fails t
// in CI and with FULL=1, and otherwise skips t.
func RepeatIfSkipped(t *testing.T, test func(*testing.T)) {
	t.Helper()
	const maxAttempts = 8
	for i := range maxAttempts {
		wasSkipped := false
		t.Run(fmt.Sprint("attempt ", i+1), func(t *testing.T) {
			defer func() { wasSkipped = t.Skipped() }()
			test(t)
		})
		if !wasSkipped || t.Failed() {
			return
		}
	}
	if testutil.InCI() || testutil.IsFull() {
		t.Fatal("every attempt was skipped")
	}
	t.Skip("every attempt was skipped")
}
