package gateway

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// victimKey sorts after the other keys, so it is at the end of a list or a scan.
	victimKey = prefix + "victim"

	// The two values differ in one bit. Only one record may have goodValue.
	goodValue    = "good value"
	corruptValue = "food value"
)

// populate writes victimKey, and other keys below prefix that have size bytes in all.
func (s *site) populate(t *testing.T, size int) {
	t.Helper()
	const valueSize, keysPerTxn = 8000, 100
	keys := load.KeySet{Prefix: prefix, Count: size / valueSize, ValueSize: valueSize}
	// KeySet.Populate writes concurrently, which makes the members time out on such large values.
	for first := 0; first < keys.Count; first += keysPerTxn {
		var puts []clientv3.Op
		for i := first; i < min(first+keysPerTxn, keys.Count); i++ {
			puts = append(puts, clientv3.OpPut(keys.Key(i), keys.Value(i)))
		}
		_, err := s.leader.Client().Txn(testContext(t)).Then(puts...).Commit()
		require.NoError(t, err)
	}
	s.put(t, victimKey, goodValue)
}

// corruptVictim replaces goodValue with corruptValue on the running follower.
func (s *site) corruptVictim(t *testing.T) {
	t.Helper()
	harness.DamageRunning(t, s.follower, func(db string) (int, error) {
		return fault.Overwrite(db, goodValue, corruptValue)
	})
	resp, err := s.follower.Get(testContext(t), victimKey, 0)
	require.NoError(t, err)
	require.Equal(t, corruptValue, string(resp.Kvs[0].Value), "the value on the follower")
}

// A route is a way for clients to reach the follower.
type route string

const (
	defaultProxy route = "default flags"
	// The other routes are controls, which show that the damage would reach the client.
	proxyWithoutWait route = "no wait for a majority"
	directRoute      route = "direct"
)

// forEachRoute runs test in parallel for the default route, and with FULL=1 for the controls.
func forEachRoute(t *testing.T, test func(*testing.T, route)) {
	for _, r := range []route{defaultProxy, proxyWithoutWait, directRoute} {
		t.Run(string(r), func(t *testing.T) {
			if r != defaultProxy {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			test(t, r)
		})
	}
}

// open returns the URL for the route's clients, and a proxy that has finished its first scan, unless the
// route is direct.
func (r route) open(t *testing.T, s *site) (url string, p *parallax.Process) {
	t.Helper()
	switch r {
	case directRoute:
		return s.follower.ClientURL, nil
	case proxyWithoutWait:
		p = s.launchProxy(t, parallax.Options{Flags: []string{"--wait-for-majority=false"}})
	default:
		p = s.startProxy(t, parallax.Options{})
	}
	harness.WaitForCompleteScan(t, p)
	return p.ClientURL, p
}

// requireOutcome requires that a proxy with default flags has delivered no corrupt value and drained the
// follower, and that a control has delivered the corrupt value.
func (r route) requireOutcome(t *testing.T, p *parallax.Process, values []string) {
	t.Helper()
	numCorrupt := 0
	for _, value := range values {
		if value != goodValue {
			numCorrupt++
		}
	}
	t.Logf("%d of %d responses had the corrupt value", numCorrupt, len(values))
	if r != defaultProxy {
		require.Positive(t, numCorrupt, "corrupt responses")
		return
	}
	t.Logf("%d responses were protected and %d withheld; unprotected: %v", countResponses(t, p, protectedLabel),
		countResponses(t, p, withheldLabel), parallax.UnprotectedByReason(harness.Metrics(t, p)))
	require.Zero(t, numCorrupt, "corrupt responses")
	waitForDrain(t, p)
}

var listRequest = &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)}

// list returns the JSON of all records below prefix. Parsing it would take more CPU time than the rest of a test.
func (c *client) list(ctx context.Context) ([]byte, error) {
	body, err := c.post(ctx, "kv/range", listRequest)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(body)
}

// listVictim lists prefix, and returns the value of victimKey. It repeats the call until the whole response
// has arrived, because a withheld response closes the connection. It may be called on any goroutine.
func (c *client) listVictim(t *testing.T) string {
	ctx := testContext(t)
	var text []byte
	err := wait.Until(ctx, "a list", func() (err error) {
		text, err = c.list(ctx)
		return err
	})
	for _, value := range []string{corruptValue, goodValue} {
		if bytes.Contains(text, []byte(`"`+encode(value)+`"`)) {
			return value
		}
	}
	t.Errorf("got no list with the key; the error is %v", err)
	return ""
}

