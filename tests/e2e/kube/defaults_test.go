package kube

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// The tests in this file give the proxy all members as its endpoints, as the README does.

// TestDefaults_PatchesAfterSkippedWriteMatchMajority sends two patches back to back to a member that
// is one revision behind. Without the wait, only that member accepts the second patch, and gives it
// the revision that the first patch has on the other members. kube-apiserver then has two versions
// of the object under one resourceVersion.
func TestDefaults_PatchesAfterSkippedWriteMatchMajority(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		ctx := t.Context()
		e := startDefaultEnv(t, issue18667Options())
		require.NoError(t, e.plane.create(ctx, configMapsPath, "patched"))
		divergent := e.memberOfConfigMaps(t)
		healthy := e.Cluster.OtherMembers(divergent)[0]
		stalls := harness.MonitorStalls(t, e.Cluster.Members...)

		require.NoError(t, fault.ReproduceIssue18667(ctx, divergent.Client(), "/read", "/skipped", "v"))
		startedAt := time.Now()
		e.addEntries(t, "patched", "first-patch", "second-patch")
		patches := cluster.Since(startedAt)
		_, err := e.Parallax.WaitRecord(withRecoveryTimeout(t), func(r parallax.Record) bool {
			return r.Decode().Type == divergencelog.Drained && r.Decode().Member == divergent.Name
		})
		require.NoError(t, err)

		stored, err := healthy.Client().Get(ctx, configMapPrefix+"patched")
		require.NoError(t, err)
		want := configMapVersion{Data: map[string]string{"first-patch": "", "second-patch": ""}}
		want.Metadata.ResourceVersion = fmt.Sprint(stored.Kvs[0].ModRevision)
		for entry := range want.Data {
			if !bytes.Contains(stored.Kvs[0].Value, []byte(entry)) {
				harness.SkipIfStallCoveredWrites(t, stalls, e.Parallax, patches)
				t.Errorf("the majority lacks the acknowledged %s", entry)
			}
		}
		e.assertReadsReturn(t, "patched", want)

		require.NoError(t, e.Cluster.Replace(ctx, divergent, false))
		e.assertReadsReturn(t, "patched", want)
	})
}

// TestDefaults_CachesFollowRestoreWithoutBump restores a snapshot without --bump-revision, under a
// running kube-apiserver. Its watches then wait for a revision that the cluster has yet to reach.
func TestDefaults_CachesFollowRestoreWithoutBump(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	t.Run("same IDs", func(t *testing.T) { testRestoreWithoutBump(t) })
	t.Run("new IDs", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		testRestoreWithoutBump(t, "--initial-cluster-token=restored")
	})
}

func testRestoreWithoutBump(t *testing.T, restoreFlags ...string) {
	const numLostRevisions = 200
	ctx := t.Context()
	e := startDefaultEnv(t, clusterOptions())
	member := e.Cluster.Members[0]
	configMaps := watchCollection(t, e.plane, churnNamespace, "configmaps", configMapPrefix)
	write := func(ctx context.Context, _ int) error {
		_, err := e.Cluster.Put(ctx, "/other", "v")
		return err
	}

	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, e.plane.create(ctx, configMapsPath, "before-snapshot"))
	require.NoError(t, e.Cluster.WaitApplied(ctx))
	require.NoError(t, member.SaveSnapshot(ctx, snapshot))
	for n := range numLostRevisions {
		require.NoError(t, write(ctx, n))
	}
	require.NoError(t, e.plane.create(ctx, configMapsPath, "after-snapshot"))
	require.NoError(t, configMaps.waitUntilEqual(ctx, member))

	require.NoError(t, e.Cluster.RestoreSnapshot(ctx, snapshot, restoreFlags...))
	require.NoError(t, e.plane.create(ctx, configMapsPath, "after-restore"))
	lists := &collection{keyPrefix: configMapPrefix, views: maps.Clone(configMaps.views)}
	delete(lists.views, "informer")
	require.NoError(t, lists.waitUntilEqual(ctx, member))

	// An informer lists again only if kube-apiserver's cache begins after the resourceVersion that the
	// informer has seen, so it cannot be right before the cluster has passed its old revision.
	startTraffic(t, numLostRevisions/4, harness.RequestTimeout, write)
	require.NoError(t, configMaps.waitUntilEqual(ctx, member))
	require.NoError(t, e.plane.checkRunning())
}

