package gateway

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestHealthyCluster_CountsGatewayCallsAsProtected(t *testing.T) {
	t.Parallel()
	forEachProtocol(t, testCounts)
}

func testCounts(t *testing.T, proto protocol) {
	s := startSite(t, proto.clusterOptions())
	p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints()})
	c := s.newClient(t, p.ClientURL, proto)

	t.Run("health, metrics and version are not counted", func(t *testing.T) {
		c.requireMonitoringWorks(t)
		assert.Zero(t, countResponses(t, p))
	})

	const key = prefix + "k"
	k := []byte(key)
	for _, tc := range []struct {
		name string
		// sampledAs is the operation under which the sampler counts the call, if it does.
		sampledAs string
		call      func(*testing.T) error
	}{
		{"put", "write", func(t *testing.T) error {
			return c.call(testContext(t), "kv/put", &pb.PutRequest{Key: k}, new(pb.PutResponse))
		}},
		{"range", "read", func(t *testing.T) error {
			return c.call(testContext(t), "kv/range", &pb.RangeRequest{Key: k}, new(pb.RangeResponse))
		}},
		{"transaction", "write", func(t *testing.T) error {
			_, err := c.txn(testContext(t), always(putOp(key, "v")))
			return err
		}},
		{"deletion", "write", func(t *testing.T) error {
			s.put(t, key, "v")
			return c.call(testContext(t), "kv/deleterange", &pb.DeleteRangeRequest{Key: k}, new(pb.DeleteRangeResponse))
		}},
		{"revocation", "", func(t *testing.T) error { return s.revokeLease(t, c, "lease/revoke") }},
		{"revocation under kv", "", func(t *testing.T) error { return s.revokeLease(t, c, "kv/lease/revoke") }},
		{"watch", "watch", func(t *testing.T) error {
			w := c.startWatch(t, &pb.WatchCreateRequest{Key: k})
			defer w.Close()
			s.put(t, key, "v")
			_, err := w.next()
			return err
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			numOffered := func() float64 {
				return harness.SumMetric(t, p, "parallax_shadow_client_requests_total", `operation="`+tc.sampledAs+`"`)
			}
			offered, protected := numOffered(), countResponses(t, p, protectedLabel)

			// On a busy host, the peers can be too slow for one call.
			harness.Eventually(t, "a protected response", func() bool {
				require.NoError(t, tc.call(t))
				return countResponses(t, p, protectedLabel) > protected
			})
			if tc.sampledAs != "" {
				harness.Eventually(t, "the sampler to see the call", func() bool { return numOffered() > offered })
			}
		})
	}

	t.Run("status", func(t *testing.T) {
		c.startWatch(t, &pb.WatchCreateRequest{Key: k}) // keeps a connection open
		assert.Zero(t, countResponses(t, p, undecodedLabel), "undecoded responses")
		assert.Zero(t, countResponses(t, p, withheldLabel), "withheld responses")
		assert.Zero(t, harness.StatusReport(t, p).Monitoring.Clients.Majority.UnprotectedConnections)
		harness.Eventually(t, "the clients to count as protected", func() bool {
			return harness.StatusReport(t, p).Monitoring.Clients.Safety == report.SafetyProtected
		})
		harness.AssertNoDivergence(t, p)
		harness.AssertNoViolations(t, p)
	})
}

// revokeLease creates a lease with a key directly, and revokes the lease through c.
func (s *site) revokeLease(t *testing.T, c *client, path string) error {
	t.Helper()
	ctx := testContext(t)
	lease, err := s.leader.Client().Grant(ctx, 600)
	require.NoError(t, err)
	_, err = s.leader.Client().Put(ctx, prefix+"leased", "v", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	return c.call(ctx, path, &pb.LeaseRevokeRequest{ID: int64(lease.ID)}, new(pb.LeaseRevokeResponse))
}
