package scrub

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Names of the entries in [simulation.Faults] that these tests inject.
const (
	faultChangedRecord = "a record changed"
	faultSkippedEntry  = "an entry skipped"
)

// A scrubHarness runs a background Scrubber against a simulated cluster of
// three members, using fake time. It also serves as the Scrubber's
// IncidentTracker.
type scrubHarness struct {
	*Scrubber
	cluster     *simulation.Cluster
	thirdMember *simulation.Member

	mu sync.Mutex
	// rescanAfter and isInDoubt are returned by the methods of the same name.
	rescanAfter time.Time
	isInDoubt   bool
	// coverage is the latest argument of RecordCoverage.
	coverage map[quorum.MemberID]time.Time
	// lastDivergentAt holds, by key, when the key was last reported as divergent.
	lastDivergentAt map[string]time.Time
	// lastReadAt holds, by member URL and key, when the key was last read.
	lastReadAt map[string]map[string]time.Time
	// bytesServed holds the total size of the Range responses, by member URL.
	bytesServed map[string]int
}

func (h *scrubHarness) withLock(f func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	f()
}

func (h *scrubHarness) RescanAfter() time.Time {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.rescanAfter
}

func (h *scrubHarness) IsInDoubt() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.isInDoubt
}

func (h *scrubHarness) RecordCoverage(since map[quorum.MemberID]time.Time) {
	h.withLock(func() { h.coverage = since })
}

// numMembersComparedSince returns the number of members on which all keys were
// reported as compared at or after the given time.
func (h *scrubHarness) numMembersComparedSince(at time.Time) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	n := 0
	for _, since := range h.coverage {
		if !since.Before(at) {
			n++
		}
	}
	return n
}

// A recordingConn is a connection to a simulated member that records the keys
// and the size of every Range response.
type recordingConn struct {
	cluster.Conn
	harness *scrubHarness
	url     string
}

func (c recordingConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	err := c.Conn.Invoke(ctx, method, args, reply, opts...)
	if page, ok := reply.(*pb.RangeResponse); ok && err == nil {
		h := c.harness
		h.withLock(func() {
			h.bytesServed[c.url] += proto.Size(page)
			for _, kv := range page.GetKvs() {
				h.lastReadAt[c.url][string(kv.GetKey())] = time.Now()
			}
		})
	}
	return err
}

// runSimulatedScrub calls test while a scrub of a simulated cluster with
// numKeys keys is running.
func runSimulatedScrub(t *testing.T, numKeys int, test func(h *scrubHarness)) {
	runSimulatedScrubWithRate(t, numKeys, 4<<20, 0, test)
}

// runSimulatedScrubWithRate is like runSimulatedScrub, but sets the scrub's
// rate limit and the interval between status probes. A zero interval selects
// the default.
func runSimulatedScrubWithRate(t *testing.T, numKeys int, bytesPerSecond int64, probeInterval time.Duration,
	test func(h *scrubHarness)) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, 3)
		client := sim.ConnectClient(sim.URLs()[0])
		for i := range numKeys {
			mustPut(t, client, fmt.Sprintf("/k/%05d", i), "v")
		}

		h := &scrubHarness{
			cluster:         sim,
			thirdMember:     sim.Members()[2],
			lastDivergentAt: map[string]time.Time{},
			lastReadAt:      map[string]map[string]time.Time{},
			bytesServed:     map[string]int{},
		}
		var endpoints []endpoint.Endpoint
		for _, url := range sim.URLs() {
			h.lastReadAt[url] = map[string]time.Time{}
			address := strings.TrimPrefix(url, "http://")
			endpoints = append(endpoints, endpoint.Endpoint{Scheme: "http", Address: address})
		}
		tracker := cluster.NewTracker(cluster.Config{
			Endpoints:       endpoints,
			DiscoverMembers: true,
			ProbeInterval:   probeInterval,
			NewConn: func(url string, onOpened, onLost func()) cluster.Conn {
				return recordingConn{sim.Connect(url, onOpened, onLost), h, url}
			},
		})
		h.Scrubber = New(Config{
			Members:  tracker,
			Checker:  NewChecker(bytesPerSecond, kvcheck.NewBreaker(tracker)),
			Incident: h,
			Sink: SinkFunc(func(_ *cluster.View, res kvcheck.Result, _ time.Time) {
				h.mu.Lock()
				defer h.mu.Unlock()
				for _, d := range res.Differences {
					h.lastDivergentAt[string(d.Key)] = time.Now()
				}
			}),
		})

		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() { _ = tracker.Run(ctx) })
		wg.Go(func() { _ = h.Run(ctx) })
		test(h)
		cancel()
		wg.Wait()
	})
}

