package kube

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestReset_ReachesAPIServerThatPassesListsToEtcd makes two lists of Nodes overtake the watch that kube-apiserver
// resumes after the drain. kube-apiserver sends them to etcd on its cache's own connection, but they renew nothing.
func TestReset_ReachesAPIServerThatPassesListsToEtcd(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	t.Run("busy", func(t *testing.T) { testPassedLists(t, true) })
	t.Run("idle", func(t *testing.T) { testPassedLists(t, false) })
}

func testPassedLists(t *testing.T, isBusy bool) {
	t.Parallel()
	ctx := t.Context()
	e := startRecoveryEnv(t, issue18667Options())
	beforeCache := e.revision(t)
	e.put(t, nodePrefix+"other", storedNode(t, "other"))
	f, nodes := e.startIdleWithWrongNodes(t)
	lastNodeWrite := e.revision(t)
	if isBusy {
		startTraffic(t, 20, harness.RequestTimeout, func(ctx context.Context, n int) error {
			_, err := e.healthy.Client().Put(ctx, "/other", fmt.Sprint(n))
			return err
		})
	}

	f.nodeWatches.hold()
	require.NoError(t, e.Parallax.SetShadowPaused(ctx, false))
	e.waitForEvent(t, divergencelog.WatchesReset)
	harness.Eventually(t, "kube-apiserver to resume its watch", f.nodeWatches.hasHeldCall)
	// The cache has no such old revision.
	e.passListToEtcd(t, f, fmt.Sprint("?resourceVersionMatch=Exact&resourceVersion=", beforeCache), beforeCache)
	// A consistent list goes to etcd once it has waited three seconds for the cache to catch up.
	e.passListToEtcd(t, f, "", 0)
	f.nodeWatches.release()

	require.NoError(t, nodes.withoutInformer().waitUntilEqual(ctx, e.healthy), "kube-apiserver's own cache")
	require.NoError(t, nodes.waitUntilEqual(ctx, e.healthy))
	require.Equal(t, isBusy, e.revision(t) > lastNodeWrite, "whether the cluster has had other writes")
	require.NoError(t, e.plane.checkRunning())
}

// startIdleWithWrongNodes starts kube-apiserver behind a forwarder, and calls fillUnverified for its Nodes. The
// forwarder holds kube-apiserver's own writes, such as the renewals of its Lease, so the last write is to a Node.
func (e *recoveryEnv) startIdleWithWrongNodes(t *testing.T) (*forwarder, *collection) {
	t.Helper()
	f := startForwarder(t, e.proxyEnv)
	e.plane = startControlPlane(t, f.storageFlags())
	f.writes.hold()
	nodes := watchCollection(t, e.plane, "", "nodes", nodePrefix)
	e.fillUnverified(t, nodes, storedNode)
	return f, nodes
}

// passListToEtcd lists the Nodes with the given query. It verifies that kube-apiserver has read them from etcd on
// the connection of their watch, at wantRevision. Zero stands for the present.
func (e *recoveryEnv) passListToEtcd(t *testing.T, f *forwarder, query string, wantRevision int64) {
	t.Helper()
	numEarlier := len(f.listsOnWatchConnection())
	require.NoError(t, poll(t.Context(), "a list of Nodes", func() error {
		_, err := e.plane.list(t.Context(), "/api/v1/nodes"+query)
		return err
	}))
	lists := f.listsOnWatchConnection()[numEarlier:]
	isWanted := func(r *pb.RangeRequest) bool { return r.GetRevision() == wantRevision }
	require.True(t, slices.ContainsFunc(lists, isWanted), "etcd has answered %v, want revision %d", lists, wantRevision)
}

// revision returns the revision of the healthy members.
func (e *recoveryEnv) revision(t *testing.T) int64 {
	t.Helper()
	resp, err := e.healthy.Client().Get(t.Context(), "/any")
	require.NoError(t, err)
	return resp.Header.Revision
}
