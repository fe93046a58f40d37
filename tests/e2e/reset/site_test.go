package reset

import (
	"bytes"
	"context"
	"path/filepath"
	"slices"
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
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// prefix holds the keys that clients cache.
	prefix     = "/app/"
	skippedKey = prefix + "skipped"
	tickKey    = prefix + "tick"
	lastKey    = prefix + "last"
)

// A site is three members behind a proxy. The test makes the member named divergent skip a write.
type site struct {
	cluster            *cluster.Cluster
	proxy              *parallax.Process
	divergent, healthy *cluster.Member
}

// startSite returns once the proxy has found the members consistent, and protects responses.
func startSite(t *testing.T) *site {
	t.Helper()
	// The long timeout keeps the leader in place on a busy host.
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: 3 * time.Second})
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	s := &site{cluster: c, divergent: c.OtherMembers(leader)[0], healthy: leader}
	for _, key := range []string{prefix + "a", prefix + "b", prefix + "c", skippedKey} {
		s.put(t, key, "old")
	}
	require.NoError(t, c.WaitApplied(t.Context()))

	pauseFile := filepath.Join(t.TempDir(), "paused")
	s.proxy = parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), PauseFile: pauseFile})
	harness.Eventually(t, "a clean scan and protection", func() bool {
		majority := harness.StatusReport(t, s.proxy).Monitoring.Clients.Majority
		return majority != nil && majority.State == report.MajorityActive &&
			bytes.Contains(s.proxy.Log(), []byte("full scan found all members consistent"))
	})
	return s
}

// put writes a key directly.
func (s *site) put(t *testing.T, key, value string) {
	t.Helper()
	_, err := s.healthy.Client().Put(testContext(t), key, value)
	require.NoError(t, err)
}

// skipWrite sets key to "new" on all members but the divergent member.
func (s *site) skipWrite(t *testing.T, key string) {
	t.Helper()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), s.divergent.Client(), "/read", key, "new"))
}

func (s *site) waitForResetToBegin(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "a reset", func() bool {
		return slices.ContainsFunc(s.proxy.Records(), func(r parallax.Record) bool {
			return r.Decode().Type == divergencelog.WatchesReset
		})
	})
}

// waitForResetToSettle waits until the proxy has ended the selected watches, and no longer expects drained clients
// to return. That takes ten seconds.
func (s *site) waitForResetToSettle(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "the reset to be no longer pending", func() bool {
		drain := harness.StatusReport(t, s.proxy).Incident.Drain
		return drain != nil && !drain.IsResetPending
	})
}

// connect returns a client whose connection to url leads to m.
func connect(t *testing.T, url string, m *cluster.Member, opts ...grpc.DialOption) (client *clientv3.Client) {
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

// testContext returns a context that ends a call that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}
