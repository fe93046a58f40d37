package e2e

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	nameMovedMetric  = "parallax_moved_endpoints"
	nameMovedWarning = "host name no longer resolves to the etcd server in use"

	// nameMovedDelay is a little more than Parallax needs to report a name: three lookups,
	// 30 seconds apart.
	nameMovedDelay = 100 * time.Second

	// namedPort is the client port of every member that has a host name.
	namedPort = 2379
)

// TestDNS changes the answers for the host names in --endpoints. Each scenario spends most
// of its time waiting for Parallax's lookups, so they all run at once, each in its own zone.
//
// The scenarios run in a child process, so -run cannot select them.
func TestDNS(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) {
		return
	}
	harness.ParallaxPath(t) // build it once, or each scenario would wait for its own build

	scenarios := []struct {
		name       string // also the name of the zone
		isFullOnly bool
		run        func(*testing.T, *dnsZone)
	}{
		{name: "all-names-restored", run: nameMove{numNames: 3}.run},
		{name: "all-names-cloned", run: nameMove{numNames: 3, isClone: true}.run, isFullOnly: true},
		{name: "one-name-restored", run: nameMove{numNames: 1}.run, isFullOnly: true},
		{name: "one-name-cloned", run: nameMove{numNames: 1, isClone: true}.run},
		{name: "second-cluster-added", run: testSecondClusterInAnswers, isFullOnly: true},
		{name: "pod-restart", run: testPodRestart},
		{name: "reused-address", run: testReusedAddress},
		{name: "old-and-new-address", run: testOldAndNewAddress, isFullOnly: true},
		{name: "dual-stack", run: testDualStack, isFullOnly: true},
		{name: "rotating-order", run: rotatingName{addressesPerAnswer: 3}.run, isFullOnly: true},
		{name: "rotating-address", run: rotatingName{addressesPerAnswer: 1}.run},
		{name: "silent-nameserver", run: testSilentNameserver},
	}

	zones := make(map[string]*dnsZone)
	for _, s := range scenarios {
		zones[s.name] = &dnsZone{name: s.name, records: make(map[string]*dnsRecord)}
	}
	serveZones(t, zones)

	subtests := harness.NewSubtests(t, len(scenarios))
	defer subtests.Wait()
	for _, s := range scenarios {
		subtests.Go(s.name, func(t *testing.T) {
			if s.isFullOnly {
				harness.SkipUnlessFull(t)
			}
			s.run(t, zones[s.name])
		})
	}
}

// A nameMove restores a backup on new hosts, and points names there while the old cluster
// runs. The new cluster must get no write, and every instance must report the names. If all
// names have moved, clients must follow them once the old cluster has stopped.
type nameMove struct {
	numNames int
	isClone  bool // the new cluster has the cluster ID and the member IDs of the old one
}

func (move nameMove) run(t *testing.T, zone *dnsZone) {
	old := startNamedCluster(t, zone)
	restored := startRestoredCluster(t, zone, old, move.isClone)
	proxies := []*parallax.Process{
		startNamedParallax(t, zone, old, parallax.Options{}),
		startNamedParallax(t, zone, old, parallax.Options{Flags: []string{noWaitFlag}}),
	}
	observer := startNamedParallax(t, zone, old, parallax.Options{NoClientListener: true})
	instances := append([]*parallax.Process{observer}, proxies...)
	var writers []*load.Traffic
	for _, p := range proxies {
		writers = append(writers, startLongLivedWriter(t, p), startReconnectingWriter(t, p))
	}
	waitForWrites(t, writers...)

	movedAt := time.Now()
	for _, m := range restored.Members[:move.numNames] {
		zone.set(m.Name, clientAddress(m).Addr())
	}
	for _, p := range instances {
		// This takes too long for the timeout and the polling rate of harness.Eventually.
		for harness.SumMetric(t, p, nameMovedMetric) < float64(move.numNames) {
			require.Zero(t, numWrittenKeys(t, restored), "writes that reached the new cluster")
			require.Less(t, time.Since(movedAt), nameMovedDelay+harness.WaitTimeout, "the move was not reported")
			wait.Sleep(t.Context(), time.Second)
		}
	}
	t.Logf("all instances reported the move within %v", time.Since(movedAt).Round(time.Second))
	for _, p := range instances {
		for i, m := range old.Members[:move.numNames] {
			assertMoveReported(t, p, zone.url(m.Name), m, restored.Members[i])
		}
		assert.Len(t, nameMovedNotices(t, p), move.numNames)
		assert.Equal(t, move.numNames, int(harness.SumMetric(t, p, nameMovedMetric)))
		harness.AssertNoDivergence(t, p)
	}
	waitForWrites(t, writers...)
	require.Zero(t, numWrittenKeys(t, restored), "writes that reached the new cluster")

	if move.numNames < len(old.Members) {
		return
	}
	killTogether(t, old, instances)
	stoppedAt := time.Now()
	waitForWrites(t, writers...)
	t.Logf("all clients had followed the names after %v", time.Since(stoppedAt).Round(time.Second))
	assert.NotZero(t, numWrittenKeys(t, restored), "writes that reached the new cluster")
	for _, p := range instances {
		harness.Eventually(t, "the report of the move to end", func() bool {
			return harness.SumMetric(t, p, nameMovedMetric) == 0 && len(nameMovedNotices(t, p)) == 0
		})
	}
}

