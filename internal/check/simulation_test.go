package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

// A rangeHook is called before the nth range request to a member, counting from
// 1. It can delay the request, or fail it by returning an error.
type rangeHook = func(ctx context.Context, n int) error

// runSimulatedCheck runs "parallax check --read-keys" against a simulated cluster.
// If lastMemberHook is non-nil, it intercepts the range requests to the last
// member.
func runSimulatedCheck(t *testing.T, sim *simtest.Cluster, lastMemberHook rangeHook, args ...string) checkRun {
	t.Helper()
	lastMemberURL := sim.URLs()[len(sim.URLs())-1]
	system := etcdclient.System{DialMember: func(url string, onLost func()) cluster.Transport {
		conn := sim.Connect(url, onLost)
		if url == lastMemberURL && lastMemberHook != nil {
			return &rangeHookConn{Transport: conn, beforeRange: lastMemberHook}
		}
		return conn
	}}

	return runCheckOn(t.Context(), system, append(args, "--read-keys", "--endpoints="+sim.URLs()[0])...)
}

func runCheckOn(ctx context.Context, system etcdclient.System, args ...string) checkRun {
	var stdout, stderr strings.Builder
	startedAt := time.Now()
	err := clitest.Execute(ctx, Command(system, &stdout, &stderr), args...)
	return checkRun{
		exitCode: clitest.ExitCode(err),
		stdout:   stdout.String(),
		stderr:   stderr.String(),
		elapsed:  time.Since(startedAt),
	}
}

// injectFaultByName injects the simulation fault with the given name into m.
func injectFaultByName(t *testing.T, sim *simtest.Cluster, name string, m *simtest.Member) {
	t.Helper()
	for _, fault := range simtest.Faults() {
		if fault.Name == name && !sim.InjectFault(fault, m) {
			t.Fatalf("failed to inject the fault %q", name)
		}
	}
}

// These are the names of faults in package simtest.
const (
	faultRemovedMemberListed = "a member listed that was removed"
	faultLeaseLost           = "a lease lost"
)

