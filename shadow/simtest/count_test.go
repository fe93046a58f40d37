package simtest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A countFixture is an idle cluster without periodic scans, whose keys have been
// counted once. Its counters start at zero after that.
type countFixture struct {
	*harness
	c          *client
	m1, m2, m3 *Member

	// numCounts holds the number of count requests to each member.
	numCounts map[*Member]*atomic.Int64
	// wasPreferred is set whenever the routes send new clients to m3.
	wasPreferred atomic.Bool
	// hidesIndex keeps the revision of m3 from being placed in the log, as writes can.
	hidesIndex atomic.Bool
	// beforeCount may change or fail the nth count request to m, starting at 1.
	beforeCount atomic.Pointer[countHook]
}

type countHook func(m *Member, n int64, req *pb.RangeRequest) error

func (f *countFixture) onCount(hook countHook) { f.beforeCount.Store(&hook) }

type countingTransport struct {
	cluster.Transport
	f *countFixture
	m *Member
}

func (c countingTransport) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if req, _ := args.(*pb.RangeRequest); req.GetCountOnly() && req.GetSerializable() {
		n := c.f.numCounts[c.m].Add(1)
		if hook := c.f.beforeCount.Load(); hook != nil {
			if err := (*hook)(c.m, n, req); err != nil {
				return err
			}
		}
	}
	err := c.Transport.Invoke(ctx, method, args, reply, opts...)
	if status, ok := reply.(*pb.StatusResponse); ok && c.m == c.f.m3 && c.f.hidesIndex.Load() {
		status.RaftAppliedIndex = 0
	}
	return err
}

func (f *countFixture) configure(h *harness) {
	members := h.cluster.Members()
	f.harness, f.c = h, h.newClient(0)
	f.m1, f.m2, f.m3 = members[0], members[1], members[2]
	f.numCounts = map[*Member]*atomic.Int64{f.m1: {}, f.m2: {}, f.m3: {}}
	h.trackerConfig.NewTransport = func(url string, onLost func()) cluster.Transport {
		return countingTransport{h.newRecordingConn(url, onLost), f, members[slices.Index(h.cluster.URLs(), url)]}
	}
	h.trackerConfig.OnRoutes = func(routes endpoint.Routes) {
		if len(routes.Priority) > 0 && slices.Contains(routes.Priority[0], f.m3.endpoint()) {
			f.wasPreferred.Store(true)
		}
	}
}

// restart restarts m3 with the given faults, and waits until it serves requests.
func (f *countFixture) restart(faults ...Fault) {
	f.m3.Kill()
	time.Sleep(5 * time.Second) // for an election, if it was the leader
	f.wasPreferred.Store(false)
	for _, fault := range faults {
		f.cluster.InjectFault(fault, f.m3)
	}
	f.m3.Start()
	f.c.sendRange(f.m3, &pb.RangeRequest{Key: []byte("none")})
}

func (f *countFixture) expectPreferredAfter(d time.Duration, want bool) error {
	time.Sleep(d)
	if got := f.wasPreferred.Load(); got != want {
		return fmt.Errorf("the restarted member got new clients: %t after another %v, want %t", got, d, want)
	}
	return nil
}

func (f *countFixture) expectCounts(m *Member, atLeast, atMost int64) error {
	if n := f.numCounts[m].Load(); n < atLeast || n > atMost {
		return fmt.Errorf("the keys were counted %d times on %s, want %d to %d", n, m.Name, atLeast, atMost)
	}
	return nil
}

func (f *countFixture) expectCheck(m *Member, want endpoint.RestartCheckState) error {
	if got := f.tracker.RoutingDecision().RestartChecks[m.endpoint()]; got != want {
		return fmt.Errorf("the check of %s has the state %d, want %d", m.Name, got, want)
	}
	return nil
}

func hasCountMismatch(f finding) bool {
	return slices.ContainsFunc(f.Findings,
		func(f *divergence.Finding) bool { return f.Kind == divergence.KeyCountMismatch })
}

// checkTime allows for the probes that return a member to the rotation, but is well
// below the ten seconds after which it ranks normally in any case.
const checkTime = 5 * time.Second