// killTogether kills all members of c, so that no instance can reach a new server at the name of
// one member while the other two still seem to have a quorum. It would reject the new cluster
// for having run alongside c.
func killTogether(t *testing.T, c *cluster.Cluster, instances []*parallax.Process) {
	t.Helper()
	// A probe keeps its connection to a paused member for several seconds.
	for _, m := range c.Members {
		require.NoError(t, m.Pause())
	}
	for _, p := range instances {
		harness.Eventually(t, "Parallax to lose the old members", func() bool {
			samples := harness.Metrics(t, p)
			return parallax.Sum(samples, "parallax_member_up") == 0 || parallax.Sum(samples, nameMovedMetric) == 0
		})
	}
	for _, m := range c.Members {
		require.NoError(t, m.Kill())
	}
}

// assertMoveReported checks that the log and the status of p say that url has moved from one
// member to another.
func assertMoveReported(t *testing.T, p *parallax.Process, url string, from, to *cluster.Member) {
	t.Helper()
	oldIP, newIP := clientAddress(from).Addr().String(), clientAddress(to).Addr().String()
	waitForLogLine(t, p, nameMovedWarning, url, oldIP, newIP)
	harness.Eventually(t, "a notice with "+url+" and both addresses", func() bool {
		return slices.ContainsFunc(nameMovedNotices(t, p), func(n report.Notice) bool {
			return strings.Contains(n.Message, url) &&
				strings.Contains(n.Message, oldIP) && strings.Contains(n.Message, newIP)
		})
	})
}

// testSecondClusterInAnswers puts the address of a restored member first in each answer. The
// names still include the old members, so they have not moved, and clients must stay.
func testSecondClusterInAnswers(t *testing.T, zone *dnsZone) {
	old := startNamedCluster(t, zone)
	restored := startRestoredCluster(t, zone, old, false)
	p := startNamedParallax(t, zone, old, parallax.Options{})
	for i, m := range old.Members {
		zone.set(m.Name, clientAddress(restored.Members[i]).Addr(), clientAddress(m).Addr())
	}
	assertSteady(t, zone, old, p)
	assert.Zero(t, numWrittenKeys(t, restored), "writes that reached the new cluster")
}

// testPodRestart restarts a member at a new address. Its name follows only after the restart.
func testPodRestart(t *testing.T, zone *dnsZone) {
	c := startNamedCluster(t, zone)
	p := startNamedParallax(t, zone, c, parallax.Options{})
	m := pickFollower(t, c)
	restartAtNewAddress(t, m)
	zone.set(m.Name, clientAddress(m).Addr())
	assertSteady(t, zone, c, p)
	assertFailover(t, c, p)
}

// testReusedAddress gives m3's old address to m2 while DNS is stale, so that m3's name leads to m2.
// That server never stops, but the probes and the clients must leave it once DNS is right.
func testReusedAddress(t *testing.T, zone *dnsZone) {
	c := startNamedCluster(t, zone)
	p := startNamedParallax(t, zone, c, parallax.Options{})
	m2, m3 := c.Members[1], c.Members[2]
	numConnsUnderName := func(m *cluster.Member) float64 {
		label := fmt.Sprintf("etcd_endpoint=%q", zone.url(m.Name))
		return harness.SumMetric(t, p, "parallax_proxy_member_connections", label)
	}

	reusedURL := m3.ClientURL
	restartAtNewAddress(t, m3)
	restartAtURL(t, m2, reusedURL)
	client := connectToMember(t, p, m2)
	require.NotZero(t, numConnsUnderName(m3), "connections under m3's name")

	zone.set(m2.Name, clientAddress(m2).Addr())
	zone.set(m3.Name, clientAddress(m3).Addr())
	require.NoError(t, connectToMember(t, p, m3).Close())

	// If the client stayed on m2 under m3's name, a drain of m2 would miss it.
	harness.Eventually(t, "the client to use a member under that member's own name", func() bool {
		id, err := servingMemberID(t.Context(), client)
		return err == nil && !slices.ContainsFunc(c.Members, func(m *cluster.Member) bool {
			return m.ID != id && numConnsUnderName(m) > 0
		})
	})
	assertHealthyStatus(t, p)
	assertNoFalseAlarm(t, p)
}

