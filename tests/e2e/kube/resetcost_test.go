package kube

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

const probesPerSecond = 10

// TestResetCost logs which requests fail, and for how long, while kube-apiserver is moved
// to another member and reloads 50,000 ConfigMaps of 1 KiB.
func TestResetCost(t *testing.T) {
	harness.SkipUnlessFull(t)
	requireKubernetes(t)
	const numObjects, smallPath = 50_000, "/api/v1/namespaces/default/configmaps"
	ctx, cancel := context.WithTimeout(t.Context(), scenarioTimeout)
	defer cancel()
	e := startRecoveryEnv(t, issue18667Options())
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	e.storeConfigMaps(t, numObjects)
	checkAllCached := func() error {
		got, err := e.plane.list(ctx, configMapsPath+"?resourceVersion=0")
		if err == nil && len(got) != numObjects {
			err = fmt.Errorf("got %d ConfigMaps, want %d", len(got), numObjects)
		}
		return err
	}
	require.NoError(t, poll(ctx, "the cache to fill", checkAllCached))
	require.NoError(t, e.plane.create(ctx, smallPath, "probe"))

	// All namespaces share one cache, so a short list waits for all objects.
	lists := startProbe(t, e.plane, http.MethodGet, smallPath+"?labelSelector=none", nil)
	startProbe(t, e.plane, http.MethodGet, smallPath+"/probe", nil)
	startProbe(t, e.plane, http.MethodPost, smallPath, object{"metadata": object{"generateName": "probe-"}})
	startProbe(t, e.plane, http.MethodGet, "/readyz", nil)
	require.NoError(t, lists.WaitForRequests(ctx, probesPerSecond))

	start := time.Now()
	require.NoError(t, fault.ReproduceIssue18667(ctx, e.local.Client(), "/read", "/skipped", "v"))
	e.waitForEvent(t, divergencelog.WatchesReset)
	harness.Eventually(t, "the reload to begin", func() bool { return lists.Failed.Load() > 0 })
	require.NoError(t, lists.WaitForRequests(ctx, 15*probesPerSecond))
	e.logActions(t, start)
	require.NoError(t, checkAllCached())
	require.NoError(t, e.plane.checkRunning())
}

// storeConfigMaps creates one ConfigMap, and copies it within etcd until there are n.
func (e *recoveryEnv) storeConfigMaps(t *testing.T, n int) {
	t.Helper()
	const batchSize = 100
	ctx, client := t.Context(), e.healthy.Client()
	// The names have the same length, so that replacing one keeps the encoding valid.
	name := func(i int) string { return fmt.Sprintf("copy-%06d", i) }
	configMap := newConfigMap()
	configMap["metadata"] = object{"name": name(0)}
	require.NoError(t, e.plane.create(ctx, "/api/v1/namespaces", churnNamespace))
	_, err := e.plane.sendWithRetry(ctx, http.MethodPost, configMapsPath, configMap, nil, http.StatusConflict)
	require.NoError(t, err)
	original, err := client.Get(ctx, configMapPrefix+name(0))
	require.NoError(t, err)

	for first := 1; first < n; first += batchSize {
		var puts []clientv3.Op
		for i := first; i < min(first+batchSize, n); i++ {
			value := strings.Replace(string(original.Kvs[0].Value), name(0), name(i), 1)
			puts = append(puts, clientv3.OpPut(configMapPrefix+name(i), value))
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		require.NoError(t, err)
	}
}

// startProbe repeats a request without retries, and logs its failures when the test ends.
func startProbe(t *testing.T, plane *controlPlane, method, path string, body any) *load.Traffic {
	var mu sync.Mutex
	var first, last time.Time
	statuses := make(map[int]int) // 0 stands for no response

	probe := load.Start(t.Context())
	probe.Timeout = 0
	probe.GoAtRate(probesPerSecond, scenarioTimeout, func(ctx context.Context, _ int) error {
		status, _, err := plane.send(ctx, method, path, body)
		if ctx.Err() != nil || (err == nil && status < http.StatusMultipleChoices) {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		last = time.Now()
		if first.IsZero() {
			first = last
		}
		statuses[status]++
		return fmt.Errorf("status %d", status)
	})
	t.Cleanup(func() {
		probe.Stop()
		t.Logf("%s %s: %d failed within %.1f s, by status %v; the slowest of the other %d took %.1f s",
			method, path, probe.Failed.Load(), last.Sub(first).Seconds(), statuses,
			probe.Succeeded.Load(), probe.Latency(1).Seconds())
	})
	return probe
}
