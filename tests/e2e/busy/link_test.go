package busy

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// A neighbor writes 16 Mbit/s directly to the members. The proxy's three watches would thus need 48 Mbit/s.
const (
	neighborValueSize       = 100_000
	neighborWritesPerSecond = 20
)

// A route is a way from the clients to the members on the other side of the link.
type route string

const (
	throughProxy route = "defaults"

	// These two are the controls. They protect nothing, so the tests only log their figures.
	withoutWait route = "without the wait"
	direct      route = "direct"
)

// TestFullLink_LosesNoWrite has a member skip a write while the proxy's watches do not fit through the link.
func TestFullLink_LosesNoWrite(t *testing.T) {
	t.Parallel()
	forEachLink(t, func(t *testing.T, s *linkSite) {
		// The watches fall behind, restart, pause and try again. The fault may come in any of these states.
		neighbor := s.fillLink(t, neighborWritesPerSecond+rand.N(9*neighborWritesPerSecond))
		if !s.load.IsConnectedTo(t.Context(), s.follower.ID) {
			s.assertInRotation(t, s.cluster.Members)
			t.Skipf("%s has no writers", s.follower.Name)
		}

		skippedAt := skipWrite(t, s.follower)
		if s.route != direct {
			waitForDrain(t, s.proxy, s.follower, skippedAt)
		}
		waitForRequests(t, neighbor, 2*neighborWritesPerSecond)
		waitForResponses(t, s.load, 10)
		t.Logf("after the skipped write: %s", s.stopwatch.lap())
		harm := finishLoad(t, s.load)
		if s.route != throughProxy {
			return
		}

		t.Log(describeProtection(harness.Metrics(t, s.proxy)))
		harness.SkipIfStallCoveredWrites(t, s.stalls, s.proxy, harm.LostWriteTimes...)
		assert.Zero(t, harm.LostWrites, "lost writes")
		s.assertInRotation(t, s.cluster.OtherMembers(s.follower))
	})
}

// TestFullLink_PausesWatchesInsteadOfDrainingMembers fills the link to a healthy cluster.
func TestFullLink_PausesWatchesInsteadOfDrainingMembers(t *testing.T) {
	t.Parallel()
	forEachLink(t, func(t *testing.T, s *linkSite) {
		neighbor := s.fillLink(t, 10*neighborWritesPerSecond)
		if s.route != throughProxy {
			return
		}

		if testutil.IsFull() {
			// The first seconds are the worst, because the pauses between the watches are still short.
			waitForRequests(t, neighbor, 30*neighborWritesPerSecond)
			t.Logf("later: %s", s.stopwatch.lap())
		}

		samples := harness.Metrics(t, s.proxy)
		t.Log(describeProtection(samples))
		assert.Zero(t, parallax.Sum(samples, parallax.MajorityResponsesMetric, `result="withheld"`),
			"withheld responses")
		assert.Empty(t, s.proxy.Records(), "events in the divergence log")
		s.assertInRotation(t, s.cluster.Members)
		harness.Eventually(t, "the status to say that a watch is paused", func() bool {
			return slices.ContainsFunc(harness.StatusReport(t, s.proxy).Warnings, func(n report.Notice) bool {
				return strings.Contains(n.Message, "cannot keep up")
			})
		})
	})
}

// forEachLink runs test with the default flags behind a link of 20 Mbit/s. FULL=1 adds two speeds and the controls.
func forEachLink(t *testing.T, test func(*testing.T, *linkSite)) {
	testutil.RequireProgram(t, "tc")
	speeds, routes := []int{20}, []route{throughProxy}
	if testutil.IsFull() {
		speeds, routes = []int{10, 20, 35}, []route{throughProxy, withoutWait, direct}
	}
	for _, megabits := range speeds {
		for _, route := range routes {
			t.Run(fmt.Sprintf("%d Mbit %s", megabits, route), func(t *testing.T) {
				if !harness.InOwnNetwork(t) {
					return
				}
				limitLink(t, megabits)
				harness.RepeatIfSkipped(t, func(t *testing.T) { test(t, startLinkSite(t, route)) })
			})
		}
	}
}

// farIP is the members' address for whoever is on the other side of the link. Raft, the neighbor and the test itself
// use the members' usual addresses, which have no limit.
const farIP = "127.0.0.2"