// newClient returns a client connection to the first member.
func (h *scrubHarness) newClient() grpc.ClientConnInterface {
	return h.cluster.ConnectClient(h.cluster.URLs()[0])
}

// mustPut writes a key and fails the test on error. It does not use t.Context,
// which may have been created outside the synctest bubble.
func mustPut(t *testing.T, client grpc.ClientConnInterface, key, value string) {
	t.Helper()
	put := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	if err := client.Invoke(context.Background(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{}); err != nil {
		t.Fatal(err)
	}
}

// waitForStatus polls the scrub's status until cond is true, and returns how
// long that took. It fails the test after the timeout.
func (h *scrubHarness) waitForStatus(t *testing.T, description string, timeout time.Duration,
	cond func(s *Status) bool) time.Duration {
	t.Helper()
	start := time.Now()
	for ; time.Since(start) < timeout; time.Sleep(10 * time.Millisecond) {
		if s := h.Status(); s != nil && cond(s) {
			return time.Since(start)
		}
	}
	t.Fatalf("timed out after %v waiting for %s; status: %+v", timeout, description, h.Status())
	return 0
}

func (h *scrubHarness) waitUntilConsistent(t *testing.T, timeout time.Duration) {
	t.Helper()
	h.waitForStatus(t, "a consistent verdict", timeout, isConsistent)
}

// waitUntilDivergent waits for a divergent verdict and returns how long that
// took.
func (h *scrubHarness) waitUntilDivergent(t *testing.T, timeout time.Duration) time.Duration {
	t.Helper()
	return h.waitForStatus(t, "a divergent verdict", timeout, isDivergent)
}

func isConsistent(s *Status) bool { return s.Verdict == verify.Consistent }
func isDivergent(s *Status) bool  { return s.Verdict == verify.Divergent }

// scanWithoutSpareVoter lets the scan continue without one of the three members,
// as it would in a larger cluster.
func (h *scrubHarness) scanWithoutSpareVoter() { h.cfg.Checker.Breaker.Force() }

// injectFault applies the simulation fault with the given name to m.
func (h *scrubHarness) injectFault(t *testing.T, name string, m *simulation.Member) {
	t.Helper()
	for _, fault := range simulation.Faults() {
		if fault.Name == name && h.cluster.InjectFault(fault, m) {
			return
		}
	}
	t.Fatalf("failed to inject the fault %q", name)
}

// A key that no client uses is corrupted while its member is down. The scrub
// must find it soon after the member restarts.
func TestRun_FindsDivergenceAfterMemberRestarts(t *testing.T) {
	runSimulatedScrub(t, 3000, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		time.Sleep(5 * time.Second) // The scrub is idle after this.
		h.thirdMember.Kill()
		time.Sleep(20 * time.Second)
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.thirdMember.Start()
		if elapsed := h.waitUntilDivergent(t, time.Minute); elapsed > 15*time.Second {
			t.Errorf("divergence was found after %v, want at most 15s", elapsed)
		}

		h.cluster.Repair(h.thirdMember)
		h.waitUntilConsistent(t, time.Minute)
	})
}

// Each member has its own backoff, so a member that stays down does not delay
// the comparison of another member that has restarted.
func TestRun_ComparesRestartedMemberWhileAnotherIsDown(t *testing.T) {
	// The number of extra triggers varies which member is read first.
	for extraTriggers := range 3 {
		runSimulatedScrub(t, 300, func(h *scrubHarness) {
			h.scanWithoutSpareVoter()
			h.waitUntilConsistent(t, time.Minute)
			h.cluster.Members()[1].Kill()
			h.Expedite("a test")
			time.Sleep(8 * time.Second)
			for range extraTriggers {
				h.Expedite("a test")
				time.Sleep(10 * time.Millisecond)
			}

			h.thirdMember.Kill()
			h.injectFault(t, faultChangedRecord, h.thirdMember)
			time.Sleep(6 * time.Second)
			h.thirdMember.Start()
			if elapsed := h.waitUntilDivergent(t, 2*time.Minute); elapsed > 20*time.Second {
				t.Errorf("divergence was found after %v, want at most 20s", elapsed)
			}
		})
	}
}

