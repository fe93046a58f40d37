package trackrecord

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestRebootWithIssue13766 kills a member and its Parallax until the member skips an entry.
// Parallax has no state directory, so it knows no other member when the clients return.
func TestRebootWithIssue13766(t *testing.T) {
	harness.SkipUnlessFull(t)
	harness.RepeatIfSkipped(t, testRebootWithIssue13766)
}

func testRebootWithIssue13766(t *testing.T) {
	env := newTrial(t, testCase{version: binary.Etcd352}, false, new(trialResult))
	ctx, cancel := context.WithTimeout(t.Context(), trialTimeout)
	defer cancel()
	m := env.chosenMember()
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	require.NoError(t, trigger13766.filler.Populate(ctx, m.Client()))
	opts := parallax.Options{Endpoints: []string{m.ClientURL}, IP: ip, Flags: []string{"--failover-to-discovered"}}
	env.StartParallax(t, opts)

	l, err := load.StartConditional(ctx, load.ConditionalOptions{
		Endpoints: []string{env.Parallax.ClientURL}, DialOptions: []grpc.DialOption{load.RedialQuickly()},
		Reference: env.Cluster.OtherMembers(m)[0].Client(), Prefix: trafficPrefix,
		Clients: 6, WritesPerSecond: 60, ListsPerSecond: 20,
	})
	require.NoError(t, err)
	defer l.Stop()

	stalls := harness.MonitorStalls(t, env.Cluster.Members...)
	var crashedAt time.Time
	opts.SkipReadyWait = true
	env.onCrash = func() {
		crashedAt = time.Now()
		require.NoError(t, env.Parallax.Kill())
		env.StartParallax(t, opts)
	}
	require.NoError(t, trigger13766.repeatUntilDivergent(ctx, env, m))
	_, err = env.Parallax.WaitRecord(ctx, func(r parallax.Record) bool {
		return r.Decode().Type == divergencelog.Drained && r.Decode().Member == m.Name
	})
	require.NoError(t, err)
	target := l.Responses() + 50
	harness.Eventually(t, "the clients to make progress", func() bool { return l.Responses() >= target })

	harm, err := l.Finish(ctx)
	require.NoError(t, err)
	unchecked := harness.SumMetric(t, env.Parallax, parallax.RestartCheckWaitsMetric, parallax.UncheckedLabel)
	t.Logf("%v of %v waits unchecked, %v",
		unchecked, harness.SumMetric(t, env.Parallax, parallax.RestartCheckWaitsMetric), harm)
	wasHarmed := harm.LostWrites > 0 || harm.WrongReads > 0 || harm.LastServed[m.ID].RequestAt.After(crashedAt)
	if wasHarmed && unchecked > 0 {
		// The crash itself can cause an election, which is shorter than this.
		harness.SkipIfStalled(t, stalls, 2*time.Second)
	}
	assert.False(t, wasHarmed, "the damaged member served clients")
}