// testOldAndNewAddress is like testPodRestart, but the dead address stays first in the answer.
func testOldAndNewAddress(t *testing.T, zone *dnsZone) {
	c := startNamedCluster(t, zone)
	p := startNamedParallax(t, zone, c, parallax.Options{})
	m := pickFollower(t, c)
	oldIP := clientAddress(m).Addr()
	restartAtNewAddress(t, m)
	zone.set(m.Name, oldIP, clientAddress(m).Addr())
	assertSteady(t, zone, c, p)
	assertFailover(t, c, p)
}

// testDualStack gives each name an A and an AAAA record. m1 listens only on IPv4, and the
// other members listen on both addresses.
func testDualStack(t *testing.T, zone *dnsZone) {
	if _, err := os.Stat("/proc/net/if_inet6"); err != nil {
		testutil.MissingPrerequisite(t, "IPv6: %v", err)
	}
	c := startNamedCluster(t, zone)
	for i, m := range c.Members {
		ipv6 := netip.MustParseAddr(fmt.Sprintf("fd00::%d", i+1))
		mustRun(t, "ip", "address", "add", ipv6.String(), "dev", "lo", "nodad")
		zone.set(m.Name, clientAddress(m).Addr(), ipv6)
		if i > 0 {
			ipv6URL := loopback.URL("http", ipv6.String(), namedPort)
			m.Flags = append(m.Flags, "--listen-client-urls="+m.ClientURL+","+ipv6URL)
			require.NoError(t, m.Restart(t.Context()))
		}
	}
	p := startNamedParallax(t, zone, c, parallax.Options{})
	assertSteady(t, zone, c, p)
	assertFailover(t, c, p)
}

// A rotatingName is the only endpoint, and stands for all members, like the name of a headless
// Service. It is a load balancer, so clients must not be confined to the probed member.
type rotatingName struct{ addressesPerAnswer int }

func (r rotatingName) run(t *testing.T, zone *dnsZone) {
	c := startNamedCluster(t, zone)
	var ips []netip.Addr
	for _, m := range c.Members {
		ips = append(ips, clientAddress(m).Addr())
	}
	zone.rotate("all", r.addressesPerAnswer, ips)
	p := startNamedParallax(t, zone, c, parallax.Options{Endpoints: []string{zone.url("all")}})
	harness.Eventually(t, "the name to be recognized as a load balancer", func() bool {
		return len(noticesWithCode(t, p, report.CodeLoadBalancer)) > 0
	})
	assertSteady(t, zone, c, p)
	assertFailover(t, c, p)
}

// testSilentNameserver stops answering once Parallax has started. A failed lookup says nothing
// about a name, and the last known addresses must keep working.
func testSilentNameserver(t *testing.T, zone *dnsZone) {
	c := startNamedCluster(t, zone)
	p := startNamedParallax(t, zone, c, parallax.Options{})
	zone.silence()
	assertSteady(t, zone, c, p)
	assertFailover(t, c, p)
}