// A member goes down before the first write. Its last reported revision must
// not keep the other members from being compared.
func TestRun_IgnoresRevisionOfMemberThatDiedBeforeFirstWrite(t *testing.T) {
	runSimulatedScrub(t, 0, func(h *scrubHarness) {
		h.scanWithoutSpareVoter()
		h.waitUntilConsistent(t, time.Minute)
		h.cluster.Members()[1].Kill()
		time.Sleep(5 * time.Second)
		mustPut(t, h.newClient(), "/k/1", "v")
		time.Sleep(time.Second)

		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.Expedite("a test")
		if elapsed := h.waitUntilDivergent(t, 2*time.Minute); elapsed > 20*time.Second {
			t.Errorf("divergence was found after %v, want at most 20s", elapsed)
		}
	})
}

func TestRun_FatalKeyCrashesOneMemberAndScanResumes(t *testing.T) {
	runSimulatedScrub(t, 300, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		for _, m := range h.cluster.Members() {
			m.CrashOnRead([]byte("/k/00100"))
		}
		time.Sleep(5 * time.Minute)
		scanner := NewScanner(h.cfg.Members, NewChecker(0, kvcheck.NewOneShotBreaker(h.cfg.Members)), 0)
		if _, err := scanner.Scan(context.Background(), allKeys, h.cfg.Sink); !errors.Is(err, ErrNoSpareVoter) {
			t.Errorf("one-shot scan: error = %v, want ErrNoSpareVoter", err)
		}

		numDown := 0
		for _, m := range h.cluster.Members() {
			m.CrashOnRead()
			if !m.IsRunning() {
				numDown++
				m.Start()
			}
		}
		if numDown != 1 || isConsistent(h.Status()) {
			t.Errorf("%d members crashed, want 1 and no consistent verdict; status: %+v", numDown, h.Status())
		}
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.waitUntilDivergent(t, 2*time.Minute)
	})
}

// One member keeps advancing, but only through revisions that the others have
// compacted. The members then fail in turn, and none exceeds its own timeout.
func TestScan_EndsWithoutProgress(t *testing.T) {
	runSimulatedScrub(t, 20, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		h.thirdMember.SetReplicationLag(20 * time.Second)
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		wg.Go(func() {
			for kv := pb.NewKVClient(h.newClient()); ctx.Err() == nil; time.Sleep(time.Second) {
				resp, _ := kv.Put(ctx, &pb.PutRequest{Key: []byte("/new")})
				_, _ = kv.Compact(ctx, &pb.CompactionRequest{Revision: resp.GetHeader().GetRevision() - 10})
			}
		})
		time.Sleep(time.Minute)

		report, err := NewScanner(h.cfg.Members, h.cfg.Checker, 0).Scan(ctx, allKeys, h.cfg.Sink)
		if !errors.Is(err, errStalled) {
			t.Errorf("got %+v, %v, want errStalled", report, err)
		}
	})
}

// In a small cluster, a corrupt key must be found in about a minute even if no
// event triggers an expedited scan.
func TestRun_FindsDivergenceWithoutTrigger(t *testing.T) {
	runSimulatedScrub(t, 20, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.waitUntilDivergent(t, 70*time.Second)
	})
}

// When another check finds a divergent key, the scrub must promptly find any
// others, and then report that all keys have been compared since.
func TestRun_RescansWhenIncidentRequestsIt(t *testing.T) {
	runSimulatedScrub(t, 3000, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		requestedAt := time.Now()
		h.withLock(func() { h.rescanAfter = requestedAt })
		h.waitUntilDivergent(t, 5*time.Second)
		h.waitForStatus(t, "coverage of all members", 5*time.Second, func(*Status) bool {
			return h.numMembersComparedSince(requestedAt) == 3
		})
	})
}

