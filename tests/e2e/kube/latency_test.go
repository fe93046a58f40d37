package kube

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestAPILatency logs the median latencies of kube-apiserver on each route to one member.
// The routes take turns, so that a busy machine affects them equally.
func TestAPILatency(t *testing.T) {
	harness.SkipUnlessFull(t)
	requireKubernetes(t)
	etcd := harness.StartCluster(t, clusterOptions()).Cluster
	local := etcd.Members[0].ClientURL
	startInstance := func(flags ...string) *proxyEnv {
		options := parallax.Options{Endpoints: []string{local}, Flags: flags}
		return startHTTPSProxyFor(t, &harness.Env{Cluster: etcd}, options)
	}
	plain, waiting := startInstance(optOutFlag), startInstance()

	var planes []*controlPlane
	for i, url := range []string{local, plain.clientURL, waiting.clientURL} {
		plane := startControlPlane(t, append(storageFlags(etcd, url), fmt.Sprint("--etcd-prefix=/registry", i)))
		require.NoError(t, plane.create(t.Context(), "/api/v1/namespaces", churnNamespace))
		for n := range 100 {
			require.NoError(t, plane.create(t.Context(), configMapsPath, fmt.Sprint("listed-", n)))
		}
		planes = append(planes, plane)
	}
	require.NoError(t, waiting.Parallax.WaitProtected(t.Context()))
	before, err := waiting.Parallax.Majority(t.Context())
	require.NoError(t, err)

	created, updated := newConfigMap(), newConfigMap()
	created["metadata"] = object{"name": "timed"}
	updated["metadata"] = object{"name": "timed", "labels": object{"updated": "true"}}
	requests := []timedRequest{
		{name: "create", method: http.MethodPost, path: configMapsPath, body: created},
		{name: "get", method: http.MethodGet, path: configMapsPath + "/timed"},
		{name: "update", method: http.MethodPut, path: configMapsPath + "/timed", body: updated},
		{name: "delete", method: http.MethodDelete, path: configMapsPath + "/timed"},
		{name: "get of an unchanged object", method: http.MethodGet, path: configMapsPath + "/listed-0"},
		{name: "list", method: http.MethodGet, path: configMapsPath},
	}
	const numRounds = 200
	durations := make([]map[string][]time.Duration, len(planes))
	for i := range planes {
		durations[i] = make(map[string][]time.Duration)
	}
	for range numRounds {
		for i, plane := range planes {
			for _, r := range requests {
				durations[i][r.name] = append(durations[i][r.name], r.measure(t, plane))
			}
		}
	}

	for _, r := range requests {
		median := func(route int) float64 {
			return 1000 * slices.Sorted(slices.Values(durations[route][r.name]))[numRounds/2].Seconds()
		}
		t.Logf("%s: %.1f ms directly, %.1f ms through Parallax without the wait, %.1f ms (%.2f times that) with it",
			r.name, median(0), median(1), median(2), median(2)/median(1))
	}
	after, err := waiting.Parallax.Majority(t.Context())
	require.NoError(t, err)
	t.Logf("%d responses were protected, and %d were not", after.Protected-before.Protected,
		after.Unprotected-before.Unprotected)
	if after.Withheld > 0 {
		t.Errorf("%d responses were withheld from a healthy cluster", after.Withheld)
	}
}

// A timedRequest is a request to kube-apiserver that must succeed.
type timedRequest struct {
	name, method, path string
	body               any
}

func (r timedRequest) measure(t *testing.T, plane *controlPlane) time.Duration {
	start := time.Now()
	_, err := plane.sendWithRetry(t.Context(), r.method, r.path, r.body, nil)
	require.NoError(t, err)
	return time.Since(start)
}
