// Package contract tests that Parallax is transparent to etcd clients.
//
// The same test cases run over several routes: directly to a member, and
// through each kind of Parallax listener. Each case records what the client
// observed in a transcript, and the transcript of the direct route is the
// expected result for all others.
//
// "Point N" refers to the numbered list of client expectations in
// docs/design/contract.md.
package contract

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// parallelUnlessShort skips the test in short mode, and otherwise marks it as
// parallel. Short mode runs only TestContract, with a single configuration.
func parallelUnlessShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipped in short mode")
	}
	t.Parallel()
}

// TestContract runs the suite directly and through Parallax, with TLS on the
// client side, the member side, both sides and neither.
func TestContract(t *testing.T) {
	if testing.Short() {
		compareRoutes(t, binary.Etcd36, true, "https")
		return
	}
	versions := binary.AllEtcdVersions()
	for i, version := range versions {
		for name, secure := range map[string]bool{"plain": false, "TLS": true} {
			t.Run(version+"/"+name, func(t *testing.T) {
				// By default, the versions alternate between plaintext and TLS members.
				if len(versions) > 1 && secure != (i%2 == 1) {
					harness.SkipUnlessFull(t)
				}
				t.Parallel()
				compareRoutes(t, version, secure, "http", "https", "unix")
			})
		}
	}
}

// TestContract_WaitForMajority runs the suite against one of three members, because a single
// member would have nobody to wait for.
func TestContract_WaitForMajority(t *testing.T) {
	parallelUnlessShort(t)
	// An election would change the transcripts.
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd37, ElectionTimeout: 10 * time.Second})
	require.NoError(t, c.MoveLeader(t.Context(), c.Members[0]))
	harness.Eventually(t, "the cluster version to settle", func() bool {
		return isVersionSettled(t, c, binary.Etcd37)
	})
	direct := directRoute(c)
	opts := parallax.Options{Endpoints: []string{direct.url}, ClientSchemes: []string{"http"}}
	proxied := startRoutes(t, c, opts)[0]
	require.NoError(t, proxied.parallax.WaitProtected(t.Context()))

	recorded := make(map[string]*transcript)
	for _, r := range []*route{direct, proxied} {
		r.idleWatchers = 1 // that of Parallax
		r.skipHeavy = !testutil.IsFull()
		t.Run(r.name, func(t *testing.T) { runSuite(t, direct, r, recorded) })
	}
	got, err := proxied.parallax.Majority(t.Context())
	require.NoError(t, err)
	t.Logf("%d responses were protected, and %d unprotected", got.Protected, got.Unprotected)
	if got.Protected == 0 || got.Withheld > 0 {
		t.Errorf("got %+v, want some responses protected, and none withheld", got)
	}
}

// TestConnection_StaysWithOneMember covers points 5 and 6 in a cluster of mixed
// versions. All responses on a connection must come from one member and carry
// its ID and version, and connections must be spread over all members.
func TestConnection_StaysWithOneMember(t *testing.T) {
	parallelUnlessShort(t)
	c := cluster.StartT(t, cluster.Options{Versions: []string{binary.Etcd35, binary.Etcd36, binary.Etcd36}})
	r := startProxyRoutes(t, c, reserveProxyIP(t), []string{"http"})[0]
	// Parallax is ready as soon as one member responds.
	harness.WaitForMembers(t, r.parallax, len(c.Members))
	harness.Eventually(t, "all members to be in rotation", func() bool {
		return r.proxyMetric(t, "parallax_endpoint_excluded_since_timestamp_seconds") == 0
	})
	seen := make(map[uint64]bool)
	for range 6 {
		conn := r.newGRPCConn(t)
		var id uint64
		for range 5 {
			status, err := pb.NewMaintenanceClient(conn).Status(testContext(t), new(pb.StatusRequest))
			require.NoError(t, err)
			got, err := pb.NewKVClient(conn).Range(testContext(t), &pb.RangeRequest{Key: []byte("k")})
			require.NoError(t, err)
			if id == 0 {
				id = status.Header.MemberId
			}
			m := memberByID(c, id)
			require.NotNil(t, m, "connection to %x", id)
			require.Equal(t, id, got.Header.MemberId, "connection to %x", id)
			require.Equal(t, id, status.Header.MemberId, "connection to %x", id)
			require.Equal(t, m.Version, status.Version, "connection to %x", id)
			require.Equal(t, status.Header.ClusterId, got.Header.ClusterId, "connection to %x", id)
		}
		seen[id] = true
	}
	if len(seen) != 3 {
		t.Errorf("six connections went to %d of three members", len(seen))
	}
}

func memberByID(c *cluster.Cluster, id uint64) *cluster.Member {
	for _, m := range c.Members {
		if m.ID == id {
			return m
		}
	}
	return nil
}

// TestStreamLimit_IsEnforcedByMember checks that a connection can carry as many
// streams as the member allows, and that it is the member that handles any
// excess.
func TestStreamLimit_IsEnforcedByMember(t *testing.T) {
	parallelUnlessShort(t)
	c := cluster.StartT(t, cluster.Options{Size: 1, ExtraFlags: []string{"--max-concurrent-streams=5"}})
	var want *transcript
	for _, r := range append([]*route{directRoute(c)}, startProxyRoutes(t, c, reserveProxyIP(t), []string{"http"})...) {
		got := testExceedingStreamLimit(t, r)
		testWaitingForFreeStream(t, r)
		if want == nil {
			want = got
		}
		want.assertMatches(t, got)
	}
}
