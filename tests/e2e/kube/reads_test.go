package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	lostNodeName = "worker-3"
	lostNodeKey  = "/registry/minions/" + lostNodeName
	lostNodePath = "/api/v1/nodes/" + lostNodeName
	settingsKey  = configMapPrefix + "settings"
	rightSetting = "limit=1000"
	wrongSetting = "limit=9000"
)

// TestMajority_APIServerReadsNoDamagedRecord starts kube-apiserver on a member that has lost a
// Node and has a wrong digit in a ConfigMap, but has the right number of keys.
func TestMajority_APIServerReadsNoDamagedRecord(t *testing.T) {
	requireKubernetes(t)
	numRuns := 1
	if testutil.IsFull() {
		numRuns = 10
	}
	for i := range numRuns {
		t.Run(fmt.Sprint(i), func(t *testing.T) { harness.RepeatIfSkipped(t, testAPIServerOnDamagedMember) })
	}
}

func testAPIServerOnDamagedMember(t *testing.T) {
	env, damaged := startWithObjects(t)
	harness.EditDB(t, env.Cluster, damaged, func(db string) error {
		return errors.Join(
			fault.ChangeValue(db, settingsKey, storedSettings(t, wrongSetting)),
			fault.DeleteKey(db, lostNodeKey),
			fault.AddPhantomKey(db, "/phantom", "v"))
	})
	stalls, startedAt := harness.MonitorStalls(t, env.Cluster.Members...), time.Now()
	// Without a scan, the test need not have a database that is large enough to outlast the start.
	proxy, plane := startNodeAtOnce(t, env, damaged, "--scan-interval=0")
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()

	// Controllers read from kube-apiserver's cache, and write back what they have read.
	nodeStatus, err := plane.sendWithRetry(ctx, http.MethodGet, lostNodePath+"?resourceVersion=0",
		nil, nil, http.StatusNotFound)
	require.NoError(t, err)
	var settings object
	_, err = plane.sendWithRetry(ctx, http.MethodGet, configMapsPath+"/settings?resourceVersion=0", nil, &settings)
	require.NoError(t, err)
	cacheFill := cluster.Since(startedAt)
	settings["metadata"].(object)["labels"] = object{"added": "true"}
	_, err = plane.sendWithRetry(ctx, http.MethodPut, configMapsPath+"/settings", settings, nil)
	require.NoError(t, err)
	stored, err := env.Cluster.OtherMembers(damaged)[0].Client().Get(ctx, settingsKey)
	require.NoError(t, err)

	got, err := proxy.Parallax.Majority(ctx)
	require.NoError(t, err)
	t.Logf("%d responses protected, %d withheld; unprotected: %v",
		got.Protected, got.Withheld, parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax)))
	if value := string(stored.Kvs[0].Value); nodeStatus != http.StatusOK || !strings.Contains(value, rightSetting) {
		harness.SkipIfStallCovered(t, stalls, proxy.Parallax, cacheFill)
		t.Fatalf("got status %d for the Node, and a healthy member stores %q", nodeStatus, value)
	}
	_, err = proxy.Parallax.WaitRecord(ctx, func(r parallax.Record) bool {
		event := r.Decode()
		return (event.Key == lostNodeKey || event.Key == settingsKey) && event.DivergentMemberNames() == damaged.Name
	})
	require.NoError(t, err)
}

// TestMajority_APIServerWorksDuringTieOverData starts only two members, of which one has lost a
// Node. kube-apiserver must work, but nothing that it reads may count as protected.
func TestMajority_APIServerWorksDuringTieOverData(t *testing.T) {
	requireKubernetes(t)
	env, damaged := startWithObjects(t)
	harness.EditDB(t, env.Cluster, damaged, func(db string) error { return fault.DeleteKey(db, lostNodeKey) })
	require.NoError(t, env.Cluster.OtherMembers(damaged)[0].Stop())
	require.NoError(t, env.Cluster.WaitReady(t.Context()))
	proxy, plane := startNodeAtOnce(t, env, damaged)
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()
	harness.Eventually(t, "the tie to be found", func() bool {
		return parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax))["tie"] > 0
	})

	before, err := proxy.Parallax.Majority(ctx)
	require.NoError(t, err)
	require.NoError(t, plane.create(ctx, configMapsPath, "during-tie"))
	status, err := plane.sendWithRetry(ctx, http.MethodGet, lostNodePath, nil, nil, http.StatusNotFound)
	require.NoError(t, err)
	after, err := proxy.Parallax.Majority(ctx)
	require.NoError(t, err)
	t.Logf("status %d for the Node; %d responses protected; unprotected: %v",
		status, after.Protected, parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax)))
	assert.Equal(t, report.MajorityInactive, after.State, "the status went from %+v to %+v", before, after)
	assert.Equal(t, before.Protected, after.Protected, "the status went from %+v to %+v", before, after)
	assert.Zero(t, after.Withheld, "the status went from %+v to %+v", before, after)
}

// startWithObjects starts a cluster with a Node and a ConfigMap, and returns a follower.
func startWithObjects(t *testing.T) (*harness.Env, *cluster.Member) {
	t.Helper()
	env := harness.StartCluster(t, clusterOptions())
	for key, value := range map[string]string{
		"/registry/namespaces/" + churnNamespace: encodeForStorage(t, "v1", "Namespace",
			object{"name": churnNamespace}, object{}),
		lostNodeKey: storedNode(t, lostNodeName),
		settingsKey: storedSettings(t, rightSetting),
	} {
		_, err := env.Cluster.Put(t.Context(), key, value)
		require.NoError(t, err)
	}
	leader, err := env.Cluster.Leader(t.Context())
	require.NoError(t, err)
	return env, env.Cluster.OtherMembers(leader)[0]
}

func storedSettings(t *testing.T, setting string) string {
	metadata := object{"namespace": churnNamespace, "name": "settings"}
	return encodeForStorage(t, "v1", "ConfigMap", metadata, object{"data": object{"config": setting}})
}

// startNodeAtOnce starts Parallax for a local member, and kube-apiserver without waiting for it.
func startNodeAtOnce(
	t *testing.T, env *harness.Env, local *cluster.Member, flags ...string,
) (*proxyEnv, *controlPlane) {
	t.Helper()
	proxy := startHTTPSProxyFor(t, env, parallax.Options{
		Endpoints: []string{local.ClientURL}, SkipReadyWait: true,
		Flags: append(flags, "--failover-to-discovered"),
	})
	return proxy, startControlPlane(t, storageFlags(env.Cluster, proxy.clientURL))
}
