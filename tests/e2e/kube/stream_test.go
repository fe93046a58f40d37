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

// TestMajority_StreamFillsCacheWithoutDamagedObject starts kube-apiserver on a member that has a
// wrong digit in one of 30,000 ConfigMaps, near the end of the RangeStream that fills the cache.
func TestMajority_StreamFillsCacheWithoutDamagedObject(t *testing.T) {
	if binary.IsBefore(binary.KubernetesVersion(), "1.37.0") ||
		binary.IsBefore(binary.KubernetesEtcdVersion(), "3.7.0") {
		t.Skip("RangeStream needs kube-apiserver 1.37 and etcd 3.7; select them with KUBERNETES and ETCD")
	}
	requireKubernetes(t)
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
		stalls := harness.MonitorStalls(t, env.Cluster.Members...)
		proxy, plane := startNodeAtOnce(t, env, damaged, "--scan-interval=0")
		ctx, cancel := context.WithTimeout(t.Context(), recoveryTimeout)
		defer cancel()

		// While the cache is being filled, a get would go to etcd, but this list is refused.
		var cached struct {
			Items []struct{ Data struct{ Config string } }
		}
		_, err = plane.sendWithRetry(ctx, http.MethodGet,
			configMapsPath+"?resourceVersion=0&fieldSelector=metadata.name=settings", nil, &cached)
		require.NoError(t, err)
		require.Len(t, cached.Items, 1)
		require.Positive(t, parallax.Sum(apiServerMetrics(t, plane), "etcd_requests_total",
			`operation="listStream"`, `resource="configmaps"`), "kube-apiserver has not used RangeStream")

		status, err := proxy.Parallax.Majority(ctx)
		require.NoError(t, err)
		t.Logf("%d responses protected, %d withheld; unprotected: %v",
			status.Protected, status.Withheld, parallax.UnprotectedByReason(harness.Metrics(t, proxy.Parallax)))
		// A cache can also be right because it was filled again after the damage had been relayed.
		if got := cached.Items[0].Data.Config; got != rightSetting || status.Withheld == 0 {
			harness.SkipIfStallVoidedProtection(t, stalls, proxy.Parallax)
			t.Fatalf("the cache has %q, and %d responses were withheld", got, status.Withheld)
		}
		reported, _, err := proxy.Parallax.WaitDivergentKey(ctx, settingsKey)
		require.NoError(t, err)
		assert.Equal(t, []string{damaged.Name}, reported.Divergent)
	})
}

// putConfigMaps writes n ConfigMaps of 3 KB directly to etcd. n must be a multiple of 100.
func putConfigMaps(t *testing.T, c *cluster.Cluster, namePrefix string, n int) {
	t.Helper()
	const keysPerTxn = 100
	data := object{"config": strings.Repeat("v", 3000)}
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