// A full scan takes hours, and a member restarts every five minutes. Every key
// must still be read on every member once a day, while expedited scans load
// each member for at most a tenth of the day.
func TestRun_ReadsEveryKeyDailyDespiteFrequentRestarts(t *testing.T) {
	testkit.SkipIfShort(t)
	const (
		numKeys        = 3000
		bytesPerSecond = 20
		// fullScanTime is the duration of one scan at the full rate.
		fullScanTime   = 2 * time.Hour
		restartsPerDay = 24 * 12
	)
	runSimulatedScrubWithRate(t, numKeys, bytesPerSecond, time.Minute/2, func(h *scrubHarness) {
		members := h.cluster.Members()
		var maxReadAge time.Duration
		for i := range 2 * restartsPerDay {
			m := members[2]
			if i%20 == 19 {
				m = members[i/20%2]
			}
			m.Kill()
			time.Sleep(5 * time.Second)
			m.Start()
			time.Sleep(5*time.Minute - 5*time.Second)

			h.withLock(func() {
				for url, readTimes := range h.lastReadAt {
					for _, at := range readTimes {
						maxReadAge = max(maxReadAge, time.Since(at))
					}
					busy := time.Duration(h.bytesServed[url]/bytesPerSecond) * time.Second
					if i == restartsPerDay-1 && (busy > day/10+fullScanTime || busy < day/20) {
						t.Errorf("%s was read for %v on the first day, want between %v and %v",
							url, busy, day/20, day/10+fullScanTime)
					}
				}
			})
		}

		for url, readTimes := range h.lastReadAt {
			if len(readTimes) != numKeys {
				t.Errorf("%s: %d keys were read, want %d", url, len(readTimes), numKeys)
			}
		}
		if maxReadAge > day {
			t.Errorf("a key was not read for %v, want at most a day", maxReadAge)
		}
		if len(h.lastDivergentAt) > 0 {
			t.Errorf("got divergent keys %v, want none", h.lastDivergentAt)
		}
	})
}

// Without a trigger, all keys are compared at most once a minute, but at least
// once per interval.
func TestRun_PacesScansWithoutTrigger(t *testing.T) {
	testkit.SkipIfShort(t)
	runSimulatedScrub(t, 3000, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		time.Sleep(5 * time.Second)
		var firstScanBytes, totalBytes int
		h.withLock(func() { firstScanBytes = h.bytesServed[h.thirdMember.URL] })
		time.Sleep(10 * time.Minute)
		h.withLock(func() { totalBytes = h.bytesServed[h.thirdMember.URL] })
		if totalBytes < 4*firstScanBytes || totalBytes > 12*firstScanBytes {
			t.Errorf("read %d bytes in ten minutes, want 4 to 12 times the first scan's %d", totalBytes, firstScanBytes)
		}
	})

	// At this rate, a scan that reads for only 1% of the time would take a week.
	runSimulatedScrubWithRate(t, 3000, 20, time.Minute/2, func(h *scrubHarness) {
		time.Sleep(day + day/2)
		if age := time.Since(h.Status().OldestComparisonAt); age > day+time.Hour {
			t.Errorf("the oldest comparison is %v old, want at most %v", age, day+time.Hour)
		}
	})
}

// However often a member restarts, the verdict must not be consistent until the
// member has been compared since its latest restart.
func TestRun_ComparesMemberAfterEveryRestart(t *testing.T) {
	runSimulatedScrub(t, 300, func(h *scrubHarness) {
		for range 3 {
			h.waitUntilConsistent(t, 5*time.Second)
			h.thirdMember.Kill()
			time.Sleep(30 * time.Second)
			h.thirdMember.Start()
		}
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.waitForStatus(t, "a divergent verdict", 5*time.Second, func(s *Status) bool {
			if isConsistent(s) {
				t.Fatalf("verdict is consistent before the restarted member was compared: %+v", s)
			}
			return isDivergent(s)
		})
	})
}

