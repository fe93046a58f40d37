package checksums

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// listedKeys have 1.5 MB, so a list of them is verified in several parts.
var listedKeys = load.KeySet{Prefix: "/listed/", Count: 500, ValueSize: 3000}

// TestFirstRead_IsProtectedWithoutReadOnPeer reads keys that the proxy knows only from its scan.
func TestFirstRead_IsProtectedWithoutReadOnPeer(t *testing.T) {
	t.Parallel()
	for name, isMemberDown := range map[string]bool{"all members up": false, "a member down": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				s := startSite(t, cluster.Options{})
				require.NoError(t, listedKeys.Populate(t.Context(), s.m2.Client()))
				require.NoError(t, s.WaitApplied(t.Context()))
				p := startProxy(t, s.m1.ClientURL)
				if isMemberDown {
					stopMember(t, s.m3, p)
				}

				kv := pb.NewKVClient(dial(t, p.ClientURL))
				assertGetsAskNoPeer(t, p, kv)
				s.assertListIsOnlyCounted(t, p, kv)
			})
		})
	}
}

func assertGetsAskNoPeer(t *testing.T, p *parallax.Process, kv pb.KVClient) {
	t.Helper()
	before := countVerifyingRequests(t, p)
	for i := range otherKeys.Count {
		resp, err := kv.Range(testContext(t), &pb.RangeRequest{Key: []byte(otherKeys.Key(i))})
		require.NoError(t, err)
		require.Equal(t, map[string]string{otherKeys.Key(i): otherKeys.Value(i)}, valuesOf(resp.Kvs))
	}
	logResponses(t, p)
	assert.Equal(t, otherKeys.Count, countResponses(t, p, protectedLabel), "protected gets")
	assert.Zero(t, countVerifyingRequests(t, p)-before, "the requests that verified the gets")
}

func (s *site) assertListIsOnlyCounted(t *testing.T, p *parallax.Process, kv pb.KVClient) {
	t.Helper()
	// etcd's own count also includes the probes and the samples.
	sentByPeers := func() (bytes float64) {
		for _, m := range s.OtherMembers(s.m1) {
			if m.Running() {
				samples := harness.MemberMetrics(t, s.Cluster, m)
				bytes += parallax.Sum(samples, "etcd_network_client_grpc_sent_bytes_total")
			}
		}
		return bytes
	}
	stalls := harness.MonitorStalls(t, s.m1, s.m2)
	protected, sentBefore := countResponses(t, p, protectedLabel), sentByPeers()

	resp, err := kv.Range(testContext(t), &pb.RangeRequest{
		Key: []byte(listedKeys.Key(0)), RangeEnd: []byte(listedKeys.Key(listedKeys.Count)),
	})
	require.NoError(t, err)
	require.Len(t, resp.Kvs, listedKeys.Count)

	sent := sentByPeers() - sentBefore
	t.Logf("the peers sent %.0f bytes for a list of %d bytes", sent, proto.Size(resp))
	assert.Less(t, sent, float64(proto.Size(resp)/10), "the bytes that the peers sent")
	// A stall can delay the count, but a count needs no spare voter.
	require.Zero(t, countResponses(t, p, `reason="no_spare_voter"`), "responses without a spare voter")
	numProtected := countResponses(t, p, protectedLabel) - protected
	if numProtected == 0 {
		harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
	}
	assert.Equal(t, 1, numProtected, "protected lists")
}