// However one member misbehaves, the check must finish in bounded time. It
// either compares all keys on all members, or compares them on the other
// members and explains why the faulty member was skipped.
func TestCheck_FinishesDespiteSlowOrFailingMember(t *testing.T) {
	t.Parallel()
	everyOtherRead := func(hook rangeHook) rangeHook {
		return func(ctx context.Context, n int) error {
			if n%2 == 0 {
				return hook(ctx, n)
			}
			return nil
		}
	}
	failWith := func(code codes.Code, message string) rangeHook {
		return func(context.Context, int) error { return status.Error(code, message) }
	}
	tooManyRequests := failWith(codes.ResourceExhausted, "etcdserver: too many requests")
	hang := delayRanges(time.Hour)
	restartEvery := func(interval time.Duration) func(context.Context, *simtest.Member) {
		return func(ctx context.Context, m *simtest.Member) {
			for ctx.Err() == nil {
				time.Sleep(interval)
				m.Kill()
				m.Start()
			}
		}
	}

	for name, tc := range map[string]struct {
		args []string
		// disrupt, if non-nil, acts on the last member while the check runs.
		disrupt   func(context.Context, *simtest.Member)
		rangeHook rangeHook
		// wantSkipReason is empty if the member must be compared in full.
		wantSkipReason string
		maxDuration    time.Duration
	}{
		"reads take 480ms": {rangeHook: delayRanges(480 * time.Millisecond), maxDuration: time.Minute},
		"reads take 520ms": {rangeHook: delayRanges(520 * time.Millisecond), maxDuration: time.Minute},
		"reads take 3s":    {rangeHook: delayRanges(3 * time.Second), maxDuration: 6 * time.Minute},
		"reads take 9s":    {rangeHook: delayRanges(9 * time.Second), maxDuration: 20 * time.Minute},
		"reads take 20s": {
			rangeHook: delayRanges(20 * time.Second), wantSkipReason: "timed out", maxDuration: time.Minute,
		},
		"every other read hangs": {
			rangeHook: everyOtherRead(hang), wantSkipReason: "timed out", maxDuration: 3 * time.Minute,
		},
		"every other read is rejected as too many requests": {
			rangeHook: everyOtherRead(tooManyRequests), maxDuration: 4 * time.Minute,
		},
		"every other read fails with EOF": {
			rangeHook: everyOtherRead(failWith(codes.Unavailable, "EOF")), maxDuration: time.Minute,
		},
		"all reads are rejected as too many requests": {
			rangeHook: tooManyRequests, wantSkipReason: "the member is overloaded", maxDuration: time.Minute,
		},
		"all reads are denied": {
			rangeHook:      failWith(codes.PermissionDenied, "etcdserver: permission denied"),
			wantSkipReason: "its users or roles have diverged",
			maxDuration:    time.Minute,
		},
		"reads hang after the first two": {
			rangeHook: func(ctx context.Context, n int) error {
				if n < 3 {
					return nil
				}
				return hang(ctx, n)
			},
			wantSkipReason: "timed out",
			maxDuration:    time.Minute,
		},
		"member is paused during the scan": {
			disrupt: func(_ context.Context, m *simtest.Member) {
				time.Sleep(time.Second)
				m.SetPaused(true)
			},
			rangeHook:      delayRanges(100 * time.Millisecond),
			args:           []string{"--force"},
			wantSkipReason: "is unreachable",
			maxDuration:    time.Minute,
		},
		"member keeps restarting": {
			disrupt:        restartEvery(3 * time.Second),
			rangeHook:      delayRanges(300 * time.Millisecond),
			wantSkipReason: "m3 was not fully compared",
			maxDuration:    time.Minute,
		},
		"member restarts once": {
			disrupt: func(_ context.Context, m *simtest.Member) {
				time.Sleep(3 * time.Second)
				m.Kill()
				m.Start()
			},
			rangeHook:   delayRanges(300 * time.Millisecond),
			maxDuration: time.Minute,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 3)
				client := sim.ConnectClient(sim.URLs()[0])
				for i := range 2000 {
					put := &pb.PutRequest{Key: fmt.Appendf(nil, "/registry/pods/ns%02d/pod-%05d", i%20, i)}
					_ = client.Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{})
				}

				ctx, cancel := context.WithCancel(t.Context())
				var wg sync.WaitGroup
				if tc.disrupt != nil {
					wg.Go(func() { tc.disrupt(ctx, sim.Members()[2]) })
				}
				run := runSimulatedCheck(t, sim, tc.rangeHook, tc.args...)
				cancel()
				wg.Wait()

				if run.elapsed > tc.maxDuration {
					t.Errorf("the check took %v, want at most %v", run.elapsed, tc.maxDuration)
				}
				// By chance, the member can disconnect during a read. The scan then
				// stops and says so, which is also correct.
				if tc.disrupt != nil && run.exitCode == 3 &&
					strings.Contains(run.stdout, "m3 disconnected while reading") {
					return
				}

				wantExitCode, wantHeadline := 0, "no differences were found in 2,000 keys on 3 members"
				if tc.wantSkipReason != "" {
					wantExitCode, wantHeadline = 3, "no differences were found in 2,000 keys on m1 and m2"
				}
				run.expect(t, wantExitCode, tc.wantSkipReason)
				if !strings.Contains(run.stdout, wantHeadline) {
					t.Errorf("output does not contain %q:\n%s%s", wantHeadline, run.stderr, run.stdout)
				}
			})
		})
	}
}