// assertSteady waits for clients to reach all members, and then lets them write for as long as
// Parallax would need to report a moved name. Parallax must raise no alarm, and must not keep
// counting or scanning keys. It also logs the rate of lookups.
func assertSteady(t *testing.T, zone *dnsZone, c *cluster.Cluster, p *parallax.Process) {
	t.Helper()
	waitForEvenRouting(t, p, len(c.Members))
	harness.Eventually(t, "all keys to be verified", func() bool { return hasVerifiedAllKeys(t, p) })
	harness.Eventually(t, "the first key count", func() bool { return numKeyCounts(t, c) > 0 })
	numScans := func() int { return int(harness.SumMetric(t, p, "parallax_scan_passes_total")) }
	countsBefore, scansBefore := numKeyCounts(t, c), numScans()
	startedAt := time.Now()

	longLived := startLongLivedWriter(t, p)
	waitForWrites(t, longLived)
	lookupsBefore, quietSince := zone.lookups(), time.Now()
	wait.Sleep(t.Context(), time.Minute)
	quietRate := float64(zone.lookups()-lookupsBefore) / time.Since(quietSince).Minutes()
	t.Logf("%.1f lookups per minute with one long-lived client", quietRate)

	lookupsBefore, busySince := zone.lookups(), time.Now()
	reconnecting := startReconnectingWriter(t, p)
	wait.Sleep(t.Context(), nameMovedDelay-time.Minute)
	waitForWrites(t, longLived, reconnecting)
	longLived.Stop()
	reconnecting.Stop()
	minutes := time.Since(busySince).Minutes()
	t.Logf("%.1f lookups per minute with %.0f new clients per minute",
		float64(zone.lookups()-lookupsBefore)/minutes, float64(reconnecting.Succeeded.Load())/minutes)

	counts, scans := numKeyCounts(t, c)-countsBefore, numScans()-scansBefore
	t.Logf("%d key counts and %d scans", counts, scans)
	// Two lookups per name are expected. The resolver repeats a query that gets no answer, and
	// looking a name up for every probe would make 60.
	assert.LessOrEqual(t, quietRate, float64(20*len(c.Members)), "lookups per minute")
	// The count and the scan that follow a restart may have been outstanding. In addition, a
	// routine scan starts every minute.
	assert.LessOrEqual(t, counts, 1, "key counts")
	assert.LessOrEqual(t, scans, 2+int(time.Since(startedAt)/time.Minute), "scans")
	assertNoFalseAlarm(t, p)
}

// assertFailover kills the member that serves a client. That client and new clients must be
// served by the other members, and the member must get clients again after its restart.
func assertFailover(t *testing.T, c *cluster.Cluster, p *parallax.Process) {
	t.Helper()
	m := pickFollower(t, c)
	var client *clientv3.Client
	harness.Eventually(t, "a client to be served by "+m.Name, func() bool {
		client = harness.Connect(t, p.ClientURL)
		id, err := servingMemberID(t.Context(), client)
		return err == nil && id == m.ID
	})

	require.NoError(t, m.Kill())
	killedAt := time.Now()
	harness.Eventually(t, "the client to fail over", func() bool {
		_, err := servingMemberID(t.Context(), client)
		return err == nil
	})
	t.Logf("the client failed over in %v", time.Since(killedAt).Round(time.Millisecond))
	harness.Eventually(t, "new clients to be served", func() bool { return newConnsAvoidMember(t, p, m) })

	require.NoError(t, m.Start(t.Context()))
	harness.Eventually(t, m.Name+" to get clients again", func() bool {
		id, err := memberIDOfNewConn(t, p)
		return err == nil && id == m.ID
	})
	assertNoFalseAlarm(t, p)
}

// assertNoFalseAlarm waits for a consistent status, and checks that p has never reported a moved
// name, another cluster or a divergence.
func assertNoFalseAlarm(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "the status to be consistent", func() bool {
		return harness.StatusReport(t, p).Status == report.StatusConsistent
	})
	assert.Empty(t, nameMovedNotices(t, p))
	assert.Zero(t, harness.SumMetric(t, p, nameMovedMetric))
	for _, warning := range []string{nameMovedWarning, "refusing to use endpoint", "switched to another cluster"} {
		assert.NotContains(t, string(p.Log()), warning)
	}
	harness.AssertNoDivergence(t, p)
	harness.AssertNoViolations(t, p)
}

func nameMovedNotices(t *testing.T, p *parallax.Process) []report.Notice {
	t.Helper()
	return noticesWithCode(t, p, report.CodeNameMoved)
}

func noticesWithCode(t *testing.T, p *parallax.Process, code report.NoticeCode) []report.Notice {
	t.Helper()
	return slices.DeleteFunc(harness.StatusReport(t, p).Warnings, func(n report.Notice) bool { return n.Code != code })
}

// startNamedCluster starts a cluster with some data, and points the names in zone to it.
func startNamedCluster(t *testing.T, zone *dnsZone) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, namedClusterOptions(t, zone))
	for _, m := range c.Members {
		zone.set(m.Name, clientAddress(m).Addr())
	}
	writeRevisions(t, c)
	return c
}

