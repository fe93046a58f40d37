package kube

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	apiRequestsPerSecond = 50
	numLoadedConfigMaps  = 50
)

// bulkKeys belong to another client than kube-apiserver. With names of 100 bytes, their deletion makes a
// watch response of over 10 MB.
var bulkKeys = load.KeySet{Prefix: "/bulk/" + strings.Repeat("k", 86) + "/", Count: 100_000}

// TestHealthyCluster_NothingIsWithheldFromAPIServer prints what maintenance and bursts cost the clients of
// kube-apiserver. It fails if Parallax withholds a response, reports a divergence, or stays unable to protect.
func TestHealthyCluster_NothingIsWithheldFromAPIServer(t *testing.T) {
	harness.SkipUnlessFull(t)
	requireKubernetes(t)
	e := startHealthyEnv(t)

	table := []string{
		"| Event | Duration | Failed requests | Median | p99 | Slowest | Protected | Unprotected |",
		"|---|---|---|---|---|---|---|---|",
	}
	defer func() { fmt.Println(strings.Join(table, "\n")) }()
	for _, event := range []struct {
		name, title string
		run         func(*testing.T)
	}{
		{"None", "None", func(*testing.T) {}},
		{"Defrag", "Each member defragments", e.defragmentEachMember},
		{"Deletion", "100,000 keys are deleted", e.deleteBulkKeys},
		{"Restart", "Each member restarts", e.restartEachMember},
		{"Burst", "100 values of 1 MB are written", e.putLargeValues},
	} {
		t.Run(event.name, func(t *testing.T) {
			table = append(table, fmt.Sprintf("| %s | %s |", event.title, e.measure(t, event.run)))
			assert.Zero(t, e.numWithheld(t), "withheld responses")
			t.Logf("the wait was active %.1f s after the measurement", e.waitUntilActive(t).Seconds())
		})
	}
	e.assertNoDivergence(t)
	require.NoError(t, e.plane.checkRunning())
}

// A healthyEnv is a kube-apiserver and another client of etcd, behind a proxy that has all members as its
// endpoints.
type healthyEnv struct {
	*proxyEnv
	plane  *controlPlane
	client *clientv3.Client
}

func startHealthyEnv(t *testing.T) *healthyEnv {
	t.Helper()
	ctx := t.Context()
	env := harness.StartCluster(t, clusterOptions())
	require.NoError(t, bulkKeys.Populate(ctx, env.Cluster.Client()))
	e := &healthyEnv{proxyEnv: startHTTPSProxyFor(t, env, parallax.Options{})}
	e.waitForFirstScan(t)

	var err error
	e.client, err = cluster.Connect([]string{e.clientURL}, e.Cluster.ClientTLS())
	require.NoError(t, err)
	t.Cleanup(func() { _ = e.client.Close() })

	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	require.NoError(t, e.plane.create(ctx, "/api/v1/namespaces", churnNamespace))
	for i := range numLoadedConfigMaps {
		require.NoError(t, e.plane.create(ctx, configMapsPath, fmt.Sprint("o", i)))
	}
	e.waitUntilActive(t)
	return e
}

// measure runs an event under a steady load, and returns the cells of its row in the table. The
// measurement includes a second of requests before the event, and five seconds of requests after it.
func (e *healthyEnv) measure(t *testing.T, event func(*testing.T)) string {
	t.Helper()
	before := harness.Metrics(t, e.Parallax)
	traffic := startTraffic(t, apiRequestsPerSecond, requestTimeout, e.sendAPIRequest)
	require.NoError(t, traffic.WaitForRequests(withRecoveryTimeout(t), apiRequestsPerSecond))
	start := time.Now()
	event(t)
	duration := time.Since(start)
	require.NoError(t, traffic.WaitForRequests(withRecoveryTimeout(t), 5*apiRequestsPerSecond))
	traffic.Finish()
	if err := traffic.Err(); err != nil {
		t.Log("first error:", err)
	}

	increase := harness.Metrics(t, e.Parallax)
	for series, value := range before {
		increase[series] -= value
	}
	t.Logf("Parallax sent the members %.0f requests to verify responses",
		parallax.Sum(increase, parallax.MemberRequestsMetric, parallax.MajorityLabel))
	failed := traffic.Failed.Load()
	millis := func(quantile float64) float64 { return 1000 * traffic.Latency(quantile).Seconds() }
	return fmt.Sprintf("%.1f s | %d of %d | %.1f ms | %.0f ms | %.0f ms | %.0f | %v",
		duration.Seconds(), failed, failed+traffic.Succeeded.Load(), millis(0.5), millis(0.99), millis(1),
		parallax.Sum(increase, parallax.MajorityResponsesMetric, `result="protected"`),
		parallax.UnprotectedByReason(increase))
}

