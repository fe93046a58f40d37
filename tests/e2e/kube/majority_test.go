package kube

import (
	"bytes"
	"context"
	"fmt"
	"net/http"
	"path"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestMajority_LeaseGetsNoSecondHolder(t *testing.T) {
	testMajorityPrevents(t, "second holders", (*majorityEnv).countSecondHolders)
}

func TestMajority_LosesNoUpdate(t *testing.T) {
	harness.SkipUnlessFull(t)
	testMajorityPrevents(t, "lost updates", (*majorityEnv).countLostUpdates)
}

// With one member down and another divergent, kube-apiserver fails until the comparisons are paused.
func TestMajority_PauseFileEndsOutageOfTie(t *testing.T) {
	requireKubernetes(t)
	e := startMajorityEnv(t, true)
	ctx, cancel := context.WithTimeout(t.Context(), scenarioTimeout)
	defer cancel()
	numWithheld := func() int64 {
		status, err := e.Parallax.Majority(ctx)
		require.NoError(t, err)
		return status.Withheld
	}

	down := e.Cluster.OtherMembers(e.healthy)[1]
	require.NoError(t, down.Kill())
	require.NoError(t, e.plane.create(ctx, configMapsPath, "before"))
	if n := numWithheld(); n > 0 {
		t.Fatalf("%d responses were withheld while the remaining members agreed", n)
	}

	// kube-apiserver's conditional updates could close a small gap between the revisions.
	for range 50 {
		require.NoError(t, fault.ReproduceIssue18667(ctx, e.local.Client(), "/read", "/skipped", "v"))
	}
	requests := []struct {
		method, path string
		body         any
	}{
		{http.MethodPost, configMapsPath, object{"metadata": object{"generateName": "tie-"}}},
		{http.MethodGet, configMapsPath + "/before?timeout=3s", nil},
		{http.MethodGet, "/readyz", nil},
	}
	for _, r := range requests {
		before := numWithheld()
		harness.Eventually(t, r.method+" "+r.path+" to fail", func() bool {
			status, body, err := e.plane.send(ctx, r.method, r.path, r.body)
			t.Logf("%s %s: status %d, error %v: %.200q", r.method, r.path, status, err, body)
			return status >= http.StatusInternalServerError && numWithheld() > before
		})
	}
	status, _ := harness.RunParallax(t, "status", "--admin="+e.Parallax.AdminURL)
	t.Log(status)

	require.NoError(t, e.Parallax.SetShadowPaused(ctx, true))
	start := time.Now()
	for _, r := range requests {
		_, err := e.plane.sendWithRetry(ctx, r.method, r.path, r.body, nil)
		require.NoError(t, err)
	}
	t.Logf("all requests had succeeded %.1f s after the pause", time.Since(start).Seconds())
}

// testMajorityPrevents checks that a harm occurs only without the wait for a majority.
func testMajorityPrevents(t *testing.T, harm string, count func(*majorityEnv, *testing.T) int) {
	t.Helper()
	requireKubernetes(t)
	t.Run("protected", func(t *testing.T) {
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			e := startMajorityEnv(t, true)
			stalls, startedAt := harness.MonitorStalls(t, e.Cluster.Members...), time.Now()
			n := count(e, t)
			t.Logf("%d %s", n, harm)
			if n > 0 {
				// kube-apiserver does not show when etcd answered it.
				periods := slices.Repeat([]cluster.Period{cluster.Since(startedAt)}, n)
				harness.SkipIfStallCovered(t, stalls, e.Parallax, periods...)
				t.Errorf("want no %s", harm)
			}
		})
	})
	t.Run("control", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		for i := range 10 {
			var n int
			t.Run(fmt.Sprint(i), func(t *testing.T) { n = count(startMajorityEnv(t, false), t) })
			if n > 0 {
				t.Logf("%d %s", n, harm)
				return
			}
		}
		t.Errorf("got no %s without the wait", harm)
	})
}

// A majorityEnv is a kube-apiserver whose proxy prefers the member that will skip a write.
type majorityEnv struct {
	*proxyEnv
	local, healthy *cluster.Member
	plane          *controlPlane
}

