package harness

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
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

// aftermath is how long Parallax may still fail open after a stall, if it has found the peers overloaded.
const aftermath = 3 * time.Second

// JustNow is the period of a response that the caller has just received.
func JustNow() cluster.Period { return cluster.Since(time.Now()) }

// SkipIfStallCovered discards the current attempt of [RepeatIfSkipped] if stalls explain the wrong responses, which
// were received within the given periods. A stall must have covered each of them, and Parallax must have counted at
// least as many responses as unprotected, for a reason that a stall can cause.
func SkipIfStallCovered(t testing.TB, stalls *cluster.StallMonitor, p *parallax.Process, wrong ...cluster.Period) {
	t.Helper()
	skipIfCovered(t, stalls, p, wrong, "silence", "unavailable", "slow", "no_spare_voter")
}

func skipIfCovered(
	t testing.TB, stalls *cluster.StallMonitor, p *parallax.Process, wrong []cluster.Period, reasons ...string,
) {
	t.Helper()
	counts := parallax.UnprotectedByReason(Metrics(t, p))
	t.Logf("%d wrong responses; unprotected responses: %v", len(wrong), counts)
	isUncovered := func(response cluster.Period) bool {
		return stalls.LongestDuring(cluster.Period{From: response.From.Add(-aftermath), To: response.To}) == 0
	}

	numExcused := 0
	for _, reason := range reasons {
		numExcused += counts[reason]
	}
	if len(wrong) > 0 && len(wrong) <= numExcused && !slices.ContainsFunc(wrong, isUncovered) {
		t.Skipf("a stall covered each wrong response; the longest took %v", stalls.Longest())
	}
}

// SkipIfStallCoveredWrites is like [SkipIfStallCovered] for lost writes. It discards no attempt in which Parallax
// has called all writes protected since the last lost write began.
func SkipIfStallCoveredWrites(t testing.TB, stalls *cluster.StallMonitor, p *parallax.Process, lost ...cluster.Period) {
	t.Helper()
	if len(lost) == 0 {
		return
	}
	majority, err := p.Majority(t.Context())
	require.NoError(t, err)

	// The status rounds its times down to the millisecond.
	unprotectedAt := majority.UnprotectedWriteAt.Add(time.Millisecond)
	if !slices.ContainsFunc(lost, func(write cluster.Period) bool { return write.From.After(unprotectedAt) }) {
		skipIfCovered(t, stalls, p, lost, "silence", "unavailable") // the other reasons concern only records
	}
}

// SkipUnexposed discards the current attempt of [RepeatIfSkipped], because no client was exposed to the fault. It
// fails the test instead if the reason may be that Parallax has blamed a healthy member. damaged lists the members
// that have a fault so far.
func SkipUnexposed(t testing.TB, p *parallax.Process, reason string, damaged ...*cluster.Member) {
	t.Helper()
	isHealthy := func(name string) bool {
		return !slices.ContainsFunc(damaged, func(m *cluster.Member) bool { return m.Name == name })
	}
	for _, r := range p.Records() {
		event := r.Decode()
		isWrongDrain := event.Type == divergencelog.Drained && isHealthy(event.Member)
		if isWrongDrain || slices.ContainsFunc(event.Divergent, isHealthy) {
			t.Fatalf("%s, and Parallax has blamed a healthy member: %s", reason, r.Raw)
		}
	}
	t.Skip(reason)
}

// RepeatIfSkipped runs test as a subtest until an attempt is not skipped. A failed attempt is never retried. If
// too many attempts are skipped, there is no verdict, and t fails.
//
// If PARALLAXTEST_DISCARDS names a file, the name of each skipped attempt is added to it. See .ci/discards.
func RepeatIfSkipped(t *testing.T, test func(*testing.T)) {
	t.Helper()
	const maxAttempts = 8
	for i := range maxAttempts {
		var skipped string
		t.Run(fmt.Sprint("attempt ", i+1), func(t *testing.T) {
			defer func() {
				if t.Skipped() {
					skipped = t.Name()
				}
			}()
			test(t)
		})
		if skipped == "" || t.Failed() {
			return
		}
		recordDiscard(t, skipped)
	}
	t.Fatal("every attempt was discarded")
}

func recordDiscard(t *testing.T, name string) {
	t.Helper()
	path := cmp.Or(os.Getenv("PARALLAXTEST_DISCARDS"), os.DevNull)
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(t, err)
	_, err = fmt.Fprintln(file, name)
	require.NoError(t, errors.Join(err, file.Close()))
}
