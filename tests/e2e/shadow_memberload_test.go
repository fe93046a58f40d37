package e2e

import (
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// These are the default limits per member and per second (the bounded load
// guarantee in docs/design/guarantees.md).
const (
	shadowReadLimit = 50
	shadowByteLimit = 2 << 20
	scanReadLimit   = 100
	scanByteLimit   = 4 << 20

	// monitorRequestLimit allows for two polls per second, each with at most 24
	// Status requests and a few others, plus an occasional read, member list or
	// lease request.
	monitorRequestLimit = 2*(24+6) + 1

	// healthRequestLimit allows for the health check and the Status request of
	// a probe, and one MemberList request that may always go to the same member.
	healthRequestLimit = 3
)

// largeValueSize is the size in bytes of the values under /large/.
const largeValueSize = 64 << 10

// TestServe_BoundsLoadOnMembers runs Parallax with its default limits, and
// checks that the load that the members measure matches the load that Parallax
// reports and stays within the rate limits. Clients read more than the shadow
// can compare, first by request count and then by bytes, and the scan has more
// data to read than its limit allows during the test.
func TestServe_BoundsLoadOnMembers(t *testing.T) {
	t.Parallel()
	const smallValueSize, window = 100, 7 * time.Second
	const numLargeKeys = int((2*window+20*time.Second)/time.Second) * scanByteLimit / largeValueSize
	// The test measures only reads. Syncing over 100 MiB to each member's WAL and database would stall
	// the other tests on the same disk.
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, ElectionTimeout: patientElectionTimeout,
		NoFsync: true})
	populateKeys(t, c, "/large/", numLargeKeys, largeValueSize)
	populateKeys(t, c, "/small/", 8000, smallValueSize)

	var corruptedKeys []string
	for i := range 10 {
		corruptedKeys = append(corruptedKeys, numberedKey("/large/", i*numLargeKeys/10))
	}
	// In full batches, the clients' keys would need far fewer requests than the limit.
	// The flag takes effect when EditDB restarts the member.
	c.Members[2].Flags = []string{"--max-txn-ops=1"}
	harness.EditDB(t, c, c.Members[2], func(db string) error { return fault.ChangeValues(db, "other", corruptedKeys) })

	// Only the first member serves clients. Parallax discovers the other two,
	// so all of their load comes from Parallax itself. The limits do not apply to
	// the wait for a majority, whose reads follow the clients' reads.
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints()[:1], Race: true, Flags: []string{"--wait-for-majority=false"},
	})
	harness.WaitForMembers(t, p, 3)
	meter := loadMeter{c: c, p: p, clientLoad: map[uint64]memberLoad{}}

	for _, workload := range []struct {
		saturates, metric, prefix string
		numKeys                   int
		interval                  time.Duration
		burst                     float64
	}{
		{"count", parallax.MemberRequestsMetric, "/small/", 8000, 4 * time.Millisecond, shadowReadLimit / 10},
		{"bytes", parallax.MemberBytesMetric, "/large/", numLargeKeys, 20 * time.Millisecond, shadowByteLimit},
	} {
		clients := meter.startClients(t, workload.prefix, workload.numKeys, workload.interval)
		id := fmt.Sprintf(`member_id="%x"`, c.Members[1].ID)
		initial := harness.SumMetric(t, p, workload.metric, id, parallax.SamplerLabel)
		harness.Eventually(t, "the initial bursts to be used up", func() bool {
			m := harness.Metrics(t, p)
			return parallax.Sum(m, workload.metric, id, parallax.SamplerLabel)-initial > 1.5*workload.burst &&
				parallax.Sum(m, parallax.MemberBytesMetric, id, parallax.ScanLabel) > 1.5*scanByteLimit
		})

		begin, before := time.Now(), meter.readCounters(t)
		time.Sleep(window) // the measurement window
		after := meter.readCounters(t)
		took := time.Since(begin)
		clients.Stop(t)

		for _, m := range c.Members {
			meter.assertWithinLimits(t, m, workload.saturates, after[m.ID].minus(before[m.ID]), took)
		}
	}

	if n := harness.SumMetric(t, p, "parallax_scan_passes_total"); n > 0 {
		t.Error("the scan completed a round, so it may not have run at its rate limit throughout")
	}

	require.NoError(t, p.Close())
	assertLowRequestLimit(t, c)
}

