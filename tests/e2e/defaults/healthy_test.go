package defaults

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestHealthyCluster_NothingIsWithheldOrReset maintains a cluster while clients write, list and keep caches.
func TestHealthyCluster_NothingIsWithheldOrReset(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name     string
		size     int
		maintain func(t *testing.T, c *cluster.Cluster, serveClients func())
	}{
		{"rolling restart", 3, func(t *testing.T, c *cluster.Cluster, serveClients func()) {
			for _, m := range c.Members {
				require.NoError(t, m.Restart(t.Context()))
				serveClients()
			}
		}},
		{"replacement", 3, func(t *testing.T, c *cluster.Cluster, serveClients func()) {
			require.NoError(t, c.Replace(t.Context(), c.Members[0], true))
			serveClients()
			require.NoError(t, c.Promote(t.Context(), c.Members[0]))
		}},
		{"growth from one voter to three", 1, func(t *testing.T, c *cluster.Cluster, serveClients func()) {
			// kubeadm adds a learner and promotes it, whereas "etcdctl member add" adds a voter.
			learner, err := c.Add(t.Context(), true)
			require.NoError(t, err)
			serveClients()
			require.NoError(t, c.Promote(t.Context(), learner))
			serveClients()
			_, err = c.Add(t.Context(), false)
			require.NoError(t, err)
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			// The strict check would delay each membership change by five seconds.
			c := cluster.StartT(t, cluster.Options{
				Size: tt.size, ElectionTimeout: time.Second, ExtraFlags: []string{"--strict-reconfig-check=false"},
			})
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
			l := startLoad(t, p, c.Client(), load.ConditionalOptions{
				Clients: 6, Caches: 6, WritesPerSecond: 40, ListsPerSecond: 10, WaitForLastWrite: true,
			})
			serveClients := func() { waitForResponses(t, l, 50) }

			serveClients()
			tt.maintain(t, c, serveClients)
			harness.WaitForMembers(t, p, 3)
			require.NoError(t, p.WaitProtected(t.Context()))
			serveClients()

			harm := finishLoad(t, l)
			majority, err := p.Majority(t.Context())
			require.NoError(t, err)
			t.Logf("%+v", majority)
			assert.Positive(t, majority.Protected, "protected responses")
			assert.Zero(t, majority.Withheld, "withheld responses")
			assert.Zero(t, harm.CanceledWatches, "canceled watches")
			assert.Zero(t, harm.LostWrites, "lost writes")
			assert.Zero(t, harm.StaleEntries, "stale cache entries")
			assert.Empty(t, p.Records(), "events in the divergence log")
		})
	}
}
