package checksums

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const crowdSize = 1000

// A crowd is a set of watches with prev_kv, each on its own connection.
type crowd []pb.Watch_WatchClient

func startCrowd(t *testing.T, url string) (c crowd) {
	t.Helper()
	for range crowdSize {
		c = append(c, watchPrefix(testContext(t), t, dial(t, url)))
	}
	return c
}

// receive waits until each watch has received n more events.
func (c crowd) receive(t *testing.T, n int) {
	t.Helper()
	for _, watch := range c {
		for numEvents := 0; numEvents < n; {
			resp, err := watch.Recv()
			require.NoError(t, err)
			numEvents += len(resp.Events)
		}
	}
}

// updateKeys updates n of otherKeys directly, one at a time.
func (s *site) updateKeys(t *testing.T, first, n int) {
	t.Helper()
	for i := range n {
		_, err := s.m2.Client().Put(testContext(t), otherKeys.Key(first+i), "updated")
		require.NoError(t, err)
	}
}

// TestManyWatchers_DoNotUseUpVerification updates keys that are older than the proxy, so that its watches
// cannot confirm the prev_kv. Another client then reads a corrupt value while events are being relayed.
func TestManyWatchers_DoNotUseUpVerification(t *testing.T) {
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		// At this distance, a read for each watcher would make the peers look overloaded even on a fast host.
		s := startSite(t, cluster.Options{RemoteRoundTrip: 10 * time.Millisecond})
		s.put(t, damagedKey, goodValue)
		url, p := r.open(t, s)
		reader, watchers := connect(t, url), startCrowd(t, url)
		if r == defaultProxy {
			s.assertWatchersShareReads(t, p, watchers)
		}

		corrupt(t, s.m1)
		s.updateKeys(t, 100, 10)
		watchers[:crowdSize/10].receive(t, 10)
		got := valuesOf(get(t, reader, damagedKey).Kvs)[damagedKey]
		logResponses(t, p)
		require.Equal(t, r.wantValue(), got)
		if r == defaultProxy {
			assertOnlyDrained(t, p, s.m1)
		}
	})
}

func (s *site) assertWatchersShareReads(t *testing.T, p *parallax.Process, watchers crowd) {
	t.Helper()
	// Parallax counts its reads by purpose. etcd's own count also includes the probes and the samples.
	countReads := func() (byParallax, byEtcd float64) {
		for _, m := range s.OtherMembers(s.m1) {
			byParallax += harness.SumMetric(t, p, parallax.MemberRequestsMetric,
				parallax.MajorityLabel, `member_id="`+m.HexID()+`"`)
			samples := harness.MemberMetrics(t, s.Cluster, m)
			byEtcd += parallax.Sum(samples, "grpc_server_started_total", `grpc_method="Range"`)
		}
		return byParallax, byEtcd
	}

	for i := range 3 {
		readsBefore, rangesBefore := countReads()
		start := time.Now()
		s.updateKeys(t, i, 1)
		watchers.receive(t, 1)
		elapsed := time.Since(start)

		reads, ranges := countReads()
		t.Logf("update %d reached %d watchers in %v, with %v verification reads among the peers' %v Range calls",
			i+1, len(watchers), elapsed, reads-readsBefore, ranges-rangesBefore)
		// One read is enough. A busy host adds hedged requests, and reads that ask whether a peer lags.
		assert.Less(t, reads-readsBefore, float64(len(watchers)/10), "the verification reads for one update")
	}
}

// TestManyWatchers_GetNoCorruptPrevKV updates the damaged key itself.
func TestManyWatchers_GetNoCorruptPrevKV(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		s := startSite(t, cluster.Options{})
		s.put(t, damagedKey, goodValue)
		p := startProxy(t, s.m1.ClientURL)
		watchers := startCrowd(t, p.ClientURL)
		corrupt(t, s.m1)
		stalls := harness.MonitorStalls(t, s.Members...)

		s.put(t, damagedKey, "updated")
		numCorrupt := 0
		for _, watch := range watchers {
			// An error is the end of a connection whose event was withheld.
			resp, _ := watch.Recv()
			for _, event := range resp.GetEvents() {
				if string(event.PrevKv.GetValue()) != goodValue {
					numCorrupt++
				}
			}
		}
		logResponses(t, p)
		if numCorrupt > 0 {
			// The update has replaced the checksum, so only a peer's timely answer can reveal the damage.
			harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
		}
		require.Zero(t, numCorrupt, "watchers that got the corrupt prev_kv")
		assertOnlyDrained(t, p, s.m1)
	})
}
