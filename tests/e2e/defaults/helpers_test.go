package defaults

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// prefix holds the keys that clients cache. No client writes skippedKey.
	prefix     = "/app/"
	skippedKey = prefix + "skipped"

	// patientElectionTimeout keeps the leader in place on a busy host. An election would fail
	// requests whether or not they pass through Parallax.
	patientElectionTimeout = 3 * time.Second
)

// startCluster starts three members that have one key, and returns a follower too.
func startCluster(t *testing.T) (c *cluster.Cluster, follower *cluster.Member) {
	t.Helper()
	c = cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	put(t, c, skippedKey, "old")
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	return c, c.OtherMembers(leader)[0]
}

// put writes a key directly, and waits until every member has it.
func put(t *testing.T, c *cluster.Cluster, key, value string) {
	t.Helper()
	_, err := c.Put(t.Context(), key, value)
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))
}

// skipWrite sets skippedKey to "new" on all members but m.
func skipWrite(t *testing.T, m *cluster.Member) {
	t.Helper()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", skippedKey, "new"))
}

// keepWriting writes key directly at the given rate, until the test ends.
func keepWriting(t *testing.T, m *cluster.Member, key string, perSecond int) {
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.GoAtRate(perSecond, load.Forever, func(ctx context.Context, n int) error {
		_, err := m.Client().Put(ctx, key, fmt.Sprint(n))
		return err
	})
}

// startProxy starts Parallax, and waits until it has found the members consistent and protects responses.
func startProxy(t *testing.T, opts parallax.Options) *parallax.Process {
	t.Helper()
	p := parallax.StartT(t, opts)
	waitForLog(t, p, "full scan found all members consistent")
	waitForProtection(t, p)
	return p
}

// waitForProtection does not insist that p waits for a majority, so that a test shows the harm if that
// default is lost.
func waitForProtection(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "the wait for a majority to be active or off", func() bool {
		majority := harness.StatusReport(t, p).Monitoring.Clients.Majority
		return majority == nil || majority.State == report.MajorityActive
	})
}

// startPausedProxy starts Parallax and pauses its comparisons, so that it relays responses unverified.
func startPausedProxy(t *testing.T, c *cluster.Cluster) *parallax.Process {
	t.Helper()
	p := startProxy(t, parallax.Options{Endpoints: c.Endpoints(), PauseFile: filepath.Join(t.TempDir(), "paused")})
	require.NoError(t, p.SetShadowPaused(t.Context(), true))
	return p
}

func waitForLog(t *testing.T, p *parallax.Process, text string) {
	t.Helper()
	harness.Eventually(t, fmt.Sprintf("%q in the log", text), func() bool {
		return bytes.Contains(p.Log(), []byte(text))
	})
}

// countEvents returns the number of events of one type in the divergence log.
func countEvents(p *parallax.Process, eventType divergencelog.EventType) (n int) {
	for _, r := range p.Records() {
		if r.Decode().Type == eventType {
			n++
		}
	}
	return n
}

func waitForDrain(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "a drain", func() bool { return countEvents(p, divergencelog.Drained) > 0 })
}

// testContext returns a context that ends a call that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// connectTo returns a client whose connection to the proxy at url leads to m.
func connectTo(t *testing.T, url string, m *cluster.Member, opts ...grpc.DialOption) (client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a new connection to reach "+m.Name, func() bool {
		var err error
		client, err = cluster.Connect([]string{url}, nil, opts...)
		require.NoError(t, err)
		resp, err := client.Get(testContext(t), "/served", clientv3.WithSerializable())
		if err == nil && resp.Header.MemberId == m.ID {
			return true
		}
		_ = client.Close()
		return false
	})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// startLoad starts a conditional load through p, and stops it when the test ends.
func startLoad(
	t *testing.T, p *parallax.Process, reference *clientv3.Client, opts load.ConditionalOptions,
) *load.Conditional {
	t.Helper()
	opts.Endpoints, opts.Reference, opts.Prefix = []string{p.ClientURL}, reference, prefix
	l, err := load.StartConditional(t.Context(), opts)
	require.NoError(t, err)
	t.Cleanup(l.Stop)
	return l
}

// waitForResponses waits until n more requests of l have been answered.
func waitForResponses(t *testing.T, l *load.Conditional, n int) {
	t.Helper()
	target := l.Responses() + n
	harness.Eventually(t, "the load to make progress", func() bool { return l.Responses() >= target })
}

func finishLoad(t *testing.T, l *load.Conditional) load.Harm {
	t.Helper()
	harm, err := l.Finish(t.Context())
	require.NoError(t, err)
	t.Log(harm)
	return harm
}
