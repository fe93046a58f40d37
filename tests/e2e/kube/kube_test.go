// Package kube tests Parallax between real etcd members and a real kube-apiserver with
// its controller manager and scheduler. It needs micromamba to install them.
package kube

import (
	"context"
	"errors"
	"net/http"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// scenarioTimeout allows for a busy host, and for the controllers, which delete a
// namespace one object at a time.
const scenarioTimeout = 10 * time.Minute

// TestKubeAPIServer checks that Parallax is transparent to a control plane while a member
// is killed and Parallax is restarted, and that it finds a Node that a member has lost.
func TestKubeAPIServer(t *testing.T) {
	requireKubernetes(t)

	var baseline *requestCounts // nil unless the subtest "direct" has run
	t.Run("direct", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		env := harness.StartCluster(t, clusterOptions())
		plane := startControlPlane(t, storageFlags(env.Cluster, env.Cluster.Endpoints()...))
		baseline = new(runWorkload(t, plane, env.Cluster))
	})

	runThroughProxy := func(t *testing.T, proxy *proxyEnv) *controlPlane {
		plane := startControlPlane(t, storageFlags(proxy.Cluster, proxy.clientURL))
		got := runWorkload(t, plane, proxy.Cluster, func() { proxy.restart(t) })
		proxy.assertNoDivergence(t)
		proxy.assertGuaranteesHold(t)

		// Killing a member makes some requests fail even without Parallax.
		if baseline != nil && got.failed > 2*baseline.failed+got.total/100 {
			t.Errorf("%v of %v etcd requests failed, compared with %v of %v without Parallax",
				got.failed, got.total, baseline.failed, baseline.total)
		}
		return plane
	}
	t.Run("https", func(t *testing.T) {
		proxy := startHTTPSProxy(t)
		plane := runThroughProxy(t, proxy)
		testMissingNode(t, plane, proxy)
	})
	t.Run("unix", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		runThroughProxy(t, startUnixProxy(t))
	})

	t.Run("member churn and restore", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		proxy := startHTTPSProxy(t)
		plane := startControlPlane(t, storageFlags(proxy.Cluster, proxy.clientURL))
		testMemberChurn(t, plane, proxy.Cluster)
		testRestore(t, plane, proxy.Cluster)
		proxy.assertNoDivergence(t)
	})
}

func requireKubernetes(t *testing.T) {
	t.Helper()
	_, err := binary.Kubernetes(t.Context(), "kube-apiserver")
	if errors.Is(err, exec.ErrNotFound) {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	require.NoError(t, err)
}

// clusterOptions returns the settings that kubeadm uses, with the selected version of etcd.
func clusterOptions() cluster.Options {
	return cluster.Options{Version: binary.KubernetesEtcdVersion(), TLS: true, ElectionTimeout: time.Second}
}

// issue18667Options is like clusterOptions, but for a test that makes a member skip a write through
// etcd issue 18667. etcd 3.7 has fixed that bug, so the version is always 3.6.
func issue18667Options() cluster.Options {
	options := clusterOptions()
	options.Version = binary.Etcd36
	return options
}

// runWorkload creates objects, and updates them while the etcd leader is killed and
// started again and during each extra fault. It then deletes a namespace, and verifies
// the final state.
func runWorkload(t *testing.T, plane *controlPlane, etcd *cluster.Cluster, extraFaults ...func()) requestCounts {
	ctx, cancel := context.WithTimeout(t.Context(), scenarioTimeout)
	defer cancel()
	w := &workload{apiClient: plane.apiClient, numNamespaces: 2}
	updatesBetweenFaults := int64(250)
	if testutil.IsFull() {
		w.numNamespaces, updatesBetweenFaults = 5, 1000
	}
	plane.startControllers(t)
	require.NoError(t, w.createObjects(ctx))

	// The controller manager creates a ServiceAccount for each controller when it starts, and
	// exits if one of those writes fails. There is no kubelet to restart it, so the faults
	// must wait. No Pod is scheduled until all controllers have started.
	require.NoError(t, w.waitForScheduledPod(ctx, plane))

	updates := load.Start(ctx)
	defer updates.Stop()
	updates.Timeout = 0 // an update is retried until it is acknowledged
	for worker := range numWorkers {
		updates.Go(0, w.updateOperation(worker))
	}

	leader, err := etcd.Leader(ctx)
	require.NoError(t, err)
	require.NoError(t, updates.WaitForRequests(ctx, updatesBetweenFaults))
	faults := []func(){
		func() { require.NoError(t, leader.Kill()) },
		func() { require.NoError(t, leader.Start(ctx)) },
	}
	for _, injectFault := range append(faults, extraFaults...) {
		injectFault()
		require.NoError(t, updates.WaitForRequests(ctx, updatesBetweenFaults))
	}
	updates.Finish()
	require.NoError(t, updates.Err())
	require.NoError(t, w.deleteLastNamespace(ctx))
	require.NoError(t, w.waitForControllers(ctx, plane))
	require.NoError(t, w.checkNoLostUpdates(ctx))
	require.NoError(t, plane.checkRunning())
	return countEtcdRequests(t, plane)
}

// requestCounts counts the requests that kube-apiserver has sent to etcd.
type requestCounts struct{ total, failed float64 }

func countEtcdRequests(t *testing.T, plane *controlPlane) requestCounts {
	t.Helper()
	samples := apiServerMetrics(t, plane)
	return requestCounts{
		total:  parallax.Sum(samples, "etcd_requests_total"),
		failed: parallax.Sum(samples, "etcd_request_errors_total"),
	}
}

func apiServerMetrics(t *testing.T, plane *controlPlane) map[string]float64 {
	t.Helper()
	status, body, err := plane.send(t.Context(), http.MethodGet, "/metrics", nil)
	if err != nil || status != http.StatusOK {
		t.Fatalf("GET /metrics: status %d, error %v", status, err)
	}
	samples, err := parallax.ParseMetrics(body)
	require.NoError(t, err)
	return samples
}
