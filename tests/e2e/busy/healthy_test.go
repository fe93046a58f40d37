package busy

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// bulk is data that the load does not touch.
var bulk = load.KeySet{Prefix: "/bulk/", Count: 100_000, ValueSize: 100}

// TestHealthyCluster_RaisesNoAlarm puts a healthy cluster through events that make the proxy's watches late, while
// clients write, list and keep caches. It logs what each event costs them, for comparison between releases.
func TestHealthyCluster_RaisesNoAlarm(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	for _, tt := range []struct {
		name    string
		hasBulk bool
		event   func(*testing.T, *healthySite)
	}{
		{"rolling restart", false, restartMembers},
		{"defragmentation", true, defragmentMembers},
		{"large deletion", true, deleteBulk},
		{"burst of large values", false, writeLargeValues},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := startHealthySite(t, tt.hasBulk)
			s.measure(t, "before", func() { s.serveClients(t) })
			s.measure(t, "during", func() {
				startedAt := time.Now()
				tt.event(t, s)
				t.Logf("the event took %v", time.Since(startedAt).Round(time.Millisecond))
				s.serveClients(t)
			})
			s.measure(t, "after", func() { s.serveClients(t) })

			// An alert may be pending for a while, for example because a member is down. It must end by itself.
			s.alerts.waitUntilQuiet(t)
			t.Logf("alerts that were pending: %v", s.alerts.seen(t, "pending"))
			assert.Empty(t, s.alerts.seen(t, "firing"), "alerts that fired")

			harm := finishLoad(t, s.load)
			assert.Zero(t, harm.LostWrites, "lost writes")
			assert.Zero(t, harm.WrongReads, "wrong reads")
			assert.Zero(t, harm.CanceledWatches, "canceled watches")
			assert.Zero(t, harm.StaleEntries, "stale cache entries")
			assert.Zero(t, harness.SumMetric(t, s.proxy, parallax.MajorityResponsesMetric, `result="withheld"`),
				"withheld responses")
			assert.Empty(t, s.proxy.Records(), "events in the divergence log")
			harness.AssertNoViolations(t, s.proxy)
		})
	}
}

func restartMembers(t *testing.T, s *healthySite) {
	for _, m := range s.cluster.Members {
		require.NoError(t, m.Restart(t.Context()))
		require.NoError(t, s.proxy.WaitProtected(t.Context()))
		waitForResponses(t, s.load, 200)
	}
}

func defragmentMembers(t *testing.T, s *healthySite) {
	for _, m := range s.cluster.Members {
		_, err := m.Client().Defragment(t.Context(), m.ClientURL)
		require.NoError(t, err)
	}
}

func deleteBulk(t *testing.T, s *healthySite) {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	resp, err := harness.Connect(t, s.proxy.ClientURL).Delete(ctx, bulk.Prefix, clientv3.WithPrefix())
	require.NoError(t, err)
	require.EqualValues(t, bulk.Count, resp.Deleted)
}

// writeLargeValues writes 100 values of 1 MB through the proxy, four at a time.
func writeLargeValues(t *testing.T, s *healthySite) {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	client, value := harness.Connect(t, s.proxy.ClientURL), strings.Repeat("v", 1_000_000)
	var writes errgroup.Group
	writes.SetLimit(4)
	for i := range 100 {
		writes.Go(func() error {
			_, err := client.Put(ctx, bulk.Key(i), value)
			return err
		})
	}
	require.NoError(t, writes.Wait())
}

// A healthySite has a cluster, a proxy, its clients and a Prometheus server.
type healthySite struct {
	cluster   *cluster.Cluster
	proxy     *parallax.Process
	alerts    *alerts
	load      *load.Conditional
	stopwatch *stopwatch
}

func startHealthySite(t *testing.T, hasBulk bool) *healthySite {
	t.Helper()
	s := &healthySite{stopwatch: newStopwatch()}
	s.cluster, _ = startCluster(t, nil)
	if hasBulk {
		require.NoError(t, bulk.Populate(t.Context(), s.cluster.Client()))
		require.NoError(t, s.cluster.WaitApplied(t.Context()))
	}
	s.proxy = startProxy(t, s.cluster.Endpoints())
	require.NoError(t, s.proxy.WaitProtected(t.Context()))
	s.load = startLoad(t, s.proxy.ClientURL, load.ConditionalOptions{
		Reference: s.cluster.Client(), DialOptions: s.stopwatch.dialOptions(), Timeout: harness.RequestTimeout,
		Clients: 8, WritesPerSecond: 200, ListsPerSecond: 20, MaxInFlight: 8, Caches: 2, WaitForLastWrite: true,
	})
	s.alerts = startAlerts(t, s.proxy)
	return s
}

// serveClients waits for about three seconds' worth of responses.
func (s *healthySite) serveClients(t *testing.T) {
	t.Helper()
	waitForResponses(t, s.load, 600)
}

// measure runs phase, and logs the clients' latency and protection during it.
func (s *healthySite) measure(t *testing.T, name string, phase func()) {
	t.Helper()
	before := harness.Metrics(t, s.proxy)
	s.stopwatch.lap()
	phase()
	latency, increase := s.stopwatch.lap(), harness.Metrics(t, s.proxy)
	for series, value := range before {
		increase[series] -= value
	}
	t.Logf("%s: %s; %s", name, latency, describeProtection(increase))
}
