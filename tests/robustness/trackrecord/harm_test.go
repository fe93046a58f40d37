package trackrecord

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// harmWorkload updates each key once per second.
//
// A direct client sends its requests to the members in turn, and loses a write only
// if two successive updates of a key reach the divergent member. That happens almost
// always or never, depending on whether its number of keys is a multiple of three.
// Here it is for a third of the clients, which resembles updates in random order.
//
// The lists use new connections, because the existing connections of a proxy would
// not return to a restarted member even without any restart checks.
var harmWorkload = load.ConditionalOptions{
	Clients: 6, Keys: 50, WritesPerSecond: 50, ListsPerSecond: 10, ListOnNewConnection: true,
}

// TestHarmOfBugs logs what three etcd bugs do to clients, directly and through
// Parallax. The figures depend on the host, so it requires only that the direct
// clients are harmed, and that those of Parallax leave the member for good.
func TestHarmOfBugs(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Setenv("E2E_RACE", "") // the race detector would distort the figures
	trigger18667 := trigger{attempt: func(ctx context.Context, _ *trial, m *cluster.Member) error {
		return fault.ReproduceIssue18667(ctx, m.Client(), txnGetKey, txnPutKey, "v")
	}}

	table := "| Issue | Clients | Wrong reads | Lost writes | Failed requests |\n|---|---|---|---|---|\n"
	addRow := func(issue, clients string, h load.Harm) {
		table += fmt.Sprintf("| %s | %s | %d of %d | %d of %d | %d |\n",
			issue, clients, h.WrongReads, h.Reads, h.LostWrites, h.Writes, h.FailedRequests)
	}
	for _, bug := range []struct {
		issue, version string
		trigger        trigger
	}{
		{"13766", binary.Etcd352, trigger13766},
		{"14685", binary.Etcd355, trigger14685},
		{"18667", binary.Etcd36, trigger18667},
	} {
		t.Run(bug.issue, func(t *testing.T) {
			direct, proxied := measureHarm(t, bug.version, bug.trigger)
			addRow(bug.issue, "Direct", direct)
			addRow(bug.issue, "Through Parallax", proxied)
		})
	}
	t.Log("\n" + table)
}

// measureHarm makes a follower diverge while harmWorkload runs twice on one cluster,
// under different prefixes. Both the direct clients and Parallax use all members.
func measureHarm(t *testing.T, version string, tr trigger) (direct, proxied load.Harm) {
	const secondsBefore, secondsAfter = 2, 10
	env := newTrial(t, testCase{version: version}, false, new(trialResult))
	ctx, cancel := context.WithTimeout(t.Context(), trialTimeout)
	defer cancel()
	require.NoError(t, tr.filler.Populate(ctx, env.Cluster.Client()))
	require.NoError(t, env.Cluster.WaitReady(ctx))
	leader, err := env.Cluster.Leader(ctx)
	require.NoError(t, err)
	m := env.Cluster.OtherMembers(leader)[0]
	env.StartParallax(t, parallax.Options{})
	require.NoError(t, load.WaitForMembers(ctx, env.Parallax.ClientURL, len(env.Cluster.Members)))

	start := func(prefix string, endpoints ...string) *load.Conditional {
		opts := harmWorkload
		opts.Endpoints, opts.Reference, opts.Prefix = endpoints, leader.Client(), prefix
		l, err := load.StartConditional(ctx, opts)
		require.NoError(t, err)
		t.Cleanup(l.Stop)
		return l
	}
	directLoad, proxiedLoad := start("/direct/", env.Cluster.Endpoints()...), start("/proxied/", env.Parallax.ClientURL)
	runFor := func(seconds int) {
		target := proxiedLoad.Responses() + seconds*(harmWorkload.WritesPerSecond+harmWorkload.ListsPerSecond)
		require.NoError(t, wait.Until(ctx, "the clients to make progress", func() error {
			if remaining := target - proxiedLoad.Responses(); remaining > 0 {
				return fmt.Errorf("%d responses remain", remaining)
			}
			return nil
		}))
	}

	runFor(secondsBefore)
	require.NoError(t, tr.repeatUntilDivergent(ctx, env, m))
	drained, err := env.Parallax.WaitRecord(ctx, func(r parallax.Record) bool {
		return r.Decode().Type == divergencelog.Drained && r.Decode().Member == m.Name
	})
	require.NoError(t, err)
	runFor(secondsAfter)
	direct, err = directLoad.Finish(ctx)
	require.NoError(t, err)
	proxied, err = proxiedLoad.Finish(ctx)
	require.NoError(t, err)

	if direct.WrongReads == 0 {
		t.Errorf("the bug did not affect the reads of the direct clients: %v", direct)
	}
	last, hadClients := proxied.LastServed[m.ID]
	if !hadClients {
		t.Errorf("%s never served a client of Parallax", m.Name)
	}
	if last.RequestAt.After(drained.ReceivedAt) {
		t.Errorf("%s served a request that began %v after the drain", m.Name, last.RequestAt.Sub(drained.ReceivedAt))
	}
	return direct, proxied
}