// assertLowRequestLimit uses a limit of one request per second, because a busy
// machine stays below the default even without a limiter.
func assertLowRequestLimit(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints()[:1], Flags: []string{"--shadow-max-reads-per-second=1", "--scan-interval=0"},
	})
	harness.WaitForMembers(t, p, 3)
	meter := loadMeter{c: c, p: p, clientLoad: map[uint64]memberLoad{}}
	begin := time.Now()
	defer meter.startClients(t, "/small/", 8000, 4*time.Millisecond).Stop(t)

	var load memberLoad
	harness.Eventually(t, "ten requests of the sampler", func() bool {
		load, _ = meter.reportedAndClientLoad(t, c.Members[1])
		return load.shadow.requests >= 10
	})
	const slack = 2 // the burst, and one request from before the clients started
	if seconds := time.Since(begin).Seconds(); load.shadow.requests > seconds+slack {
		t.Errorf("the sampler sent %.0f requests in %.1f s, want one per second", load.shadow.requests, seconds)
	}
}

// loadMeter measures the load on each member as seen by the member, by the
// test's clients and by Parallax.
type loadMeter struct {
	c *cluster.Cluster
	p *parallax.Process

	mu         sync.Mutex
	clientLoad map[uint64]memberLoad // caused by the test's clients, by member ID
}

// memberLoad holds the request and response byte counters for one member.
type memberLoad struct {
	// requests, bytes and rangeRequests are measured by the member, and exclude
	// the load from the test's clients.
	requests, bytes float64
	rangeRequests   float64

	// inFlightBytes were transferred while the counters were being read, so
	// they may be included in one counter and missing from another.
	inFlightBytes float64

	// shadow, scan and monitor are the load that Parallax reports for each of
	// its components.
	shadow, scan componentLoad
	monitor      componentLoad
}

// componentLoad is the load that one component of Parallax puts on a member.
type componentLoad struct{ requests, bytes float64 }

// reportedBytes returns the total number of response bytes that Parallax
// reports.
func (e memberLoad) reportedBytes() float64 { return e.shadow.bytes + e.scan.bytes + e.monitor.bytes }

// minus returns the load between the earlier reading b and e. The in-flight
// bytes of both readings add up, because either can cause a discrepancy.
func (e memberLoad) minus(b memberLoad) memberLoad {
	subtract := func(a, b componentLoad) componentLoad {
		return componentLoad{requests: a.requests - b.requests, bytes: a.bytes - b.bytes}
	}
	return memberLoad{
		requests:      e.requests - b.requests,
		bytes:         e.bytes - b.bytes,
		rangeRequests: e.rangeRequests - b.rangeRequests,
		inFlightBytes: e.inFlightBytes + b.inFlightBytes,
		shadow:        subtract(e.shadow, b.shadow),
		scan:          subtract(e.scan, b.scan),
		monitor:       subtract(e.monitor, b.monitor),
	}
}

// assertWithinLimits checks that the load that was measured on m over the
// duration took agrees with what Parallax reports, and that every component was
// active and within its rate limits.
func (meter *loadMeter) assertWithinLimits(
	t *testing.T, m *cluster.Member, saturates string, load memberLoad, took time.Duration,
) {
	t.Helper()
	seconds := took.Seconds()
	reported := load.reportedBytes()

	// The scan's requests are what remains after subtracting those of the
	// other components, including the two requests per second of the probes.
	load.scan.requests = load.requests - load.shadow.requests - load.monitor.requests - 2*seconds
	t.Logf("%s, saturated by %s for %.1f s, per second: %.1f requests (%.1f Range) and %.0f KiB; "+
		"shadow %s, scan %s, monitor %s", m.Name, saturates, seconds,
		load.requests/seconds, load.rangeRequests/seconds, load.bytes/seconds/1024,
		load.shadow.formatRate(seconds), load.scan.formatRate(seconds), load.monitor.formatRate(seconds))

	// Each component can have one response in flight when the window starts or
	// ends. The largest is the first page of a scan, which has 50 keys
	// regardless of their size.
	const maxUnaccountedBytes = 50 * largeValueSize
	if diff := math.Abs(load.bytes - reported); diff > 0.02*reported+maxUnaccountedBytes+load.inFlightBytes {
		t.Errorf("%s sent %.0f bytes, but Parallax reports %.0f (%.0f were in flight during the measurement)", m.Name,
			load.bytes, reported, load.inFlightBytes)
	}

	for _, limit := range []struct {
		name            string
		used, perSecond float64
		burst           float64 // allowed in addition to the rate
	}{
		{"shadow requests", load.shadow.requests, shadowReadLimit, shadowReadLimit / 10},
		{"shadow bytes", load.shadow.bytes, shadowByteLimit, shadowByteLimit},
		{"scan requests", load.scan.requests, scanReadLimit, 1},
		{"scan bytes", load.scan.bytes, scanByteLimit, scanByteLimit},
		{"monitor requests", load.monitor.requests, monitorRequestLimit, 0},
		{"total requests", load.requests,
			shadowReadLimit + scanReadLimit + monitorRequestLimit + healthRequestLimit, 0},
		{"total bytes", load.bytes, shadowByteLimit + scanByteLimit, shadowByteLimit + scanByteLimit},
	} {
		if allowed := limit.perSecond*seconds + limit.burst; limit.used > 1.05*allowed || limit.used == 0 {
			t.Errorf("%s: %s: got %.0f in %.1f s, want more than 0 and at most %.0f",
				m.Name, limit.name, limit.used, seconds, allowed)
		}
	}
}