func TestStatus_SummaryAndMetricFollowVerdict(t *testing.T) {
	runSimulatedScrubWithRate(t, 3000, 10_000, 0, func(h *scrubHarness) {
		h.scanWithoutSpareVoter()
		metrics := NewMetrics(prometheus.NewRegistry())
		metrics.setScrubber(h.Scrubber)
		waitForSummary := func(pattern string) {
			t.Helper()
			h.waitForStatus(t, "the summary "+pattern, 2*time.Minute, func(s *Status) bool {
				return regexp.MustCompile("^" + pattern + "$").MatchString(s.Summary(time.Now()))
			})
			synctest.Wait()
			wantLine := fmt.Sprintf("parallax_scrub_verdict{verdict=\"%s\"} 1\n", h.Status().Verdict)
			text, err := testutil.CollectAndFormat(stateCollector{metrics}, expfmt.TypeTextPlain,
				"parallax_scrub_verdict")
			if err != nil || !strings.Contains(string(text), wantLine) || strings.Count(string(text), "} 1") != 1 {
				t.Errorf("%s: got metric %s, %v, want only %s", pattern, text, err, wantLine)
			}
		}
		waitForSummary(`[1-9]\d% of keys have been compared since Parallax started`)
		waitForSummary(`all keys are consistent and were compared within the last \d+s`)

		h.withLock(func() { h.isInDoubt = true })
		waitForSummary("all keys were equal, but the members are not yet verified")
		h.withLock(func() { h.isInDoubt = false })

		h.thirdMember.Kill()
		waitForSummary(`100% of keys have been compared since Parallax started; ` +
			`m3 was not compared: the member is unreachable`)

		// The member has no fault yet, because the scan could find it with the first
		// read, and would then never show its progress.
		h.thirdMember.Start()
		waitForSummary(`\d+% of keys have been compared since m3 reconnected`)

		h.thirdMember.Kill()
		h.injectFault(t, faultChangedRecord, h.thirdMember)
		h.thirdMember.Start()
		waitForSummary("the full scan found divergent keys")

		h.cluster.Repair(h.thirdMember)
		waitForSummary("all keys are consistent and .*")
	})
}

// One member skips the last write to an idle cluster. Nothing differs at the
// revision that all members have, so the key is found only by reading each
// member at its own revision.
func TestScanAtIndex_FindsSkippedLastWrite(t *testing.T) {
	const key = "/k/00100"
	runSimulatedScrub(t, 300, func(h *scrubHarness) {
		h.waitUntilConsistent(t, time.Minute)
		// t.Context was created outside the synctest bubble.
		ctx := context.Background()
		scanner := NewScanner(h.cfg.Members, h.cfg.Checker, 0)
		discard := SinkFunc(func(*cluster.View, kvcheck.Result, time.Time) {})
		time.Sleep(5 * time.Second)
		report, err := scanner.Scan(ctx, allKeys, discard)
		if err != nil || report.ResumeKey != nil || report.HasLaggingMember() || report.Keys != 300 {
			t.Errorf("before the fault: got %+v, %v, want a complete scan of 300 keys", report, err)
		}

		h.injectFault(t, faultSkippedEntry, h.thirdMember)
		mustPut(t, h.newClient(), key, "newer")
		time.Sleep(5 * time.Second)
		report, err = scanner.Scan(ctx, allKeys, discard)
		if err != nil || !report.HasLaggingMember() || report.SkippedMembers[0].ID != h.thirdMember.ID ||
			report.DivergentKeys != 0 {
			t.Errorf("after the fault: got %+v, %v, want a lagging third member and no divergent keys", report, err)
		}

		var found []verify.Finding
		revisionMonitor := monitor.New(monitor.Config{Members: h.cfg.Members, OnFinding: func(verify.Finding) {}})
		collect := SinkFunc(func(_ *cluster.View, res kvcheck.Result, _ time.Time) {
			found = append(found, res.Differences...)
		})
		_, err = scanner.ScanAtIndex(ctx, allKeys, revisionMonitor, collect)
		if err != nil || len(found) != 1 || string(found[0].Key) != key {
			t.Errorf("got %v, %v, want one difference in %s", found, err, key)
		}
		scanner.DropCaughtUp(&report)
		if !report.HasLaggingMember() {
			t.Error("DropCaughtUp removed a member that is still behind")
		}

		// Write the key again after the members were last probed. The difference
		// must not be reported at the outdated revision from that probe.
		time.Sleep(5 * time.Second)
		mustPut(t, h.newClient(), key, "newer")
		_, err = scanner.ScanAtIndex(ctx, allKeys, revisionMonitor, collect)
		if err != nil || len(found) != 2 || found[1].Revision < found[1].Groups[0].KV.ModRevision {
			t.Errorf("got %v, %v, want a second difference at or after the key's mod revision", found, err)
		}

		h.cluster.Repair(h.thirdMember)
		time.Sleep(5 * time.Second)
		scanner.DropCaughtUp(&report)
		if report.HasLaggingMember() {
			t.Error("DropCaughtUp kept a member that has caught up")
		}
	})
}

