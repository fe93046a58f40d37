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

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	configMapBytes = 3000

	// While the cache is being filled, a get would go to etcd, but this list is refused.
	cachedSettingsPath = configMapsPath + "?resourceVersion=0&fieldSelector=metadata.name=settings"
)

// TestMajority_StreamFillsCacheWithoutDamagedObject starts kube-apiserver on a member that has a
// wrong digit in one of 30,000 ConfigMaps, near the end of the RangeStream that fills the cache.
func TestMajority_StreamFillsCacheWithoutDamagedObject(t *testing.T) {
	requireRangeStream(t)
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		options := clusterOptions()
		options.RemoteRoundTrip = 60 * time.Millisecond
		env := harness.StartCluster(t, options)
		damaged := env.Cluster.Members[0]
		putConfigMaps(t, env.Cluster, "before", 29_000)
		putConfigMaps(t, env.Cluster, "trailing", 1000)
		_, err := env.Cluster.Put(t.Context(), settingsKey, storedSettings(t, rightSetting))
		require.NoError(t, err)
		harness.EditDB(t, env.Cluster, damaged, func(db string) error {
			return fault.ChangeValue(db, settingsKey, storedSettings(t, wrongSetting))
		})
		stalls, startedAt := harness.MonitorStalls(t, env.Cluster.Members...), time.Now()
		proxy, plane := startNodeAtOnce(t, env, damaged, "--scan-interval=0")
		ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
		defer cancel()

		var cached struct {
			Items []struct{ Data struct{ Config string } }
		}
		_, err = plane.sendWithRetry(ctx, http.MethodGet, cachedSettingsPath, nil, &cached)
		require.NoError(t, err)
		require.Len(t, cached.Items, 1)
		cacheFill := cluster.Since(startedAt)
		requireStreamedConfigMaps(t, plane)

		status, err := proxy.Parallax.Majority(ctx)
		require.NoError(t, err)
		t.Logf("%d responses protected, %d withheld; unprotected: %v",
			status.Protected, status.Withheld, parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax)))
		// A cache can also be right because it was filled again after the damage had been relayed.
		if got := cached.Items[0].Data.Config; got != rightSetting || status.Withheld == 0 {
			harness.SkipIfStallCovered(t, stalls, proxy.Parallax, cacheFill)
			t.Fatalf("the cache has %q, and %d responses were withheld", got, status.Withheld)
		}
		reported, _, err := proxy.Parallax.WaitDivergentKey(ctx, settingsKey)
		require.NoError(t, err)
		assert.Equal(t, []string{damaged.Name}, reported.Divergent)
	})
}

// TestMajority_VerifiesCacheFill prints a lower bound on the verified share of a cache fill, with
// peers 30 ms away. Only ConfigMaps go through the proxy. The bound assumes that each unprotected
// response, even a count, was a message of the largest size.
func TestMajority_VerifiesCacheFill(t *testing.T) {
	const numConfigMaps, maxMessageBytes = 60_000, 1536 << 10 // etcd's default --max-request-bytes
	requireRangeStream(t)
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		options := clusterOptions()
		options.RemoteRoundTrip = 30 * time.Millisecond
		env := harness.StartCluster(t, options)
		local := env.Cluster.Members[0]
		putConfigMaps(t, env.Cluster, "cached", numConfigMaps)
		proxy := startHTTPSProxyFor(t, env, parallax.Options{
			Endpoints: []string{local.ClientURL},
			Flags:     []string{"--failover-to-discovered"},
		})
		require.NoError(t, proxy.Parallax.WaitProtected(t.Context()))
		stalls, startedAt := harness.MonitorStalls(t, env.Cluster.Members...), time.Now()
		plane := startControlPlane(t, append(storageFlags(env.Cluster, local.ClientURL),
			"--etcd-servers-overrides=/configmaps#"+proxy.clientURL))

		ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
		defer cancel()
		_, err := plane.sendWithRetry(ctx, http.MethodGet, cachedSettingsPath, nil, new(object))
		require.NoError(t, err)
		cacheFill := cluster.Since(startedAt)
		requireStreamedConfigMaps(t, plane)

		status, err := proxy.Parallax.Majority(ctx)
		require.NoError(t, err)
		percent := 100 - 100*float64(status.Unprotected*maxMessageBytes)/(numConfigMaps*configMapBytes)
		t.Logf("at least %.1f%% verified: %d responses protected; unprotected: %v",
			percent, status.Protected, parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax)))
		require.Greater(t, status.Protected+status.Unprotected, int64(numConfigMaps*configMapBytes/maxMessageBytes))
		if percent < 95 {
			harness.SkipIfStallCovered(t, stalls, proxy.Parallax, cacheFill)
			t.Fatal("want at least 95%")
		}
	})
}

func requireRangeStream(t *testing.T) {
	t.Helper()
	if binary.KubernetesMinorVersion() < 37 || binary.IsBefore(binary.KubernetesEtcdVersion(), "3.7.0") {
		t.Skip("RangeStream needs kube-apiserver 1.37 and etcd 3.7; select them with KUBERNETES and ETCD")
	}
	requireKubernetes(t)
}

func requireStreamedConfigMaps(t *testing.T, plane *controlPlane) {
	t.Helper()
	require.Positive(t, parallax.Sum(apiServerMetrics(t, plane), "etcd_requests_total",
		`operation="listStream"`, `resource="configmaps"`), "kube-apiserver has not used RangeStream")
}

// putConfigMaps writes n ConfigMaps of 3 KB directly to etcd. n must be a multiple of 100.
func putConfigMaps(t *testing.T, c *cluster.Cluster, namePrefix string, n int) {
	t.Helper()
	const keysPerTxn = 100
	data := object{"config": strings.Repeat("v", configMapBytes)}
	for first := 0; first < n; first += keysPerTxn {
		var puts []clientv3.Op
		for i := first; i < first+keysPerTxn; i++ {
			name := fmt.Sprintf("%s-%05d", namePrefix, i)
			value := encodeForStorage(t, "v1", "ConfigMap",
				object{"namespace": churnNamespace, "name": name}, object{"data": data})
			puts = append(puts, clientv3.OpPut(configMapPrefix+name, value))
		}
		_, err := c.Client().Txn(t.Context()).Then(puts...).Commit()
		require.NoError(t, err)
	}
}