func (r componentLoad) formatRate(seconds float64) string {
	return fmt.Sprintf("%.1f and %.0f KiB", r.requests/seconds, r.bytes/seconds/1024)
}

// readCounters returns the current counters of every member, by member ID.
func (meter *loadMeter) readCounters(t *testing.T) map[uint64]memberLoad {
	t.Helper()
	loads := map[uint64]memberLoad{}
	for _, m := range meter.c.Members {
		e, clientLoad := meter.reportedAndClientLoad(t, m)
		memberMetrics := harness.MemberMetrics(t, meter.c, m)
		e.requests = parallax.Sum(memberMetrics, "grpc_server_handled_total") - clientLoad.requests
		e.rangeRequests = parallax.Sum(memberMetrics, "grpc_server_handled_total", `grpc_method="Range"`) -
			clientLoad.rangeRequests
		e.bytes = parallax.Sum(memberMetrics, "etcd_network_client_grpc_sent_bytes_total") - clientLoad.bytes
		after, clientLoadAfter := meter.reportedAndClientLoad(t, m)
		e.inFlightBytes = after.reportedBytes() - e.reportedBytes() + clientLoadAfter.bytes - clientLoad.bytes
		loads[m.ID] = e
	}
	return loads
}

// reportedAndClientLoad returns the load on m that Parallax reports, and the
// load that the test's clients have caused.
func (meter *loadMeter) reportedAndClientLoad(t *testing.T, m *cluster.Member) (e, clientLoad memberLoad) {
	t.Helper()
	metrics := harness.Metrics(t, meter.p)
	id := fmt.Sprintf(`member_id="%x"`, m.ID)
	loadOf := func(component string) componentLoad {
		return componentLoad{
			requests: parallax.Sum(metrics, parallax.MemberRequestsMetric, id, component),
			bytes:    parallax.Sum(metrics, parallax.MemberBytesMetric, id, component),
		}
	}
	e.shadow, e.monitor = loadOf(parallax.SamplerLabel), loadOf(parallax.MonitorLabel)
	e.scan.bytes = loadOf(parallax.ScanLabel).bytes
	meter.mu.Lock()
	defer meter.mu.Unlock()
	return e, meter.clientLoad[m.ID]
}

// startClients starts a client that reads the keys in random order, faster than
// the shadow can compare them, and occasionally writes. It records the load that
// these requests put on each member.
func (meter *loadMeter) startClients(
	t *testing.T, prefix string, numKeys int, interval time.Duration,
) *harness.StrictClients {
	t.Helper()
	clients := harness.NewStrictClients(t)
	client := harness.Connect(t, meter.p.ClientURL)
	record := func(h *pb.ResponseHeader, resp proto.Message, rangeRequests float64) {
		meter.mu.Lock()
		defer meter.mu.Unlock()
		e := meter.clientLoad[h.MemberId]
		e.requests++
		e.bytes += float64(proto.Size(resp))
		e.rangeRequests += rangeRequests
		meter.clientLoad[h.MemberId] = e
	}

	tick := time.NewTicker(interval)
	t.Cleanup(tick.Stop)
	order := rand.Perm(numKeys)
	clients.Go(func(n int) error {
		got, err := client.Get(t.Context(), numberedKey(prefix, order[n%numKeys]), clientv3.WithSerializable())
		if err != nil || len(got.Kvs) != 1 {
			return fmt.Errorf("get: %v, %w", got, err)
		}
		record(got.Header, (*pb.RangeResponse)(got), 1)
		if n%10 == 0 {
			put, err := client.Put(t.Context(), fmt.Sprintf("/written/%d", n%100), "v")
			if err != nil {
				return err
			}
			record(put.Header, (*pb.PutResponse)(put), 0)
		}
		<-tick.C
		return nil
	})
	return clients
}