// A partitioned follower keeps serving reads at its old revision. Later writes
// must still be compared on the other members, with or without a compaction.
func TestRun_PartitionedMemberDoesNotHideDivergence(t *testing.T) {
	for _, compact := range []bool{false, true} {
		runSimulatedScrub(t, 1, func(h *scrubHarness) {
			h.scanWithoutSpareVoter()
			h.waitUntilConsistent(t, time.Minute)
			h.thirdMember.SetPartitioned(true)
			client := h.newClient()
			for i := range 300 {
				mustPut(t, client, fmt.Sprintf("/new/%d", i), "v")
				time.Sleep(time.Second)
			}
			if compact {
				req := &pb.CompactionRequest{Revision: 250}
				err := client.Invoke(context.Background(), pb.KV_Compact_FullMethodName, req, &pb.CompactionResponse{})
				if err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(2 * time.Minute)
			s := h.Status()
			if len(s.SkippedMembers) != 1 || s.SkippedMembers[0].ID != h.thirdMember.ID || isConsistent(s) {
				t.Errorf("compact = %v: status = %+v, want the third member to be skipped", compact, s)
			}

			h.injectFault(t, faultChangedRecord, h.cluster.Members()[1])
			h.waitUntilDivergent(t, 2*time.Minute)

			h.cluster.Repair(h.cluster.Members()[1])
			h.thirdMember.SetPartitioned(false)
			h.waitForStatus(t, "all members to be consistent", 3*time.Minute, func(s *Status) bool {
				return isConsistent(s) && len(s.SkippedMembers) == 0
			})
		})
	}
}

// A partitioned member can be read only at its old revision. It must not count
// as compared, because later writes were not checked on it.
func TestRun_PartitionedMemberDoesNotCountAsCompared(t *testing.T) {
	runSimulatedScrub(t, 20, func(h *scrubHarness) {
		h.scanWithoutSpareVoter()
		h.thirdMember.SetPartitioned(true)
		mustPut(t, h.newClient(), "/new", "v")
		time.Sleep(2 * time.Second)
		triggeredAt := time.Now()
		h.Expedite("a test")
		for range 300 {
			time.Sleep(time.Second)
			if isConsistent(h.Status()) {
				t.Fatalf("verdict is consistent while a member is partitioned: %+v", h.Status())
			}
		}
		if n := h.numMembersComparedSince(triggeredAt); n != 2 {
			t.Errorf("%d members are reported as fully compared, want 2", n)
		}

		h.thirdMember.SetPartitioned(false)
		h.waitForStatus(t, "all members to be consistent", 10*time.Second, func(s *Status) bool {
			return isConsistent(s) && h.numMembersComparedSince(triggeredAt) == 3
		})
	})
}

// Triggers arrive more often than a scan can finish. All keys must still be
// compared, and a repair must still be noticed.
func TestRun_CompletesScanDespiteContinuousTriggers(t *testing.T) {
	const bytesPerSecond = 300 // A full scan takes minutes at this rate.
	runSimulatedScrubWithRate(t, 3000, bytesPerSecond, 0, func(h *scrubHarness) {
		triggerUntil := func(timeout time.Duration, cond func(*Status) bool) time.Duration {
			t.Helper()
			start := time.Now()
			for h.Status() == nil || !cond(h.Status()) {
				if time.Since(start) > timeout {
					t.Fatalf("timed out after %v; status: %+v", timeout, h.Status())
				}
				h.Expedite("a test")
				time.Sleep(20 * time.Second)
			}
			return time.Since(start)
		}

		h.injectFault(t, faultChangedRecord, h.thirdMember)
		elapsed := triggerUntil(time.Hour, func(s *Status) bool {
			return !s.OldestComparisonAt.IsZero() && isDivergent(s)
		})
		if elapsed < time.Minute {
			t.Fatalf("a full scan took %v, which is too fast for triggers to overlap it", elapsed)
		}

		h.cluster.Repair(h.thirdMember)
		triggerUntil(time.Hour, func(s *Status) bool { return s.DivergentKeys == 0 })
	})
}

func (h *scrubHarness) HasRevisionSkew() bool { return false }