// startLeaseWorkload starts clients that each grant leases, write keys and
// revoke leases a few hundred times a second, until stop is called.
func startLeaseWorkload(t *testing.T, sim *simtest.Cluster, numClients int) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	for client := range numClients {
		conn := sim.ConnectClient(sim.URLs()[client%3])
		wg.Go(func() {
			// Errors are ignored, because requests fail once ctx is canceled.
			for i := 0; ctx.Err() == nil; i++ {
				time.Sleep(time.Duration(client+1) * time.Millisecond)
				lease := &pb.LeaseGrantResponse{}
				_ = conn.Invoke(ctx, pb.Lease_LeaseGrant_FullMethodName, &pb.LeaseGrantRequest{TTL: 60}, lease)
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "/events/%d/%d", client, i%50), Lease: lease.ID}
				_ = conn.Invoke(ctx, pb.KV_Put_FullMethodName, put, &pb.PutResponse{})
				if i%3 == 0 {
					revoke := &pb.LeaseRevokeRequest{ID: lease.ID}
					_ = conn.Invoke(ctx, pb.Lease_LeaseRevoke_FullMethodName, revoke, &pb.LeaseRevokeResponse{})
				}
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// Divergent leases and member lists fail the check, just as divergent keys do.
// A healthy cluster must pass quickly, even while leases are granted and
// revoked.
func TestCheck_ComparesLeasesAndMemberLists(t *testing.T) {
	t.Parallel()
	const metadataConsistent = "leases and member lists also match"
	for name, tc := range map[string]struct {
		// fault, if set, is injected into the second member.
		fault string
		// prepare, if non-nil, modifies the cluster before the fault is injected.
		prepare      func(*simtest.Cluster)
		keepWriting  bool
		args         []string
		wantExitCode int
		wantOutput   []string
		maxDuration  time.Duration
	}{
		"healthy and idle": {
			wantOutput:  []string{"CONSISTENT", "; revisions, " + metadataConsistent},
			maxDuration: time.Second,
		},
		"healthy with writes": {
			keepWriting: true,
			wantOutput:  []string{"CONSISTENT", metadataConsistent},
			maxDuration: 5 * time.Second,
		},
		"healthy with a slow member": {
			prepare:     func(c *simtest.Cluster) { c.Members()[2].SetLatency(520 * time.Millisecond) },
			wantOutput:  []string{"CONSISTENT", metadataConsistent},
			maxDuration: 2 * time.Minute,
		},
		"healthy with a learner": {
			prepare:     func(c *simtest.Cluster) { c.AddLearner(nil) },
			wantOutput:  []string{"CONSISTENT", "on 4 members"},
			maxDuration: 10 * time.Second,
		},
		"one member lost a lease": {
			fault:        faultLeaseLost,
			wantExitCode: 1,
			wantOutput: []string{
				"DIVERGENT",
				" m2      does not have the lease\n",
				"m2 differs from the majority (m1, m3) in 1 lease.",
			},
			maxDuration: 5 * time.Second,
		},
		"a removed member is still listed": {
			fault:        faultRemovedMemberListed,
			wantExitCode: 1,
			wantOutput: []string{
				"DIVERGENT",
				"entry dead  m2      lists the member as a voter\n",
				"m2 differs from the majority (m1, m3) in the member list.",
			},
			maxDuration: 5 * time.Second,
		},
		"a removed member is still listed during writes": {
			fault:        faultRemovedMemberListed,
			keepWriting:  true,
			wantExitCode: 1,
			wantOutput:   []string{"DIVERGENT", "entry dead  m2 ", "in the member list."},
			maxDuration:  10 * time.Second,
		},
		"a removed member is still listed and another member is paused": {
			fault:        faultRemovedMemberListed,
			prepare:      func(c *simtest.Cluster) { c.Members()[2].SetPaused(true) },
			wantExitCode: 1,
			wantOutput:   []string{"DIVERGENT", "entry dead ", "http://m3.test:2379: the endpoint is unreachable"},
			maxDuration:  time.Minute,
		},
		"metadata is not reported with a prefix": {
			fault:       faultRemovedMemberListed,
			args:        []string{"--prefix=/events/0/"},
			wantOutput:  []string{"on 3 members (limited to keys with the prefix /events/0/)"},
			maxDuration: 5 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 3)
				stopWorkload := startLeaseWorkload(t, sim, 4)
				defer stopWorkload()
				time.Sleep(time.Second)
				if !tc.keepWriting {
					stopWorkload()
				}
				if tc.prepare != nil {
					tc.prepare(sim)
					time.Sleep(3 * time.Second)
				}
				injectFaultByName(t, sim, tc.fault, sim.Members()[1])
				time.Sleep(time.Second)

				run := runSimulatedCheck(t, sim, nil, tc.args...)
				run.expect(t, tc.wantExitCode, tc.wantOutput...)
				if run.elapsed > tc.maxDuration {
					t.Errorf("the check took %v, want at most %v", run.elapsed, tc.maxDuration)
				}
			})
		})
	}
}

