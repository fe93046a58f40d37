package kube

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	nodePrefix       = "/registry/minions/"
	configMapPrefix  = "/registry/configmaps/" + churnNamespace + "/"
	deploymentPrefix = "/registry/deployments/default/"

	// lostName is the name of the Node and of the Deployment that a fault affects.
	lostName = "lost"

	updatesPerSecond = 40

	// recoveryTimeout allows for the backoff of informers and controllers.
	recoveryTimeout = 4 * time.Minute
)

var errNodeMissing = errors.New("the Node is missing")

// TestRecovery checks that a running control plane becomes correct by itself through the reset of
// its watches, and stays wrong without a reset. In each case, kube-apiserver's member lacks a Node
// and version 2 of a Deployment.
func TestRecovery(t *testing.T) {
	requireKubernetes(t)
	for _, tc := range []struct {
		name      string
		isDefault bool
		etcd      cluster.Options
		// diverge starts the control plane and injects the fault.
		diverge func(*recoveryEnv, *testing.T)
	}{
		{"behind", true, issue18667Options(), (*recoveryEnv).fallBehind},
		{"ahead", false, issue18667Options(), (*recoveryEnv).runAhead},
		{"equal", false, clusterOptions(), (*recoveryEnv).loseObjects},
		{"left", false, issue18667Options(), (*recoveryEnv).leaveBeforeDetection},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if !tc.isDefault {
				harness.SkipUnlessFull(t)
			}
			t.Run("reset", func(t *testing.T) {
				e := startRecoveryEnv(t, tc.etcd)
				tc.diverge(e, t)
				e.assertRecovers(t)
			})
			t.Run("reset without the wait", func(t *testing.T) {
				harness.SkipUnlessFull(t)
				e := startRecoveryEnv(t, tc.etcd, optOutFlag, "--reset-watches")
				tc.diverge(e, t)
				e.assertRecovers(t)
			})
			t.Run("control", func(t *testing.T) {
				e := startRecoveryEnv(t, tc.etcd, optOutFlag)
				tc.diverge(e, t)
				e.assertStaysWrong(t)
			})
		})
	}
}

// A recoveryEnv is a control plane whose proxy prefers one member, as the service on kubeadm does.
type recoveryEnv struct {
	*proxyEnv
	local, healthy *cluster.Member

	plane             *controlPlane
	nodes, configMaps *collection
	updates           *load.Traffic
}

// startRecoveryEnv starts etcd and Parallax, and waits for the first scan.
func startRecoveryEnv(t *testing.T, etcd cluster.Options, flags ...string) *recoveryEnv {
	t.Helper()
	env := harness.StartCluster(t, etcd)
	leader, err := env.Cluster.Leader(t.Context())
	require.NoError(t, err)
	e := &recoveryEnv{local: env.Cluster.OtherMembers(leader)[0], healthy: leader}
	e.put(t, nodePrefix+"other", storedNode(t, "other"))
	e.proxyEnv = startHTTPSProxyFor(t, env, parallax.Options{
		Endpoints: []string{e.local.ClientURL},
		Flags:     append(flags, "--failover-to-discovered"),
		PauseFile: filepath.Join(t.TempDir(), "paused"),
	})
	harness.Eventually(t, "the first scan", func() bool {
		return harness.SumMetric(t, e.Parallax, "parallax_scan_verdict", `verdict="consistent"`) > 0
	})
	return e
}

// startKubernetes starts the control plane, the informers and the load.
func (e *recoveryEnv) startKubernetes(t *testing.T) {
	t.Helper()
	ctx := t.Context()
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	e.plane.startControllers(t)
	require.NoError(t, e.plane.create(ctx, "/api/v1/namespaces", churnNamespace))
	e.nodes = watchCollection(t, e.plane, "", "nodes", nodePrefix)
	e.configMaps = watchCollection(t, e.plane, churnNamespace, "configmaps", configMapPrefix)
	e.put(t, deploymentPrefix+"other", storedDeployment(t, "other", 1))
	require.NoError(t, poll(ctx, "the controllers", func() error { return e.checkRollout(ctx, "other", 1) }))

	w := &workload{apiClient: e.plane.apiClient}
	e.updates = load.Start(ctx)
	t.Cleanup(e.updates.Stop)
	e.updates.Timeout = 0
	for worker := range numWorkers {
		name, configMap := fmt.Sprint("o", worker), newConfigMap()
		configMap["metadata"] = object{"name": name}
		_, err := w.sendWithRetry(ctx, http.MethodPost, configMapsPath, configMap, nil, http.StatusConflict)
		require.NoError(t, err)
		e.updates.Go(numWorkers*time.Second/updatesPerSecond, func(ctx context.Context, n int) error {
			return w.updateConfigMap(ctx, path.Join(configMapsPath, name), n+1)
		})
	}
	e.waitForUpdates(t, updatesPerSecond)
}

