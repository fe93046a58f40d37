package kube

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestReset_ReachesAPIServerThatPassesListsToEtcd keeps asking for a list of Nodes that is older than the watch
// cache. kube-apiserver sends such a list to etcd on the cache's own connection. After the drain, a list can
// overtake the resumed watch, but renews nothing. The test does not force that order.
func TestReset_ReachesAPIServerThatPassesListsToEtcd(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	t.Run("busy", func(t *testing.T) { testPassedLists(t, true) })
	t.Run("idle", func(t *testing.T) { testPassedLists(t, false) })
}

func testPassedLists(t *testing.T, isBusy bool) {
	t.Parallel()
	const numListers = 8
	ctx := t.Context()
	e := startRecoveryEnv(t, issue18667Options())
	beforeStart, err := e.healthy.Client().Get(ctx, "/any")
	require.NoError(t, err)
	e.put(t, nodePrefix+"other", storedNode(t, "other")) // the cache begins at a later revision
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	nodes := watchCollection(t, e.plane, "", "nodes", nodePrefix)
	e.fillUnverified(t, nodes, storedNode)

	if isBusy {
		startTraffic(t, 20, harness.RequestTimeout, func(ctx context.Context, n int) error {
			_, err := e.healthy.Client().Put(ctx, "/other", fmt.Sprint(n))
			return err
		})
	}

	countEtcdReads := func() float64 {
		return parallax.Sum(apiServerMetrics(t, e.plane), "etcd_requests_total", `resource="nodes"`)
	}
	target := countEtcdReads() + 5*numListers
	oldList := fmt.Sprint("/api/v1/nodes?resourceVersionMatch=Exact&resourceVersion=", beforeStart.Header.Revision)
	lists := load.Start(ctx)
	defer lists.Stop()
	lists.Timeout = 0 // a list waits for the new connection
	for range numListers {
		lists.Go(time.Millisecond, func(ctx context.Context, _ int) error {
			_, err := e.plane.list(ctx, oldList)
			return err
		})
	}
	require.NoError(t, poll(ctx, "kube-apiserver to pass the lists to etcd", func() error {
		if got := countEtcdReads(); got < target {
			return fmt.Errorf("it has sent %v requests for Nodes, want %v", got, target)
		}
		return nil
	}))

	require.NoError(t, e.Parallax.SetShadowPaused(ctx, false))
	e.waitForEvent(t, divergencelog.WatchesReset)
	require.NoError(t, lists.WaitForRequests(withRecoveryTimeout(t), 5*numListers))
	lists.Stop()

	if !isBusy {
		// An informer lists again only if there has been a write since its last event.
		delete(nodes.views, "informer")
	}
	require.NoError(t, nodes.waitUntilEqual(ctx, e.healthy))
	require.NoError(t, e.plane.checkRunning())
}
