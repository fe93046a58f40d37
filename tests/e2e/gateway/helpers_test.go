package gateway

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// prefix holds the keys of the clients. No client writes skippedKey.
	prefix     = "/app/"
	prefixEnd  = "/app0"
	skippedKey = prefix + "skipped"
)

// A site is a cluster whose key skippedKey has the value "old".
type site struct {
	*cluster.Cluster
	follower, leader *cluster.Member
}

func startSite(t *testing.T, opts cluster.Options) *site {
	t.Helper()
	// An election on a busy host would fail requests whether or not they pass through Parallax.
	opts.ElectionTimeout = 3 * time.Second
	c := cluster.StartT(t, opts)
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	s := &site{Cluster: c, leader: leader, follower: c.OtherMembers(leader)[0]}
	s.put(t, skippedKey, "old")
	return s
}

// put writes a key directly, and waits until every member has it.
func (s *site) put(t *testing.T, key, value string) (revision int64) {
	t.Helper()
	resp, err := s.leader.Client().Put(testContext(t), key, value)
	require.NoError(t, err)
	require.NoError(t, s.WaitApplied(t.Context()))
	return resp.Header.Revision
}

// skipWrite sets skippedKey to "new" on all members but the follower.
func (s *site) skipWrite(t *testing.T) {
	t.Helper()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), s.follower.Client(), "/read", skippedKey, "new"))
}

// launchProxy starts Parallax, with TLS if the cluster has TLS. Unless opts has endpoints, all clients reach
// the follower until it is drained.
func (s *site) launchProxy(t *testing.T, opts parallax.Options) *parallax.Process {
	t.Helper()
	if opts.Endpoints == nil {
		opts.Endpoints = []string{s.follower.ClientURL}
	}
	if s.CA != nil {
		ip, err := parallax.FreeIP()
		require.NoError(t, err)
		pair := s.CA.Issue("listener-"+ip, testutil.WithHosts(ip))
		opts.IP, opts.ClientSchemes = ip, []string{"https"}
		opts.Flags = slices.Concat(opts.Flags, s.ClientFlags(), []string{
			"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile, "--trusted-ca-file=" + s.CA.CertFile,
			"--client-cert-allowed-cn=" + cluster.ClientCommonName,
		})
	}
	return parallax.StartT(t, opts)
}

// startProxy is like launchProxy, but waits until responses are protected.
func (s *site) startProxy(t *testing.T, opts parallax.Options) *parallax.Process {
	t.Helper()
	p := s.launchProxy(t, opts)
	harness.WaitForMembers(t, p, len(s.Members))
	require.NoError(t, p.WaitProtected(t.Context()))
	return p
}

// isDrained reports whether p has drained a member.
func isDrained(p *parallax.Process) bool {
	return slices.ContainsFunc(p.Records(), func(r parallax.Record) bool {
		return r.Decode().Type == divergencelog.Drained
	})
}

func waitForDrain(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "a drain", func() bool { return isDrained(p) })
}

const (
	protectedLabel   = `result="protected"`
	unprotectedLabel = `result="unprotected"`
	withheldLabel    = `result="withheld"`
	undecodedLabel   = `reason="undecoded"`
)

// countResponses returns the number of responses that the wait for a majority has counted with these labels.
func countResponses(t *testing.T, p *parallax.Process, labels ...string) int {
	t.Helper()
	return int(harness.SumMetric(t, p, parallax.MajorityResponsesMetric, labels...))
}

// testContext returns a context that ends a call that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}