// startWithFirstVersion is like startKubernetes, but also rolls out version 1, and makes
// sure that all connections go to the local member.
func (e *recoveryEnv) startWithFirstVersion(t *testing.T) {
	t.Helper()
	ctx := t.Context()
	e.put(t, deploymentPrefix+lostName, storedDeployment(t, lostName, 1))
	e.startKubernetes(t)
	require.NoError(t, poll(ctx, "version 1", func() error { return e.checkRollout(ctx, lostName, 1) }))
	e.moveConnectionsToLocal(t)
}

// moveConnectionsToLocal restarts each other member that has connections. On a busy host, a slow
// probe can have sent some there.
func (e *recoveryEnv) moveConnectionsToLocal(t *testing.T) {
	t.Helper()
	ctx := t.Context()
	for _, m := range e.Cluster.OtherMembers(e.local) {
		if e.numConns(t, m) > 0 {
			require.NoError(t, m.Restart(ctx))
			require.NoError(t, e.Cluster.WaitReady(ctx))
			require.NoError(t, e.WaitMembersUp(ctx))
		}
	}
}

func (e *recoveryEnv) fallBehind(t *testing.T) {
	e.startWithFirstVersion(t)
	// Without the pause, the wait or a fast detection would keep the caches right.
	e.whilePaused(t, func() { e.skipWrites(t) })
}

func (e *recoveryEnv) runAhead(t *testing.T) {
	e.startWithFirstVersion(t)
	e.whilePaused(t, func() {
		e.skipWrites(t)
		lacksNode := clientv3.Compare(clientv3.Version(nodePrefix+lostName), "=", 0)
		for range 300 {
			_, err := e.local.Client().Txn(t.Context()).If(lacksNode).Then(clientv3.OpPut("/ahead", "v")).Commit()
			require.NoError(t, err)
		}
		e.advanceWatches(t)
	})
}

func (e *recoveryEnv) loseObjects(t *testing.T) {
	e.whilePaused(t, func() {
		e.put(t, nodePrefix+lostName, storedNode(t, lostName))
		e.put(t, deploymentPrefix+lostName, storedDeployment(t, lostName, 2))
		harness.EditDB(t, e.Cluster, e.local, func(db string) error {
			return errors.Join(fault.DeleteKey(db, nodePrefix+lostName), fault.DeleteKey(db, deploymentPrefix+lostName))
		})
		harness.Eventually(t, "new connections to reach the local member", func() bool {
			client, err := cluster.Connect([]string{e.clientURL}, e.Cluster.ClientTLS())
			require.NoError(t, err)
			resp, err := client.Get(t.Context(), "/any")
			_ = client.Close()
			return err == nil && resp.Header.MemberId == e.local.ID
		})
		e.startKubernetes(t)
	})
}

func (e *recoveryEnv) leaveBeforeDetection(t *testing.T) {
	e.startWithFirstVersion(t)
	e.whilePaused(t, func() {
		e.skipWrites(t)
		e.requireWrongCaches(t)
		require.NoError(t, e.local.Stop())
		e.waitForWritesDespiteCaches(t, 3*updatesPerSecond)
		require.NoError(t, e.local.Start(t.Context()))
		require.NoError(t, e.WaitMembersUp(t.Context()))
		if n := e.numConns(t, e.local); n > 0 {
			t.Fatalf("the local member still has %v connections", n)
		}
	})
}

// skipWrites makes the local member skip the Node and version 2, through etcd issue 18667.
func (e *recoveryEnv) skipWrites(t *testing.T) {
	t.Helper()
	skip := func(key, value string) error {
		return fault.ReproduceIssue18667(t.Context(), e.local.Client(), "/read", key, value)
	}
	require.NoError(t, skip(nodePrefix+lostName, storedNode(t, lostName)))
	require.NoError(t, skip(deploymentPrefix+lostName, storedDeployment(t, lostName, 2)))
	e.advanceWatches(t)
}

