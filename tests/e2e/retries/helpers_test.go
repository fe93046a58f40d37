package retries

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// prefix holds the keys of the clients.
	prefix  = "/app/"
	readKey = prefix + "read"

	// These are the credentials of a user who may read and write only prefix.
	user, password = "app", "secret"
)

// A site is a cluster of etcd 3.6, which has etcd issue 18667.
type site struct {
	*cluster.Cluster
	follower, leader *cluster.Member
}

func startSite(t *testing.T, opts cluster.Options) *site {
	t.Helper()
	// An election on a busy host would fail requests whether or not they pass through Parallax.
	opts.ElectionTimeout = 3 * time.Second
	opts.ExtraFlags = []string{"--bcrypt-cost=4"}
	c := cluster.StartT(t, opts)
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	return &site{Cluster: c, leader: leader, follower: c.OtherMembers(leader)[0]}
}

// startProxy starts Parallax, with TLS if the cluster has TLS, and waits until responses are protected. Unless opts
// has endpoints, all clients reach the follower until it is drained.
func (s *site) startProxy(t *testing.T, opts parallax.Options) *parallax.Process {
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
	p := parallax.StartT(t, opts)
	harness.WaitForMembers(t, p, len(s.Members))
	require.NoError(t, p.WaitProtected(t.Context()))
	return p
}

// rootFlags lets Parallax compare the members of a cluster that has authentication.
func rootFlags() []string { return []string{"--user=" + cluster.RootUser + ":" + cluster.RootPassword} }

// enableAuth creates user, and returns a token of that user.
func (s *site) enableAuth(t *testing.T) (token string) {
	t.Helper()
	ctx, admin := testContext(t), s.leader.Client()
	check := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	check(admin.UserAdd(ctx, user, password))
	check(admin.RoleAdd(ctx, user))
	check(admin.RoleGrantPermission(ctx, user, prefix, clientv3.GetPrefixRangeEnd(prefix),
		clientv3.PermissionType(clientv3.PermReadWrite)))
	check(admin.UserGrantRole(ctx, user, user))
	require.NoError(t, s.EnableAuth(ctx))
	login, err := admin.Authenticate(ctx, user, password)
	require.NoError(t, err)
	require.NoError(t, s.WaitApplied(ctx))
	return login.Token
}

// put writes a key on the leader, which no test damages.
func (s *site) put(t *testing.T, key, value string) (revision int64) {
	t.Helper()
	resp, err := s.leader.Client().Put(testContext(t), key, value)
	require.NoError(t, err)
	return resp.Header.Revision
}

// compact makes all revisions so far unreadable on every member.
func (s *site) compact(t *testing.T) {
	t.Helper()
	_, err := s.leader.Client().Compact(testContext(t), s.put(t, readKey, "latest"))
	require.NoError(t, err)
	require.NoError(t, s.WaitApplied(t.Context()))
}

// countKeys returns the number of keys with keyPrefix on each member, by the member's name.
func (s *site) countKeys(t *testing.T, keyPrefix string) map[string]int64 {
	t.Helper()
	counts := make(map[string]int64)
	for _, m := range s.Members {
		resp, err := m.Client().Get(testContext(t), keyPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		require.NoError(t, err)
		counts[m.Name] = resp.Count
	}
	return counts
}

// requireNoMemberHas fails the test if a member has a key with keyPrefix.
func (s *site) requireNoMemberHas(t *testing.T, keyPrefix string) {
	t.Helper()
	counts := s.countKeys(t, keyPrefix)
	for _, count := range counts {
		require.Zero(t, count, "the keys of each member: %v", counts)
	}
}

// damagedMembers returns the names of the members that have fewer keys with keyPrefix than another member.
func (s *site) damagedMembers(t *testing.T, keyPrefix string) (names []string) {
	t.Helper()
	counts := s.countKeys(t, keyPrefix)
	for _, m := range s.Members {
		hasMore := func(other *cluster.Member) bool { return counts[other.Name] > counts[m.Name] }
		if slices.ContainsFunc(s.Members, hasMore) {
			names = append(names, m.Name)
		}
	}
	return names
}

// putAndRead sends the transaction of etcd issue 18667, which is valid as long as revision can be read.
func putAndRead(ctx context.Context, c *clientv3.Client, key, value string, revision int64) error {
	_, err := c.Txn(ctx).Then(clientv3.OpPut(key, value), clientv3.OpGet(readKey, clientv3.WithRev(revision))).Commit()
	return err
}

// post calls the JSON gateway over a new HTTP/1.1 connection. The response is closed when the test ends.
func post(t *testing.T, url, body string, header http.Header) *http.Response {
	t.Helper()
	req, err := http.NewRequestWithContext(testContext(t), http.MethodPost, url, strings.NewReader(body))
	require.NoError(t, err)
	req.Header = header
	transport := new(http.Transport)
	t.Cleanup(transport.CloseIdleConnections)
	resp, err := transport.RoundTrip(req)
	require.NoError(t, err)
	t.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// waitForDrain waits until p has drained the follower for its damage, and c has reached another member.
func (s *site) waitForDrain(t *testing.T, p *parallax.Process, c *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a drain", func() bool {
		return slices.ContainsFunc(p.Records(), func(r parallax.Record) bool {
			return r.Decode().Type == divergencelog.Drained
		})
	})
	waitToLeave(t, c, s.follower)
}

// waitToLeave waits until a member other than m answers the requests of c.
func waitToLeave(t *testing.T, c *clientv3.Client, m *cluster.Member) {
	t.Helper()
	harness.Eventually(t, "requests to leave "+m.Name, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		resp, err := c.Get(ctx, readKey)
		return err == nil && resp.Header.MemberId != m.ID
	})
}

// keyOf returns a key that only the test t writes.
func keyOf(t *testing.T) string { return prefix + t.Name() + "/" }

// testContext returns a context that ends a call that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}