var countScenarios = map[string]func(f *countFixture) error{
	"healthy member is counted once": func(f *countFixture) error {
		f.restart()
		return errors.Join(f.expectPreferredAfter(checkTime, true), f.expectNoFindingsFor(time.Minute),
			f.expectCounts(f.m1, 1, 1), f.expectCounts(f.m3, 1, 1))
	},
	"member without a key gets no clients": func(f *countFixture) error {
		f.restart(loseKeyK7())
		if err := f.expectPreferredAfter(2*time.Minute, false); err != nil {
			return err
		}
		blamesM3 := func(found finding) bool { return hasCountMismatch(found) && found.blamedMembers() == f.m3.Name }
		if !slices.ContainsFunc(f.takeFindings(), blamesM3) {
			return errors.New("the number of keys was not reported")
		}
		return f.waitForKeyBlamedOn("k7", f.m3, time.Second)
	},
	"only a scan ends the finding": func(f *countFixture) error {
		f.restart(loseKeyK7())
		for start := time.Now(); !hasCountMismatch(f.incidentStatus()); time.Sleep(time.Millisecond) {
			if time.Since(start) > checkTime {
				return errors.New("the number of keys was not reported")
			}
		}
		f.m3.ForbidReads([]byte("k1"))
		f.onCount(func(_ *Member, _ int64, req *pb.RangeRequest) error {
			req.Key = []byte("k2") // lets the counts succeed, unlike the scan
			return nil
		})
		f.cluster.Repair(f.m3)
		time.Sleep(2 * time.Minute)
		if !hasCountMismatch(f.incidentStatus()) {
			return errors.New("equal counts ended the finding")
		}
		f.m3.ForbidReads()
		return errors.Join(f.expectIncidentClosedAfter(10*time.Minute), f.expectPreferredAfter(0, true))
	},
	"count that is not repeated is no finding": func(f *countFixture) error {
		f.onCount(func(m *Member, n int64, req *pb.RangeRequest) error {
			if m == f.m3 && n == 1 {
				req.Key = []byte("k2")
			}
			return nil
		})
		f.restart()
		return errors.Join(f.expectNoFindingsFor(time.Minute), f.expectCounts(f.m3, 3, 3))
	},
	"write during the count is no finding": func(f *countFixture) error {
		f.onCount(func(m *Member, n int64, _ *pb.RangeRequest) error {
			if m != f.m1 || n > 1 {
				return nil
			}
			f.m3.SetReplicationLag(time.Second)
			return putDirectly(f.ctx, f.connectDirectly(m), "new", "v")
		})
		f.restart()
		return errors.Join(f.expectNoFindingsFor(time.Minute), f.expectCounts(f.m1, 1, 1))
	},
	"new connections are counted at a limited rate": func(f *countFixture) error {
		for range 50 {
			f.m3.DropConnections()
			time.Sleep(2 * time.Second)
		}
		return f.expectCounts(f.m1, 10, 3+100/5)
	},
	"nothing is counted during a revision gap": func(f *countFixture) error {
		f.m3.Kill()
		f.mustInject(faultSkippedEntry, f.m3)
		f.c.put("skipped", "v")
		f.restart()
		return errors.Join(f.expectPreferredAfter(time.Minute, false),
			f.expectRevisionGap(f.m3, -1), f.expectCounts(f.m1, 0, 0))
	},
	"majority is checked during a revision gap": func(f *countFixture) error {
		f.m3.Kill()
		f.mustInject(faultSkippedEntry, f.m3)
		f.c.put("skipped", "v")
		f.restart()
		time.Sleep(time.Minute)
		f.m1.DropConnections()
		time.Sleep(checkTime)
		return errors.Join(f.expectCheck(f.m1, endpoint.RestartCheckPassed), f.expectCounts(f.m3, 0, 0))
	},
	"equal counts are no check without the revision": func(f *countFixture) error {
		f.m3.Kill()
		f.hidesIndex.Store(true)
		f.restart()
		err := errors.Join(f.expectPreferredAfter(checkTime, false), f.expectCheck(f.m3, endpoint.RestartCheckPending))
		f.hidesIndex.Store(false)
		return errors.Join(err, f.expectPreferredAfter(2*time.Second, true),
			f.expectCheck(f.m3, endpoint.RestartCheckPassed), f.expectCounts(f.m3, 1, 1))
	},
	"count does not obey the breaker": func(f *countFixture) error {
		f.m2.Kill()
		time.Sleep(5 * time.Second)
		f.incidents.RecordMismatch() // requests a scan
		f.m3.DropConnections()
		time.Sleep(checkTime)
		if scan := f.detector.ScanStatus(); scan.BlockedBy != compare.NoSpareVoter.Reason() {
			return fmt.Errorf("the breaker does not block the scan: %+v", scan)
		}
		return f.expectCounts(f.m3, 1, 1)
	},
	"count does not trip the breaker": func(f *countFixture) error {
		f.onCount(func(m *Member, n int64, _ *pb.RangeRequest) error {
			if n == 1 {
				time.AfterFunc(time.Microsecond, m.DropConnections)
			}
			return nil
		})
		f.restart()
		time.Sleep(checkTime)
		f.incidents.RecordMismatch() // requests a scan
		if reason := f.detector.ScanStatus().BlockedBy; reason != "" {
			return fmt.Errorf("the scan is blocked: %s", reason)
		}
		return f.expectCounts(f.m3, 2, 4)
	},
	"member does not wait for a denied count": func(f *countFixture) error {
		f.onCount(func(*Member, int64, *pb.RangeRequest) error { return rpctypes.ErrGRPCPermissionDenied })
		f.restart()
		return errors.Join(f.expectPreferredAfter(checkTime, true),
			f.expectCheck(f.m3, endpoint.RestartCheckImpossible),
			f.expectNoFindingsFor(time.Minute), f.expectCounts(f.m3, 1, 1))
	},
	"member does not wait for paused checks": func(f *countFixture) error {
		f.detector.SetPaused(true)
		f.restart()
		return errors.Join(f.expectPreferredAfter(checkTime, true), f.expectCounts(f.m3, 0, 0))
	},
	"check does not wait for a dead host": func(f *countFixture) (err error) {
		f.m2.SetBlackholed(true)
		f.m2.SetPartitioned(true)
		for i := range 4 {
			f.m3.Kill()
			time.Sleep(time.Minute + time.Duration(i)*time.Second/4) // at another point between two probes
			f.restart()
			f.tracker.ProbeSoon(f.m3.endpoint())
			time.Sleep(time.Second / 2)
			err = errors.Join(err, f.expectCheck(f.m3, endpoint.RestartCheckPassed))
		}
		return err
	},
	"count that times out is not repeated at once": func(f *countFixture) error {
		f.onCount(func(*Member, int64, *pb.RangeRequest) error {
			time.Sleep(5 * time.Second)
			return status.FromContextError(context.DeadlineExceeded).Err()
		})
		f.restart()
		time.Sleep(time.Minute)
		err := f.expectCounts(f.m1, 1, 1)
		f.beforeCount.Store(nil)
		time.Sleep(time.Minute)
		return errors.Join(err, f.expectCheck(f.m3, endpoint.RestartCheckPassed))
	},
	"restart after a timeout is counted at once": func(f *countFixture) error {
		f.onCount(func(*Member, int64, *pb.RangeRequest) error {
			return status.FromContextError(context.DeadlineExceeded).Err()
		})
		f.restart()
		time.Sleep(checkTime)
		f.beforeCount.Store(nil)
		f.restart()
		time.Sleep(checkTime)
		return f.expectCheck(f.m3, endpoint.RestartCheckPassed)
	},
	"member waits for ten probes if counts fail": func(f *countFixture) error {
		f.onCount(func(*Member, int64, *pb.RangeRequest) error { return rpctypes.ErrGRPCTimeout })
		f.restart()
		return errors.Join(f.expectPreferredAfter(9*time.Second, false), f.expectPreferredAfter(3*time.Second, true),
			f.expectNoFindingsFor(time.Minute), f.expectCounts(f.m3, 3, 3))
	},
}

