package kube

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

// TestReset_ReachesInformerAfterNextWrite drains a member of an idle cluster whose last write was to a Node. The
// resumed watch delivers that write again before the reset ends it. The informer has then seen the revision of
// kube-apiserver's new list, and has no reason to list again.
func TestReset_ReachesInformerAfterNextWrite(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	ctx := t.Context()
	e := startRecoveryEnv(t, issue18667Options())
	_, nodes := e.startIdleWithWrongNodes(t)

	require.NoError(t, e.Parallax.SetShadowPaused(ctx, false))
	e.waitForEvent(t, divergencelog.WatchesReset)
	require.NoError(t, nodes.withoutInformer().waitUntilEqual(ctx, e.healthy))

	e.put(t, "/other", "v")
	require.NoError(t, nodes.waitUntilEqual(ctx, e.healthy))
	require.NoError(t, e.plane.checkRunning())
}