// A defaultEnv is a kube-apiserver behind a proxy that has no protective flag.
type defaultEnv struct {
	*proxyEnv
	plane *controlPlane
}

func startDefaultEnv(t *testing.T, etcd cluster.Options) *defaultEnv {
	t.Helper()
	proxy := startHTTPSProxyFor(t, harness.StartCluster(t, etcd), parallax.Options{})
	plane := startControlPlane(t, storageFlags(proxy.Cluster, proxy.clientURL))
	require.NoError(t, plane.create(t.Context(), "/api/v1/namespaces", churnNamespace))
	return &defaultEnv{proxyEnv: proxy, plane: plane}
}

// memberOfConfigMaps returns the member to which kube-apiserver's connection for ConfigMaps leads.
func (e *defaultEnv) memberOfConfigMaps(t *testing.T) *cluster.Member {
	t.Helper()
	const numWrites = 20 // far more than kube-apiserver sends by itself in that time
	countTxns := func(m *cluster.Member) float64 {
		return parallax.Sum(harness.MemberMetrics(t, e.Cluster, m), "grpc_server_started_total", `grpc_method="Txn"`)
	}
	numTxns := make(map[*cluster.Member]float64)
	for _, m := range e.Cluster.Members {
		numTxns[m] = -countTxns(m)
	}
	for i := range numWrites {
		require.NoError(t, e.plane.create(t.Context(), configMapsPath, fmt.Sprint("probe-", i)))
	}
	for _, m := range e.Cluster.Members {
		numTxns[m] += countTxns(m)
	}
	byTxns := func(a, b *cluster.Member) int { return cmp.Compare(numTxns[a], numTxns[b]) }
	return slices.MaxFunc(e.Cluster.Members, byTxns)
}

// addEntries sends one patch of a ConfigMap for each entry, and repeats it until it is acknowledged.
func (e *defaultEnv) addEntries(t *testing.T, name string, entries ...string) {
	t.Helper()
	ctx := withRecoveryTimeout(t)
	for _, entry := range entries {
		patch := object{"data": object{entry: ""}}
		_, err := e.plane.sendWithRetry(ctx, http.MethodPatch, path.Join(configMapsPath, name), patch, nil)
		require.NoError(t, err)
	}
}

type configMapVersion struct {
	Metadata struct{ ResourceVersion string }
	Data     map[string]string
}

// assertReadsReturn waits until gets and lists of a ConfigMap return want, from etcd and from the cache.
func (e *defaultEnv) assertReadsReturn(t *testing.T, name string, want configMapVersion) {
	t.Helper()
	ctx := t.Context()
	assert.NoError(t, poll(ctx, "all reads to match the majority", func() error {
		for _, query := range []string{"?", "?resourceVersion=0"} {
			var got configMapVersion
			var list struct{ Items []configMapVersion }
			if err := errors.Join(
				e.plane.get(ctx, configMapsPath+"/"+name+query, &got),
				e.plane.get(ctx, configMapsPath+query+"&fieldSelector=metadata.name="+name, &list),
			); err != nil {
				return err
			}
			if !reflect.DeepEqual(append(list.Items, got), []configMapVersion{want, want}) {
				return fmt.Errorf("with %q, a get returns %v and a list %v, want %v", query, got, list.Items, want)
			}
		}
		return nil
	}))
}

func withRecoveryTimeout(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	t.Cleanup(cancel)
	return ctx
}