// startPutWorkload writes the key that keyFor returns for each iteration, at
// the given interval, until stop is called.
func startPutWorkload(
	t *testing.T, sim *simtest.Cluster, url string, interval time.Duration, keyFor func(i int) []byte,
) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	conn := sim.ConnectClient(url)
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			// The request fails once ctx is canceled.
			_ = conn.Invoke(ctx, pb.KV_Put_FullMethodName, &pb.PutRequest{Key: keyFor(i)}, &pb.PutResponse{})
			time.Sleep(interval)
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

// The command announces immediately which member it is waiting for, and waits
// no longer than --wait. Nothing else may add a delay; in particular, it must
// not investigate lag when no member is behind.
func TestCheck_WaitForUnreachableMemberIsAnnouncedAndBounded(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		disrupt  func(*simtest.Member)
		args     []string
		wantWait time.Duration
	}{
		"all members are healthy": {disrupt: func(*simtest.Member) {}},
		"member is down":          {disrupt: (*simtest.Member).Kill, wantWait: 5 * time.Second},
		"member is paused": {
			disrupt:  func(m *simtest.Member) { m.SetPaused(true) },
			wantWait: 5 * time.Second,
		},
		"member is blackholed and the wait is shortened": {
			disrupt:  func(m *simtest.Member) { m.SetBlackholed(true) },
			args:     []string{"--wait=2s"},
			wantWait: 2 * time.Second,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 3)
				// Replication takes up to 10 ms. With a shorter round trip, a pass could begin
				// before any follower has the leader's last reported write, and be repeated.
				for _, m := range sim.Members() {
					m.SetLatency(20 * time.Millisecond)
				}
				oneOfTenKeys := func(i int) []byte { return fmt.Append(nil, i%10) }
				stopWorkload := startPutWorkload(t, sim, sim.URLs()[0], time.Millisecond, oneOfTenKeys)
				defer stopWorkload()
				time.Sleep(time.Second)
				tc.disrupt(sim.Members()[2])

				run := runSimulatedCheck(t, sim, nil, append(tc.args, "--force")...)

				wantExitCode, wantStderr := 0, ""
				wantHeadline := "no differences were found in 10 keys on 3 members"
				if tc.wantWait > 0 {
					wantExitCode = cli.ExitInconclusive
					wantHeadline = "m3 could not be fully compared, " +
						"but no differences were found in 10 keys on m1 and m2"
					wantStderr = fmt.Sprintf("parallax: m3 is unreachable; waiting up to %v (--wait)\n", tc.wantWait)
				}
				run.expect(t, wantExitCode)
				if !strings.Contains(run.stdout, wantHeadline) {
					t.Errorf("output does not contain %q:\n%s", wantHeadline, run.stdout)
				}
				if run.stderr != wantStderr {
					t.Errorf("stderr = %q, want %q", run.stderr, wantStderr)
				}
				if run.elapsed < tc.wantWait || run.elapsed > tc.wantWait+4*time.Second {
					t.Errorf("the check took %v, want %v plus at most 4s", run.elapsed, tc.wantWait)
				}
			})
		})
	}
}

