package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestRouting_RefusesEmptiedCluster starts all members without their data, but with the same IDs, as Pods
// with an emptyDir do. It then follows each way out that the status offers.
func TestRouting_RefusesEmptiedCluster(t *testing.T) {
	t.Parallel()
	for _, wayOut := range []string{"restore", "accept"} {
		t.Run(wayOut, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{})
			writeRevisions(t, c)
			require.NoError(t, c.WaitApplied(t.Context()))
			stateDir, snapshot := t.TempDir(), filepath.Join(t.TempDir(), "backup.db")
			require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), snapshot))
			opts := parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--state-dir=" + stateDir}}
			p := parallax.StartT(t, opts)
			waitForClientsToBeServed(t, p)

			require.NoError(t, c.StopAll())
			for _, m := range c.Members {
				require.NoError(t, os.RemoveAll(m.DataDir))
			}
			require.NoError(t, c.StartAll(t.Context()))
			token := requireEmptiedClusterIsRefused(t, c, p)

			require.NoError(t, p.Close())
			opts.SkipReadyWait = true
			p = parallax.StartT(t, opts)
			require.Equal(t, token, requireEmptiedClusterIsRefused(t, c, p), "the token after a restart")

			wantKeys := 0
			if wayOut == "restore" {
				require.NoError(t, c.RestoreSnapshot(t.Context(), snapshot))
				wantKeys = 1
			} else {
				require.NoError(t, p.Close())
				opts.Flags = append(opts.Flags, token)
				p = parallax.StartT(t, opts)
			}
			waitForClientsToBeServed(t, p)
			resp, err := harness.Connect(t, p.ClientURL).Get(t.Context(), "/old")
			require.NoError(t, err)
			require.Len(t, resp.Kvs, wantKeys)
		})
	}
}

// requireEmptiedClusterIsRefused returns the flag with which the status offers to accept the cluster.
func requireEmptiedClusterIsRefused(t *testing.T, c *cluster.Cluster, p *parallax.Process) (flag string) {
	t.Helper()
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, "foreign_cluster")
	}
	_, err := memberIDOfNewConn(t, p)
	require.Error(t, err, "the empty cluster has served a client")

	r := harness.StatusReport(t, p)
	require.NotEqual(t, report.StatusConsistent, r.Status)
	for _, n := range r.Warnings {
		if strings.Contains(n.Message, "has started over without the data") {
			flag = regexp.MustCompile(`--accept-cluster=\w+`).FindString(n.Message)
		}
	}
	require.NotEmpty(t, flag, "warnings: %v", r.Warnings)
	return flag
}

// outgrowEmptyCluster writes enough revisions for a restore of c's next snapshot to be recognizable: its
// revision will be higher than its raft index.
func outgrowEmptyCluster(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	for range 30 {
		_, err := c.Client().Put(t.Context(), "/revisions", "v")
		require.NoError(t, err)
	}
	require.NoError(t, c.WaitApplied(t.Context()))
}