// TestList_HidesCorruptValue lists more JSON than Parallax could buffer. APISIX's workers all list the same
// keys at once after a reload.
func TestList_HidesCorruptValue(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ numClients, mebibytes int }{{16, 3}, {1, 9}} {
		for _, proto := range protocols {
			t.Run(fmt.Sprintf("%dx%d MiB,%s", tc.numClients, tc.mebibytes, proto), func(t *testing.T) {
				if proto == http2 {
					harness.SkipUnlessFull(t)
				}
				t.Parallel()
				forEachRoute(t, func(t *testing.T, r route) {
					if proto == http2 && r != defaultProxy {
						t.Skip("the controls do not depend on the protocol")
					}
					s := startSite(t, proto.clusterOptions())
					s.populate(t, tc.mebibytes<<20)
					url, p := r.open(t, s)
					s.corruptVictim(t)

					values := make([]string, tc.numClients)
					var wg sync.WaitGroup
					for i := range values {
						c := s.newClient(t, url, proto)
						wg.Go(func() { values[i] = c.listVictim(t) })
					}
					wg.Wait()
					r.requireOutcome(t, p, values)
				})
			})
		}
	}
}

// TestLargeList_IsVerifiedInBoundedMemory is not parallel, because it measures the proxy. Each protocol has its
// own proxy, so that neither list profits from the other's heap or from the claims that the other has confirmed.
func TestLargeList_IsVerifiedInBoundedMemory(t *testing.T) {
	harness.SkipUnlessFull(t)
	for _, megabytes := range []int{5, 50, 200} {
		t.Run(fmt.Sprint(megabytes, " MB"), func(t *testing.T) {
			s := startSite(t, cluster.Options{})
			s.populate(t, megabytes*1e6)
			jsonProxy, grpcProxy := s.startProxy(t, parallax.Options{}), s.startProxy(t, parallax.Options{})
			harness.WaitForCompleteScan(t, jsonProxy)
			harness.WaitForCompleteScan(t, grpcProxy)
			c := s.newClient(t, jsonProxy.ClientURL, http1)
			kv := pb.NewKVClient(s.newGRPCClient(t, grpcProxy.ClientURL, "").conn)

			grpcPeak := measureList(t, "gRPC", grpcProxy, func() error {
				_, err := kv.Range(testContext(t), listRequest, grpc.MaxCallRecvMsgSize(1<<30))
				return err
			})
			require.NoError(t, grpcProxy.Close())
			jsonPeak := measureList(t, "the gateway", jsonProxy, func() error {
				_, err := c.list(testContext(t))
				return err
			})
			assert.Equal(t, 1, countResponses(t, jsonProxy, protectedLabel), "protected responses")
			// The margin allows for the timing of the garbage collector.
			assert.Less(t, jsonPeak, grpcPeak+32<<20, "the peak memory in bytes")

			s.corruptVictim(t)
			defaultProxy.requireOutcome(t, jsonProxy, []string{c.listVictim(t)})
		})
	}
}

// measureList logs what one list costs p, and returns the peak memory in bytes.
func measureList(t *testing.T, name string, p *parallax.Process, list func() error) (peak int64) {
	t.Helper()
	require.NoError(t, process.ResetPeakMemory(p.PID()))
	idle := harness.MemoryUsage(t, p).RSS
	cpuBefore, err := process.CPU(p.PID())
	require.NoError(t, err)

	start := time.Now()
	require.NoError(t, list())
	elapsed := time.Since(start)

	cpu, err := process.CPU(p.PID())
	require.NoError(t, err)
	peak = harness.MemoryUsage(t, p).Peak
	t.Logf("%s: %v, %v of the proxy's CPU, %d MiB before and %d MiB at the peak; protected: %d; unprotected: %v",
		name, elapsed.Round(time.Millisecond), (cpu - cpuBefore).Round(time.Millisecond), idle>>20, peak>>20,
		countResponses(t, p, protectedLabel), parallax.UnprotectedByReason(harness.Metrics(t, p)))
	return peak
}