// The majority's snapshot counters also matter when only leases, and no keys,
// have diverged.
func TestCheck_ReportsUnreadableSnapshotCountersForMetadataDivergence(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		sim := simtest.New(1, 3) // Simulated members do not serve /metrics.
		stopWorkload := startLeaseWorkload(t, sim, 1)
		time.Sleep(time.Second)
		stopWorkload()
		injectFaultByName(t, sim, faultLeaseLost, sim.Members()[1])
		time.Sleep(time.Second)

		runSimulatedCheck(t, sim, nil, "-ojson").expectFacts(t, 1, "m2 divergent")
		runSimulatedCheck(t, sim, nil, "--verbose").expect(t, 1, "could not read /metrics from m1 and m3")
	})
}

// Under revision skew, the newest keys of a learner can be compared only while
// clients write. Otherwise the result must report that they were skipped.
func TestCheck_ComparesLearnerUnderRevisionSkewOnlyDuringWrites(t *testing.T) {
	t.Parallel()
	for name, keepWriting := range map[string]bool{"with writes": true, "idle": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 3)
				sim.AddLearner(nil)
				time.Sleep(15 * time.Second)
				newKey := func(i int) []byte { return fmt.Append(nil, i) }
				stopWorkload := startPutWorkload(t, sim, sim.URLs()[1], 20*time.Millisecond, newKey)
				defer stopWorkload()
				time.Sleep(time.Second)
				if skipEntry := simtest.Faults()[0]; !sim.InjectFault(skipEntry, sim.Members()[0]) {
					t.Fatal("failed to make the member skip an entry")
				}
				time.Sleep(time.Second)
				if !keepWriting {
					stopWorkload()
				}

				run := runSimulatedCheck(t, sim, nil, "-ojson")
				facts := reporttest.Facts(run.expectFacts(t, 1))
				if skipped := slices.Contains(facts, "member_not_compared for m4"); skipped == keepWriting {
					t.Errorf("m4 is reported as skipped: %v, want %v:\n%s", skipped, !keepWriting, run.stdout)
				}
			})
		})
	}
}

// largeLeaseListConn makes the lease list of a simulated member slow and large.
type largeLeaseListConn struct {
	cluster.Transport
	delay          time.Duration
	numExtraLeases int
	// expiringLeaseID, if not zero, is included in the next response only.
	expiringLeaseID int64
}

func (c *largeLeaseListConn) Invoke(
	ctx context.Context, method string, args, reply any, opts ...grpc.CallOption,
) error {
	list, ok := reply.(*pb.LeaseLeasesResponse)
	if !ok {
		return c.Transport.Invoke(ctx, method, args, reply, opts...)
	}
	if err := delayRanges(c.delay)(ctx, 0); err != nil {
		return err
	}
	if err := c.Transport.Invoke(ctx, method, args, reply, opts...); err != nil {
		return err
	}

	for id := range c.numExtraLeases {
		list.Leases = append(list.Leases, &pb.LeaseStatus{ID: int64(id + 1)})
	}
	if c.expiringLeaseID != 0 {
		list.Leases = append(list.Leases, &pb.LeaseStatus{ID: c.expiringLeaseID})
		c.expiringLeaseID = 0
	}
	return nil
}

func TestCheck_HandlesSlowAndLargeLeaseLists(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		conn         largeLeaseListConn
		wantExitCode int
	}{
		"slow response": {conn: largeLeaseListConn{delay: 4 * time.Second}},
		"one of many leases expires": {
			conn: largeLeaseListConn{delay: time.Second, numExtraLeases: 400_000, expiringLeaseID: -1},
		},
		"request times out": {conn: largeLeaseListConn{delay: time.Hour}, wantExitCode: cli.ExitInconclusive},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 3)
				system := etcdclient.System{DialMember: func(url string, onLost func()) cluster.Transport {
					conn := tc.conn
					conn.Transport = sim.Connect(url, onLost)
					if url != sim.URLs()[0] {
						conn.expiringLeaseID = 0
					}
					return &conn
				}}

				run := runCheckOn(t.Context(), system, "--read-keys", "--endpoints="+sim.URLs()[0])
				run.expect(t, tc.wantExitCode)
				// A member that is slow to list its leases is not unreachable.
				run.expectNotInOutput(t, "unreachable")
			})
		})
	}
}

