package busy

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// prefix holds the keys of the clients. No client writes skippedKey.
	prefix     = "/app/"
	skippedKey = prefix + "skipped"

	// patientElectionTimeout keeps the leader in place on a busy host. An election would fail
	// requests whether or not they pass through Parallax.
	patientElectionTimeout = 3 * time.Second

	// failOpenStall is the shortest stall that could explain why a write was acknowledged without a majority. It is
	// half of the second for which Parallax holds a response.
	failOpenStall = 500 * time.Millisecond
)

// startCluster starts three members that have one key, and returns a follower too. prepare may be nil.
func startCluster(t *testing.T, prepare func(*cluster.Member) error) (c *cluster.Cluster, follower *cluster.Member) {
	t.Helper()
	c = cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout, Prepare: prepare})
	_, err := c.Put(t.Context(), skippedKey, "old")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	return c, c.OtherMembers(leader)[0]
}

// startProxy starts Parallax, and waits until it has found the members consistent.
func startProxy(t *testing.T, endpoints []string, flags ...string) *parallax.Process {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Flags: flags})
	harness.Eventually(t, "the first scan", func() bool {
		return bytes.Contains(p.Log(), []byte("full scan found all members consistent"))
	})
	return p
}

// skipWrite sets skippedKey to "new" on all members but m, and returns when it began.
func skipWrite(t *testing.T, m *cluster.Member) (skippedAt time.Time) {
	t.Helper()
	skippedAt = time.Now()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", skippedKey, "new"))
	return skippedAt
}

// waitForDrain waits until p has drained m as divergent, and logs how long the detection took. If p reports
// nothing, the test fails but goes on, so that it can still count the lost writes.
func waitForDrain(t *testing.T, p *parallax.Process, m *cluster.Member, skippedAt time.Time) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	finding, err := p.WaitRecord(ctx, func(r parallax.Record) bool {
		return slices.Contains(r.Decode().Divergent, m.Name)
	})
	if err != nil {
		t.Errorf("%s was not reported: %v", m.Name, err)
		return
	}
	harness.Eventually(t, m.Name+" to be drained", func() bool {
		return slices.ContainsFunc(p.Records(), func(r parallax.Record) bool {
			return r.Decode().Type == divergencelog.Drained && r.Decode().Member == m.Name
		})
	})
	t.Logf("detection took %v", finding.ReceivedAt.Sub(skippedAt).Round(time.Millisecond))
}

// startLoad starts a conditional load, and stops it when the test ends.
func startLoad(t *testing.T, endpoint string, opts load.ConditionalOptions) *load.Conditional {
	t.Helper()
	opts.Endpoints, opts.Prefix = []string{endpoint}, prefix
	l, err := load.StartConditional(t.Context(), opts)
	require.NoError(t, err)
	t.Cleanup(l.Stop)
	return l
}

// startLoadOn is like startLoad, but starts over until m serves at least one of the clients.
func startLoadOn(t *testing.T, m *cluster.Member, endpoint string, opts load.ConditionalOptions) (l *load.Conditional) {
	t.Helper()
	harness.Eventually(t, "a client to reach "+m.Name, func() bool {
		if l != nil {
			l.Stop()
		}
		l = startLoad(t, endpoint, opts)
		return l.IsConnectedTo(t.Context(), m.ID)
	})
	return l
}

// waitForResponses waits until n more requests of l have been answered.
func waitForResponses(t *testing.T, l *load.Conditional, n int) {
	t.Helper()
	target := l.Responses() + n
	harness.Eventually(t, "the load to make progress", func() bool { return l.Responses() >= target })
}

// waitForRequests waits until n more operations of traffic have succeeded.
func waitForRequests(t *testing.T, traffic *load.Traffic, n int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(t, traffic.WaitForRequests(ctx, int64(n)), "the first error: %v", traffic.Err())
}

func finishLoad(t *testing.T, l *load.Conditional) load.Harm {
	t.Helper()
	harm, err := l.Finish(t.Context())
	require.NoError(t, err)
	t.Log(harm)
	return harm
}

// describeProtection summarizes what became of the responses that a proxy's samples count.
func describeProtection(samples map[string]float64) string {
	return fmt.Sprintf("%.0f responses protected, %.0f withheld, unprotected: %v",
		parallax.Sum(samples, parallax.MajorityResponsesMetric, `result="protected"`),
		parallax.Sum(samples, parallax.MajorityResponsesMetric, `result="withheld"`),
		parallax.UnprotectedByReason(samples))
}