// sendAPIRequest sends the nth request of a mix of five gets, four patches and one list, without retries.
func (e *healthyEnv) sendAPIRequest(ctx context.Context, n int) error {
	path := fmt.Sprint(configMapsPath, "/o", n/10%numLoadedConfigMaps)
	switch {
	case n%10 == 0:
		return e.plane.get(ctx, configMapsPath, new(object))
	case n%2 == 1:
		return e.plane.get(ctx, path, new(object))
	}

	// Concurrent patches of one object would conflict, and kube-apiserver would repeat them.
	path = fmt.Sprint(configMapsPath, "/o", n/2%numLoadedConfigMaps)
	status, body, err := e.plane.send(ctx, http.MethodPatch, path, object{"data": object{"time": time.Now().String()}})
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("status %d: %s", status, body)
	}
	return err
}

// waitUntilActive waits until the wait for a majority works for all voters, and returns how long that took.
func (e *healthyEnv) waitUntilActive(t *testing.T) time.Duration {
	t.Helper()
	start := time.Now()
	require.NoError(t, poll(t.Context(), "responses to be protected", func() error {
		status, err := e.Parallax.Majority(t.Context())
		if err == nil && status.State != report.MajorityActive {
			err = fmt.Errorf("the state is %q", status.State)
		}
		return err
	}))
	return time.Since(start)
}

func (e *healthyEnv) defragmentEachMember(t *testing.T) {
	for _, m := range e.Cluster.Members {
		_, err := m.Client().Defragment(withRecoveryTimeout(t), m.ClientURL)
		require.NoError(t, err)
		require.NoError(t, e.Cluster.WaitApplied(t.Context()))
	}
}

func (e *healthyEnv) deleteBulkKeys(t *testing.T) {
	require.NoError(t, e.doWithRetry(t.Context(), clientv3.OpDelete(bulkKeys.Prefix, clientv3.WithPrefix())))
}

// restartEachMember goes on to the next member as soon as the proxy reaches the previous one.
func (e *healthyEnv) restartEachMember(t *testing.T) {
	for _, m := range e.Cluster.Members {
		require.NoError(t, m.Restart(t.Context()))
		require.NoError(t, e.Cluster.WaitApplied(t.Context()))
		require.NoError(t, e.WaitMembersUp(t.Context()))
	}
}

func (e *healthyEnv) putLargeValues(t *testing.T) {
	const numWriters = 4
	values := load.KeySet{Prefix: "/large/", Count: 100, ValueSize: 1_000_000}
	var group errgroup.Group
	group.SetLimit(numWriters)
	for i := range values.Count {
		group.Go(func() error { return e.doWithRetry(t.Context(), clientv3.OpPut(values.Key(i), values.Value(i))) })
	}
	require.NoError(t, group.Wait())
}

// doWithRetry sends op through the proxy until it succeeds, because etcd can time out on a busy host.
func (e *healthyEnv) doWithRetry(ctx context.Context, op clientv3.Op) error {
	return poll(ctx, "a write of "+string(op.KeyBytes()), func() error {
		ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
		defer cancel()
		_, err := e.client.Do(ctx, op)
		return err
	})
}