func startMajorityEnv(t *testing.T, waitsForMajority bool) *majorityEnv {
	t.Helper()
	env := harness.StartCluster(t, issue18667Options())
	leader, err := env.Cluster.Leader(t.Context())
	require.NoError(t, err)
	e := &majorityEnv{local: env.Cluster.OtherMembers(leader)[0], healthy: leader}
	flags := []string{"--failover-to-discovered"}
	if !waitsForMajority {
		// The member's wrong data reaches the caches, and kube-apiserver 1.38 cannot update an object
		// that is wrong in its cache. The reset comes too late to prevent any harm.
		flags = append(flags, optOutFlag, "--reset-watches")
	}
	e.proxyEnv = startHTTPSProxyFor(t, env, parallax.Options{
		Endpoints: []string{e.local.ClientURL},
		Flags:     flags,
		PauseFile: filepath.Join(t.TempDir(), "paused"),
	})
	if waitsForMajority {
		require.NoError(t, e.Parallax.WaitProtected(t.Context()))
	}
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	require.NoError(t, e.plane.create(t.Context(), "/api/v1/namespaces", churnNamespace))
	return e
}

// skipWrite writes a key on all members but the local one.
func (e *majorityEnv) skipWrite(t *testing.T, key, value string) {
	t.Helper()
	if e.numConns(t, e.local) == 0 {
		harness.SkipUnexposed(t, e.Parallax, "the member has no clients")
	}
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), e.local.Client(), "/read", key, value))
}

// countSecondHolders lets a candidate create a Lease that only the local member lacks. That
// member alone accepts it, after which all members have the same revision again.
func (e *majorityEnv) countSecondHolders(t *testing.T) int {
	t.Helper()
	metadata := func() object { return object{"namespace": churnNamespace, "name": "leader"} }
	first := object{"spec": object{"holderIdentity": "first"}}
	second := object{"spec": object{"holderIdentity": "second"}, "metadata": metadata()}
	leases := path.Join("/apis/coordination.k8s.io/v1/namespaces", churnNamespace, "leases")
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()

	e.skipWrite(t, path.Join("/registry/leases", churnNamespace, "leader"),
		encodeForStorage(t, "coordination.k8s.io/v1", "Lease", metadata(), first))
	status, err := e.plane.sendWithRetry(ctx, http.MethodPost, leases, second, nil, http.StatusConflict)
	require.NoError(t, err)

	// A candidate also becomes the leader if it reads its own name.
	var lease struct {
		Spec struct{ HolderIdentity string }
	}
	_, err = e.plane.sendWithRetry(ctx, http.MethodGet, path.Join(leases, "leader"), nil, &lease)
	require.NoError(t, err)
	if status != http.StatusConflict || lease.Spec.HolderIdentity != "first" {
		return 1
	}
	return 0
}

// countLostUpdates adds entries to ConfigMaps while the local member skips another write,
// and counts the acknowledged ones that the majority lacks.
func (e *majorityEnv) countLostUpdates(t *testing.T) (numLost int) {
	t.Helper()
	const numConfigMaps, updatesPerPhase = 4, 100
	ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
	defer cancel()
	updates := load.Start(ctx)
	defer updates.Stop()
	updates.Timeout = 0
	acknowledged := make([][]string, numConfigMaps)
	for i := range acknowledged {
		name := fmt.Sprint("o", i)
		require.NoError(t, e.plane.create(ctx, configMapsPath, name))
		updates.Go(time.Millisecond, func(ctx context.Context, n int) error {
			entry := fmt.Sprintf("update-%06d", n)
			err := e.addEntry(ctx, path.Join(configMapsPath, name), entry)
			if err == nil {
				acknowledged[i] = append(acknowledged[i], entry)
			}
			return err
		})
	}
	require.NoError(t, updates.WaitForRequests(ctx, updatesPerPhase))
	e.skipWrite(t, "/skipped", "v")
	harness.Eventually(t, "the member's connections to close", func() bool { return e.numConns(t, e.local) == 0 })
	require.NoError(t, updates.WaitForRequests(ctx, updatesPerPhase))
	updates.Stop()
	t.Logf("%d updates acknowledged, %d failed", updates.Succeeded.Load(), updates.Failed.Load())

	for i, entries := range acknowledged {
		resp, err := e.healthy.Client().Get(ctx, fmt.Sprint(configMapPrefix, "o", i))
		require.NoError(t, err)
		for _, entry := range entries {
			if len(resp.Kvs) == 0 || !bytes.Contains(resp.Kvs[0].Value, []byte(entry)) {
				numLost++
			}
		}
	}
	return numLost
}

// addEntry updates a ConfigMap on the condition that it is unchanged since it was read.
func (e *majorityEnv) addEntry(ctx context.Context, configMapPath, entry string) error {
	var configMap object
	if err := e.plane.get(ctx, configMapPath, &configMap); err != nil {
		return err
	}
	if configMap["data"] == nil {
		configMap["data"] = object{}
	}
	configMap["data"].(object)[entry] = ""
	_, err := e.plane.sendWithRetry(ctx, http.MethodPut, configMapPath, configMap, nil)
	return err
}