// digestScenarios run with --wait-for-majority. The revision of m3 is never seen at a log entry.
var digestScenarios = map[string]func(f *countFixture) error{
	"equal digests stand in for the revision": func(f *countFixture) error {
		f.m3.Kill()
		f.hidesIndex.Store(true)
		f.restart()
		time.Sleep(checkTime)
		err := f.expectCheck(f.m3, endpoint.RestartCheckPending)
		f.c.put("new", "v")
		time.Sleep(2 * time.Second)
		return errors.Join(err, f.expectCheck(f.m3, endpoint.RestartCheckPassed), f.expectNoFindingsFor(time.Minute))
	},
	"different digests are no check": func(f *countFixture) error {
		f.m3.Kill()
		f.hidesIndex.Store(true)
		f.mustInject(faultSkippedEntry, f.m3)
		f.c.put("k1", "skipped") // leaves the counts equal
		f.restart()
		for i := range 20 {
			time.Sleep(time.Second / 4)
			if err := putDirectly(f.ctx, f.connectDirectly(f.m1), "k2", fmt.Sprint(i)); err != nil {
				return err
			}
		}
		return errors.Join(f.expectCounts(f.m3, 1, 1), f.expectCheck(f.m3, endpoint.RestartCheckPending))
	},
}

func TestDetector_CountsKeys(t *testing.T) {
	testutil.SkipIfShort(t)
	runCountScenarios(t, countScenarios, false)
	runCountScenarios(t, digestScenarios, true)
}

func runCountScenarios(t *testing.T, scenarios map[string]func(*countFixture) error, waitsForMajority bool) {
	for name, run := range scenarios {
		t.Run(name, func(t *testing.T) {
			f := &countFixture{}
			simulate(t, firstSeed(), 3, func(*harness) {
				f.c.putInitialKeys()
				time.Sleep(time.Minute)
				for _, n := range f.numCounts {
					n.Store(0)
				}
				if err := run(f); err != nil {
					t.Error(err)
				}
			}, withoutScan, f.configure, func(h *harness) { h.waitsForMajority = waitsForMajority })
		})
	}
}