// advanceWatches writes another Node and Deployment. A watch without such later events
// would resume before the skipped writes, and receive them from the next member.
func (e *recoveryEnv) advanceWatches(t *testing.T) {
	t.Helper()
	e.put(t, nodePrefix+"other", storedNode(t, "other"))
	e.put(t, deploymentPrefix+"other", storedDeployment(t, "other", 1))
}

// whilePaused pauses the comparisons until inject has made the caches wrong.
func (e *recoveryEnv) whilePaused(t *testing.T, inject func()) {
	t.Helper()
	require.NoError(t, e.Parallax.SetShadowPaused(t.Context(), true))
	inject()
	e.requireWrongCaches(t)
	require.NoError(t, e.Parallax.SetShadowPaused(t.Context(), false))
}

func (e *recoveryEnv) requireWrongCaches(t *testing.T) {
	t.Helper()
	for name, list := range e.nodes.views {
		require.NoError(t, poll(t.Context(), "the "+name+" to lack the Node", func() error {
			err := checkHasNode(t.Context(), list)
			if err == nil {
				return wait.Permanent(errors.New("it has the Node"))
			}
			if errors.Is(err, errNodeMissing) {
				return nil
			}
			return err
		}))
	}
}

// assertRecovers logs when the Node appears in each view and when the rollout happens.
// It then stops the load, and compares all Nodes and ConfigMaps with those in etcd.
func (e *recoveryEnv) assertRecovers(t *testing.T) {
	ctx, start := t.Context(), time.Now()
	checks := map[string]func() error{
		"GET":     func() error { return e.getLostNode(ctx) },
		"rollout": func() error { return e.checkRollout(ctx, lostName, 2) },
	}
	for name, list := range e.nodes.views {
		checks[name] = func() error { return checkHasNode(ctx, list) }
	}
	var wg sync.WaitGroup
	for name, check := range checks {
		wg.Go(func() {
			if err := poll(ctx, "the "+name, check); err != nil {
				t.Error(err)
				return
			}
			t.Logf("the %s was correct after %.1f s", name, time.Since(start).Seconds())
		})
	}
	wg.Wait()
	e.waitForEvent(t, divergencelog.WatchesReset)
	e.logActions(t, start)
	harness.Eventually(t, "the Node's key to be logged", func() bool {
		_, ok := e.Parallax.DivergentKeys()[nodePrefix+lostName]
		return ok
	})

	e.waitForUpdates(t, 3*updatesPerSecond)
	e.updates.Finish()
	require.NoError(t, e.nodes.waitUntilEqual(ctx, e.healthy))
	require.NoError(t, e.configMaps.waitUntilEqual(ctx, e.healthy))
	require.NoError(t, e.updates.Err())
	require.NoError(t, e.plane.checkRunning())
}

// assertStaysWrong verifies that moving the connections corrects at most a GET.
func (e *recoveryEnv) assertStaysWrong(t *testing.T) {
	ctx := t.Context()
	e.waitForEvent(t, divergencelog.Drained)
	e.waitForWritesDespiteCaches(t, 8*updatesPerSecond) // outlasts a reset
	if servesObjectsFromCache() {
		require.ErrorContains(t, e.getLostNode(ctx), "status 404")
	} else {
		require.NoError(t, poll(ctx, "a GET of the Node", func() error { return e.getLostNode(ctx) }))
	}
	e.requireWrongCaches(t)
	if e.checkRollout(ctx, lostName, 2) == nil {
		t.Error("the rollout happened without a reset")
	}
	require.NoError(t, e.plane.waitReady(ctx))
}

func (e *recoveryEnv) getLostNode(ctx context.Context) error {
	return e.plane.get(ctx, "/api/v1/nodes/"+lostName, new(object))
}

func checkHasNode(ctx context.Context, list view) error {
	versions, err := list(ctx)
	if err == nil && versions[lostName] == "" {
		return fmt.Errorf("%w among %v", errNodeMissing, slices.Sorted(maps.Keys(versions)))
	}
	return err
}