// startRestoredCluster restores a snapshot of old at new addresses. The members advertise the
// same names as the old members, but zone is left unchanged.
func startRestoredCluster(t *testing.T, zone *dnsZone, old *cluster.Cluster, isClone bool) *cluster.Cluster {
	t.Helper()
	require.NoError(t, old.WaitApplied(t.Context()))
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, old.Members[0].SaveSnapshot(t.Context(), snapshot))

	flags := cluster.RunbookRestoreFlags(0)
	if isClone {
		flags = []string{"--initial-cluster-token=" + zone.name}
	}
	c := cluster.StartT(t, namedClusterOptions(t, zone))
	require.NoError(t, c.RestoreSnapshot(t.Context(), snapshot, flags...))
	require.Equal(t, isClone, c.Members[0].ID == old.Members[0].ID, "whether the IDs are the same")
	return c
}

// namedClusterOptions describes members that each have their own address and the same port, and
// that advertise only a name in zone.
func namedClusterOptions(t *testing.T, zone *dnsZone) cluster.Options {
	socketDir := t.TempDir()
	return cluster.Options{
		ElectionTimeout: patientElectionTimeout,
		ExtraFlags: []string{
			"--initial-cluster-token=" + zone.name,
			"--warning-unary-request-duration=1ns", // log every request, for numKeyCounts
		},
		Prepare: func(m *cluster.Member) error {
			ip, err := loopback.Address(namedPort)
			m.ClientURL = loopback.URL("http", ip, namedPort)
			m.Flags = []string{"--advertise-client-urls=" + zone.url(m.Name)}

			// etcd derives the IDs from the token and the peer URLs. A Unix socket is relative to the
			// working directory, so a clone can have the same URLs without reaching the original.
			m.PeerURL = "unix://" + m.Name + ":2380"
			m.Command = func(etcdPath string, flags []string) ([]string, error) {
				return append([]string{"env", "--chdir=" + socketDir, etcdPath}, flags...), nil
			}
			return err
		},
	}
}

func restartAtNewAddress(t *testing.T, m *cluster.Member) {
	t.Helper()
	ip, err := loopback.Address(namedPort)
	require.NoError(t, err)
	restartAtURL(t, m, loopback.URL("http", ip, namedPort))
}

func restartAtURL(t *testing.T, m *cluster.Member, clientURL string) {
	t.Helper()
	require.NoError(t, m.Stop())
	m.ClientURL = clientURL
	m.Client().SetEndpoints(m.ClientURL)
	require.NoError(t, m.Start(t.Context()))
}

// startNamedParallax starts Parallax, by default with the names of all members as its endpoints,
// and waits until it has verified all keys.
func startNamedParallax(t *testing.T, zone *dnsZone, c *cluster.Cluster, opts parallax.Options) *parallax.Process {
	t.Helper()
	if opts.Endpoints == nil {
		for _, m := range c.Members {
			opts.Endpoints = append(opts.Endpoints, zone.url(m.Name))
		}
	}
	p := parallax.StartT(t, opts)
	harness.WaitForMembers(t, p, len(c.Members))
	harness.Eventually(t, "all keys to be verified", func() bool { return hasVerifiedAllKeys(t, p) })
	return p
}

// keyCountRequest matches a count of all keys in etcd's log.
var keyCountRequest = regexp.MustCompile(`range_end:\\"\\\\000\\" revision:\d+ serializable:true count_only:true`)

// numKeyCounts returns how often the most frequently asked member of a named cluster has counted
// all keys. Parallax's metrics do not tell counts from the monitor's other requests.
func numKeyCounts(t *testing.T, c *cluster.Cluster) (n int) {
	t.Helper()
	for _, m := range c.Members {
		log, err := os.ReadFile(m.LogPath)
		require.NoError(t, err)
		n = max(n, len(keyCountRequest.FindAllIndex(log, -1)))
	}
	return n
}

// writtenPrefix is the prefix of the writers' keys. No backup has such a key.
const writtenPrefix = "/written/"

// startLongLivedWriter writes through p about twice a second, always with the same client.
func startLongLivedWriter(t *testing.T, p *parallax.Process) *load.Traffic {
	client := harness.Connect(t, p.ClientURL)
	return startSlowWriter(t, func(ctx context.Context, n int) error {
		_, err := client.Put(ctx, numberedKey(writtenPrefix, n), "long-lived")
		return err
	})
}