// Every member exits when it reads one of several keys, as after etcd #22376.
// The cluster could tolerate a second crash, but the scan stops anyway.
func TestCheck_CrashesAtMostOneMember(t *testing.T) {
	for _, rateFlag := range []string{"--rate=8MiB", "--rate=0"} {
		t.Run(rateFlag, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := simtest.New(1, 5)
				client := sim.ConnectClient(sim.URLs()[0])
				for i := range 3000 {
					put := &pb.PutRequest{Key: fmt.Appendf(nil, "/k/%04d", i)}
					require.NoError(t, client.Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{}))
				}
				for _, m := range sim.Members() {
					m.CrashOnRead([]byte("/k/0500"), []byte("/k/1500"), []byte("/k/2999"))
				}

				got := runSimulatedCheck(t, sim, nil, rateFlag, "-ojson").
					expectFacts(t, cli.ExitInconclusive, "broken_read for m1", "m1 unreachable")
				if got.Cause != report.CauseMemberLost {
					t.Errorf("got the cause %q, want %q", got.Cause, report.CauseMemberLost)
				}
				if got.NextSteps[0].Command != "parallax runbook member-lost" ||
					reporttest.Commands(got, "--read-keys") != nil {
					t.Errorf("the report suggests %q, which could crash another member", got.NextSteps)
				}
				for _, m := range sim.Members()[1:] {
					if !m.IsRunning() {
						t.Errorf("%s crashed too", m.Name)
					}
				}
			})
		})
	}
}

func TestCheck_NamesMemberAlthoughAnotherStalledOnce(t *testing.T) {
	t.Parallel()
	for stalledRead := 1; stalledRead <= 6; stalledRead++ {
		synctest.Test(t, func(t *testing.T) {
			sim := simtest.New(1, 3)
			put := &pb.PutRequest{Key: []byte("/key"), Value: []byte("value")}
			_ = sim.ConnectClient(sim.URLs()[0]).Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{})
			injectFaultByName(t, sim, "a record changed", sim.Members()[0])
			stallOnce := func(ctx context.Context, n int) error {
				if n == stalledRead {
					return delayRanges(time.Hour)(ctx, n)
				}
				return nil
			}
			runSimulatedCheck(t, sim, stallOnce, "--wait=1m").expect(t, 1, "m1 differs from the majority")
		})
	}
}

// A rangeHookConn wraps a connection to a member, so that tests can delay or
// fail the requests that read keys.
type rangeHookConn struct {
	cluster.Transport

	// beforeRange is called before each Range request that is not count-only.
	// The argument n numbers these requests, starting at 1. If beforeRange
	// returns an error, the request fails with that error.
	beforeRange func(ctx context.Context, n int) error

	mu          sync.Mutex
	numRequests int
}

// Invoke calls beforeRange if args is a Range request that reads keys, and then
// forwards the call to the wrapped connection.
func (c *rangeHookConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if r, ok := args.(*pb.RangeRequest); ok && !r.GetCountOnly() {
		c.mu.Lock()
		c.numRequests++
		n := c.numRequests
		c.mu.Unlock()
		if err := c.beforeRange(ctx, n); err != nil {
			return err
		}
	}
	return c.Transport.Invoke(ctx, method, args, reply, opts...)
}

// delayRanges returns a hook for [rangeHookConn] that delays each request by d. If
// the request is canceled first, the hook returns a gRPC error.
func delayRanges(d time.Duration) func(context.Context, int) error {
	return func(ctx context.Context, _ int) error {
		select {
		case <-time.After(d):
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}