// checkRollout returns an error unless the controllers have created all Pods of a
// version, and have seen them. Pods of other versions may remain.
func (e *recoveryEnv) checkRollout(ctx context.Context, name string, version int) error {
	var got struct {
		Status struct{ ObservedGeneration, UpdatedReplicas int }
	}
	if err := e.plane.get(ctx, "/apis/apps/v1/namespaces/default/deployments/"+name, &got); err != nil {
		return err
	}
	pods, err := e.plane.list(ctx, fmt.Sprintf("/api/v1/pods?labelSelector=app=%s,version=%d", name, version))
	if err != nil {
		return err
	}
	if got.Status.ObservedGeneration < version || min(got.Status.UpdatedReplicas, len(pods)) < replicasPerDeployment {
		return fmt.Errorf("the status is %+v, and version %d has %d Pods", got.Status, version, len(pods))
	}
	return nil
}

func (e *recoveryEnv) waitForEvent(t *testing.T, eventType divergencelog.EventType) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	_, err := e.Parallax.WaitRecord(ctx, func(r parallax.Record) bool {
		return r.Decode().Type == eventType && r.Decode().Member == e.local.Name
	})
	require.NoError(t, err)
}

func (e *recoveryEnv) logActions(t *testing.T, start time.Time) {
	t.Helper()
	for _, r := range e.Parallax.Records() {
		if event := r.Decode(); event.Type == divergencelog.Drained || event.Type == divergencelog.WatchesReset {
			t.Logf("after %.1f s, %s", r.ReceivedAt.Sub(start).Seconds(), event.Summary)
		}
	}
}

func (e *recoveryEnv) waitForUpdates(t *testing.T, n int64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()
	require.NoError(t, e.updates.WaitForRequests(ctx, n))
}

// servesObjectsFromCache reports whether kube-apiserver takes the objects for gets and updates from its
// watch cache instead of etcd.
func servesObjectsFromCache() bool { return binary.KubernetesMinorVersion() >= 38 }

// waitForWritesDespiteCaches is like waitForUpdates, for a time at which kube-apiserver's caches are
// wrong. If the updates depend on those caches, all of them may fail, so it creates n objects instead.
func (e *recoveryEnv) waitForWritesDespiteCaches(t *testing.T, n int64) {
	t.Helper()
	if !servesObjectsFromCache() {
		e.waitForUpdates(t, n)
		return
	}
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()
	creates := startTraffic(t, updatesPerSecond, harness.RequestTimeout, e.plane.createConfigMap)
	defer creates.Stop()
	require.NoError(t, creates.WaitForRequests(ctx, n))
}

func (e *recoveryEnv) put(t *testing.T, key, value string) {
	t.Helper()
	_, err := e.healthy.Client().Put(t.Context(), key, value)
	require.NoError(t, err)
}

// poll is like [wait.Until], but has a timeout and adds little load to kube-apiserver.
func poll(ctx context.Context, description string, check func() error) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	return wait.Until(ctx, description, func() error {
		err := check()
		if err != nil {
			wait.Sleep(ctx, 100*time.Millisecond)
		}
		return err
	})
}

func storedNode(t *testing.T, name string) string {
	return encodeForStorage(t, "v1", "Node", object{"name": name}, newNode())
}

func storedDeployment(t *testing.T, name string, version int) string {
	deployment := newDeployment()
	spec := deployment["spec"].(object)
	spec["selector"] = object{"matchLabels": object{"app": name}}
	spec["template"].(object)["metadata"] = object{"labels": object{"app": name, "version": fmt.Sprint(version)}}
	// Without a kubelet, no Pod becomes available.
	spec["strategy"] = object{"rollingUpdate": object{"maxSurge": "100%", "maxUnavailable": "100%"}}
	metadata := object{"namespace": "default", "name": name, "generation": version}
	return encodeForStorage(t, "apps/v1", "Deployment", metadata, deployment)
}

// encodeForStorage returns a value for etcd, from which kube-apiserver also accepts JSON.
func encodeForStorage(t *testing.T, apiVersion, kind string, metadata, obj object) string {
	t.Helper()
	metadata["uid"], metadata["creationTimestamp"] = fmt.Sprint(kind, "-", metadata["name"]), "2026-01-01T00:00:00Z"
	obj["apiVersion"], obj["kind"], obj["metadata"] = apiVersion, kind, metadata
	value, err := json.Marshal(obj)
	require.NoError(t, err)
	return string(value)
}