// limitLink limits the traffic to and from farIP to the given Mbit/s in each direction. The test must run in
// [harness.InOwnNetwork].
func limitLink(t *testing.T, megabits int) {
	t.Helper()
	// htb only sorts the packets, and lets those pass that match no filter.
	script := "ip link set lo mtu 1500; tc qdisc add dev lo root handle 1: htb\n"
	for i, direction := range []string{"src", "dst"} {
		script += fmt.Sprintf(`tc class add dev lo parent 1: classid 1:%[1]d htb rate 10gbit quantum 1500
			tc qdisc add dev lo parent 1:%[1]d tbf rate %[2]dmbit burst 32kb latency 50ms
			tc filter add dev lo parent 1: protocol ip u32 match ip %[3]s %[4]s flowid 1:%[1]d
			`, i+1, megabits, direction, farIP)
	}
	out, err := exec.CommandContext(t.Context(), "sh", "-ec", script).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// farURL returns the URL at which m is reached through the link.
func farURL(m *cluster.Member) string {
	address := netip.MustParseAddrPort(strings.TrimPrefix(m.ClientURL, "http://"))
	return loopback.URL("http", farIP, int(address.Port()))
}

// A linkSite has a cluster on one side of the link, and eight clients with their proxy on the other side.
type linkSite struct {
	route     route
	cluster   *cluster.Cluster
	follower  *cluster.Member // serves some of the clients, or all of them on the direct route
	stalls    *cluster.StallMonitor
	load      *load.Conditional
	stopwatch *stopwatch

	// These are nil on the direct route.
	proxy          *parallax.Process
	stopExclusions func() []string // see recordExclusions
}

func startLinkSite(t *testing.T, route route) *linkSite {
	t.Helper()
	s := &linkSite{route: route, stopwatch: newStopwatch()}
	var farURLs []string
	s.cluster, s.follower = startCluster(t, func(m *cluster.Member) error {
		url := farURL(m)
		m.Flags = []string{"--listen-client-urls=" + m.ClientURL + "," + url, "--advertise-client-urls=" + url}
		farURLs = append(farURLs, url)
		return nil
	})

	switch route {
	case throughProxy:
		s.proxy = startProxy(t, farURLs)
		require.NoError(t, s.proxy.WaitProtected(t.Context()))
	case withoutWait:
		s.proxy = startProxy(t, farURLs, "--wait-for-majority=false")
	}
	endpoint := farURL(s.follower)
	if route != direct {
		endpoint = s.proxy.ClientURL
	}

	s.stalls = harness.MonitorStalls(t, s.cluster.Members...)
	s.load = startLoadOn(t, s.follower, endpoint, load.ConditionalOptions{
		Reference: s.cluster.OtherMembers(s.follower)[0].Client(), DialOptions: s.stopwatch.dialOptions(),
		Clients: 8, WritesPerSecond: 100, MaxInFlight: 8,
	})
	if route != direct {
		s.stopExclusions = recordExclusions(t, s.proxy)
	}
	s.stopwatch.lap()
	waitForResponses(t, s.load, 100)
	t.Logf("without the neighbor: %s", s.stopwatch.lap())
	return s
}

// fillLink starts the neighbor, and waits for its first numWrites writes. It keeps writing until the test ends.
func (s *linkSite) fillLink(t *testing.T, numWrites int) (neighbor *load.Traffic) {
	t.Helper()
	client, value := s.cluster.OtherMembers(s.follower)[0].Client(), strings.Repeat("v", neighborValueSize)
	neighbor = load.Start(t.Context())
	t.Cleanup(neighbor.Stop)
	neighbor.MaxInFlight = neighborWritesPerSecond
	neighbor.GoAtRate(neighborWritesPerSecond, load.Forever, func(ctx context.Context, _ int) error {
		_, err := client.Put(ctx, "/neighbor", value)
		return err
	})
	waitForRequests(t, neighbor, numWrites)
	t.Logf("with the neighbor: %s", s.stopwatch.lap())
	return neighbor
}

// assertInRotation fails the test if the proxy has drained or avoided one of the members since the load began.
func (s *linkSite) assertInRotation(t *testing.T, members []*cluster.Member) {
	t.Helper()
	if s.route != throughProxy {
		return
	}
	var wrong []string
	for _, series := range s.stopExclusions() {
		if slices.ContainsFunc(members, func(m *cluster.Member) bool { return strings.Contains(series, farURL(m)) }) {
			wrong = append(wrong, series)
		}
	}
	if len(wrong) > 0 && !t.Failed() {
		t.Logf("out of rotation: %v", wrong)
		harness.SkipIfStalled(t, s.stalls, failOpenStall)
	}
	assert.Empty(t, wrong, "healthy members that were drained or out of rotation")
}

// recordExclusions scrapes p until stop is called, which returns each series that showed a drain or an exclusion.
// The log would not do, because it omits an exclusion that affects only new connections.
func recordExclusions(t *testing.T, p *parallax.Process) (stop func() []string) {
	seen := map[string]bool{}
	record := func(samples map[string]float64) {
		for series, value := range samples {
			if value > 0 && (strings.HasPrefix(series, "parallax_endpoint_excluded_since_timestamp_seconds{") ||
				strings.HasPrefix(series, "parallax_proxy_connections_drained_total{")) {
				seen[series] = true
			}
		}
	}
	scraper := load.Start(t.Context())
	t.Cleanup(scraper.Stop)
	scraper.Go(250*time.Millisecond, func(ctx context.Context, _ int) error {
		samples, err := p.Metrics(ctx)
		record(samples)
		return err
	})
	return func() []string {
		scraper.Stop()
		record(harness.Metrics(t, p))
		return slices.Sorted(maps.Keys(seen))
	}
}