// startReconnectingWriter writes through p about twice a second, each time on a new connection.
func startReconnectingWriter(t *testing.T, p *parallax.Process) *load.Traffic {
	return startSlowWriter(t, func(ctx context.Context, n int) error {
		client, err := cluster.Connect([]string{p.ClientURL}, nil)
		if err != nil {
			return err
		}
		defer func() { _ = client.Close() }()
		_, err = client.Put(ctx, numberedKey(writtenPrefix, n), "reconnecting")
		return err
	})
}

func startSlowWriter(t *testing.T, write load.Operation) *load.Traffic {
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.Go(500*time.Millisecond, write)
	return traffic
}

// waitForWrites waits until each writer has had three more writes acknowledged. New connections
// take turns among the three members.
func waitForWrites(t *testing.T, writers ...*load.Traffic) {
	t.Helper()
	var goals []int64
	for _, w := range writers {
		goals = append(goals, w.Succeeded.Load()+3)
	}
	for i, w := range writers {
		harness.Eventually(t, fmt.Sprint("writes of client ", i), func() bool { return w.Succeeded.Load() >= goals[i] })
	}
}

// numWrittenKeys returns how many of the writers' keys c has.
func numWrittenKeys(t *testing.T, c *cluster.Cluster) (n int64) {
	t.Helper()
	harness.Eventually(t, "the written keys to be counted", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		resp, err := c.Client().Get(ctx, writtenPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil {
			n = resp.Count
		}
		return err == nil
	})
	return n
}

// serveZones makes a nameserver for the given zones the only nameserver. The test must run in
// [harness.InOwnNetwork].
func serveZones(t *testing.T, zones map[string]*dnsZone) {
	t.Helper()
	conn, err := net.ListenPacket("udp", "127.0.0.2:53")
	require.NoError(t, err)
	var server sync.WaitGroup
	server.Go(func() {
		serveDNS(conn, func(q dnsmessage.Question) ([]netip.Addr, bool) {
			host, domain, _ := strings.Cut(q.Name.String(), ".")
			zone := zones[strings.TrimSuffix(domain, ".test.")]
			if zone == nil {
				return nil, true
			}
			return zone.resolve(host, q.Type)
		})
	})
	t.Cleanup(func() {
		require.NoError(t, conn.Close())
		server.Wait()
	})
	// Without the search line, the resolver would also try the domain of this host.
	mountResolvConf(t, "nameserver 127.0.0.2\nsearch .\n")
}

// A dnsZone holds the names "HOST.NAME.test". Its methods are safe for concurrent use.
type dnsZone struct {
	name string

	mu         sync.Mutex
	records    map[string]*dnsRecord // by host
	isSilent   bool
	numLookups int // counts only A queries, because each lookup also sends an AAAA query
}

type dnsRecord struct {
	ips       []netip.Addr
	perAnswer int  // how many of ips are in an answer
	rotates   bool // each lookup moves the first address to the end
}

func (z *dnsZone) url(host string) string {
	return loopback.URL("http", host+"."+z.name+".test", namedPort)
}

// set makes host resolve to ips, in this order.
func (z *dnsZone) set(host string, ips ...netip.Addr) {
	z.mu.Lock()
	defer z.mu.Unlock()
	z.records[host] = &dnsRecord{ips: ips, perAnswer: len(ips)}
}

// rotate makes host resolve to perAnswer of ips, starting with the next address in each lookup.
func (z *dnsZone) rotate(host string, perAnswer int, ips []netip.Addr) {
	z.mu.Lock()
	defer z.mu.Unlock()
	z.records[host] = &dnsRecord{ips: ips, perAnswer: perAnswer, rotates: true}
}

// silence drops all further queries.
func (z *dnsZone) silence() {
	z.mu.Lock()
	defer z.mu.Unlock()
	z.isSilent = true
}

func (z *dnsZone) resolve(host string, queryType dnsmessage.Type) (ips []netip.Addr, shouldAnswer bool) {
	z.mu.Lock()
	defer z.mu.Unlock()
	if queryType == dnsmessage.TypeA {
		z.numLookups++
	}
	if r := z.records[host]; r != nil {
		ips = r.ips[:r.perAnswer]
		if r.rotates && queryType == dnsmessage.TypeA {
			r.ips = slices.Concat(r.ips[1:], r.ips[:1])
		}
	}
	return ips, !z.isSilent
}

// lookups returns the number of lookups so far, of all names in the zone.
func (z *dnsZone) lookups() int {
	z.mu.Lock()
	defer z.mu.Unlock()
	return z.numLookups
}
