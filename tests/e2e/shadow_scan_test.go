package e2e

import (
	"fmt"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// proxyThirdMember puts a network link in front of the third member. It returns
// the endpoints of the three members, with the link's address in place of the
// third, and the link.
func proxyThirdMember(t *testing.T, c *cluster.Cluster) ([]string, *netfault.Link) {
	t.Helper()
	l := startLink(t, c.Members[2].ClientURL)
	return append(c.Endpoints()[:2:2], "http://"+l.Address), l
}

// startLink starts a network link that forwards connections to url.
func startLink(t *testing.T, url string) *netfault.Link {
	t.Helper()
	target := hostPort(url)
	_, port, _ := net.SplitHostPort(target)
	number, _ := strconv.Atoi(port)
	ip, err := loopback.Address(number)
	require.NoError(t, err)
	l, err := netfault.Listen(ip, target)
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// TestScan_ToleratesSlowMember adds 520 ms of latency to one member. The scan
// and "parallax check" must still find a divergent key on another member,
// although no client accesses that key.
func TestScan_ToleratesSlowMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	// On a busy host, the slow member may miss a page, so leave time for another pass.
	thousands := testSize(1, 5)
	lastKey := numberedKey("/cold/", thousands*1000-1)
	populateKeys(t, c, "/cold/", thousands*1000, 10)
	corruptValue(t, c, c.Members[1], lastKey)
	endpoints, link := proxyThirdMember(t, c)
	link.Set(netfault.Conditions{Delay: 260 * time.Millisecond})
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Race: true, NoClientListener: true})

	start := time.Now()
	assertKeyReported(t, p, lastKey, divergence.ChangedKey, c.Members[1])
	t.Logf("serve reported the key after %v", time.Since(start).Round(time.Millisecond))

	out, code := harness.RunParallax(t, "check", "--wait=30s", "--endpoints="+strings.Join(endpoints, ","))
	if code != 1 || !strings.Contains(out, fmt.Sprintf("in 1 of %d,001 keys", thousands)) {
		t.Errorf("exit %d\n%s", code, out)
	}
	t.Log(out)
}

// TestScan_RescansAfterEachRestart restarts a member twice within ten minutes,
// the second time with a corrupted value, which must be found. The key is then
// overwritten while a third member is down. The incident must wait for that
// member, because no voter can be spared, and close once it is back.
func TestScan_RescansAfterEachRestart(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/cold/", 100, 10)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	waitForScanRounds := func(rounds float64) {
		t.Helper()
		harness.Eventually(t, "all keys to be compared", func() bool {
			return harness.SumMetric(t, p, "parallax_scan_passes_total", `result="complete"`) >= rounds
		})
	}

	waitForScanRounds(1)
	harness.EditDB(t, c, c.Members[1], func(string) error { return nil })
	waitForScanRounds(2)
	corruptValue(t, c, c.Members[1], numberedKey("/cold/", 7))
	restartedAt := time.Now()
	assertKeyReported(t, p, numberedKey("/cold/", 7), divergence.ChangedKey, c.Members[1])
	t.Logf("reported %v after the restart", time.Since(restartedAt).Round(time.Millisecond))

	require.NoError(t, c.Members[2].Stop())
	harness.Eventually(t, "the key to be written", func() bool {
		_, err := c.Put(t.Context(), numberedKey("/cold/", 7), "anew")
		return err == nil
	})
	waitForStatus(t, p, "no_spare_voter")
	waitForMonitorPolls(t, p)
	harness.ExpectReport(t, []string{"status", "--admin=" + p.AdminURL}, 1)

	require.NoError(t, c.Members[2].Start(t.Context()))
	harness.Eventually(t, "the incident to close", func() bool { return hasVerifiedAllKeys(t, p) })
}

// TestScan_BoundsMemberHeap scans many small keys that are followed by large
// values. etcd builds a whole response before Parallax can refuse it, so a page
// size that suits the small keys would exhaust a member's memory.
func TestScan_BoundsMemberHeap(t *testing.T) {
	harness.SkipUnlessFull(t)
	const maxGrowthMiB = 250
	// The short log keeps the values out of the members' heaps.
	c := cluster.StartT(t, cluster.Options{Size: 2,
		ExtraFlags: append(shortLogFlags(binary.Etcd36), "--enable-pprof")})
	populateKeys(t, c, "/a/", 6000, 10)
	populateKeys(t, c, "/b/", 300, 1<<20)
	truncateLog(t, c)

	heapMiB := func(m *cluster.Member) float64 {
		return harness.MemberMetrics(t, c, m)["go_memstats_heap_alloc_bytes"] / (1 << 20)
	}
	baseline := make(map[*cluster.Member]float64)
	for _, m := range c.Members {
		harness.HTTPGet(t, m.ClientURL+"/debug/pprof/heap?gc=1", nil) // collects garbage
		baseline[m] = heapMiB(m)
	}

	// At the default rate, the scan of 300 MiB would take over a minute.
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(),
		Flags: []string{"--scan-max-bytes-per-second=256MiB"}})
	var growth float64
	harness.Eventually(t, "the scan to finish", func() bool {
		for _, m := range c.Members {
			growth = max(growth, heapMiB(m)-baseline[m])
		}
		return hasVerifiedAllKeys(t, p)
	})
	t.Logf("a member's heap grew by %.0f MiB", growth)
	if growth > maxGrowthMiB {
		t.Errorf("the heap grew by more than %d MiB", maxGrowthMiB)
	}
}
