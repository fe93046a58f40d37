package monitor

import (
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/guard"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMonitor_DetectsAndResolvesLostLease(t *testing.T) {
	// Under load, writes are frequent enough to occur during every lease read.
	for name, writeInterval := range map[string]time.Duration{"idle": 0, "under load": 20 * time.Microsecond} {
		t.Run(name, func(t *testing.T) {
			h := newHarness(t, 3, func(h *harness) {
				for i := range 3 {
					h.updateMember(i, func(m *membertest.Member) { m.Leases = []int64{0xa1, 0xb2} })
				}
			})
			h.warmUp()
			h.waitForConsistentRounds("lease")
			h.assertNoDivergence()

			if writeInterval > 0 {
				h.startWrites(writeInterval)
			}
			h.updateMember(1, func(m *membertest.Member) { m.Leases = []int64{0xa1} })
			h.waitForEvent("member 2 to be reported", func(e sinkEvent) bool {
				return e.Rule == verify.RuleLease && e.Subject == "b2" && e.hasMinority(2)
			})

			for _, i := range []int{0, 2} {
				h.updateMember(i, func(m *membertest.Member) { m.Leases = []int64{0xa1} })
			}
			h.waitForEvent("the divergence to be resolved", func(e sinkEvent) bool {
				return e.resolved && e.Rule == verify.RuleLease
			})
		})
	}
}

// The other checks wait while a lease round runs, so a round with thousands of
// lost leases must not cost much more than reading the lease lists.
func TestMonitor_ManyLostLeasesHaveBoundedCost(t *testing.T) {
	const numLeases = 4_000
	costPerRound := func(t *testing.T, isLost func(member, lease int) bool) (allocations, reads float64) {
		h := newHarness(t, 3, func(h *harness) {
			for i := range 3 {
				h.updateMember(i, func(m *membertest.Member) {
					for lease := range numLeases {
						if !isLost(i, lease) {
							m.Leases = append(m.Leases, int64(lease+1)<<40)
						}
					}
				})
			}
		})
		h.warmUp()
		numReads := func() (n int) {
			h.updateMember(0, func(m *membertest.Member) { n = m.CallCounts[pb.Lease_LeaseLeases_FullMethodName] })
			return n
		}
		numRounds := func() float64 {
			return h.numRounds("lease", verify.Consistent) + h.numRounds("lease", verify.Divergent)
		}
		eventually(t, "three conclusive rounds", func() bool { return numRounds() >= 3 })

		var before, after runtime.MemStats
		roundsBefore, readsBefore := numRounds(), numReads()
		runtime.ReadMemStats(&before)
		eventually(t, "twelve more lease reads", func() bool { return numReads() >= readsBefore+12 })
		runtime.ReadMemStats(&after)

		rounds := numRounds() - roundsBefore
		return float64(after.Mallocs-before.Mallocs) / rounds, float64(numReads()-readsBefore) / rounds
	}

	baseline, _ := costPerRound(t, func(int, int) bool { return false })
	for name, isLost := range map[string]func(member, lease int) bool{
		"one member lost all":      func(member, _ int) bool { return member == 2 },
		"each member lost a third": func(member, lease int) bool { return lease%3 == member },
		"two members lost half":    func(member, lease int) bool { return member > 0 && lease > numLeases/2 },
	} {
		t.Run(name, func(t *testing.T) {
			allocations, reads := costPerRound(t, isLost)
			// The factor of four allows for reporting a thousand divergences.
			if allocations > 4*baseline || reads > 2 {
				t.Errorf("got %.0f allocations and %.1f reads per member and round, want at most 4 * %.0f and 2",
					allocations, reads, baseline)
			}
		})
	}
}

func TestMonitor_DetectsAndResolvesZombieMember(t *testing.T) {
	memberList := func(ids ...uint64) []*pb.Member {
		var members []*pb.Member
		for _, id := range ids {
			members = append(members, &pb.Member{ID: id, PeerURLs: []string{"http://peer"}})
		}
		return members
	}
	h := newHarness(t, 3, func(h *harness) {
		for i := range 3 {
			h.updateMember(i, func(m *membertest.Member) { m.MemberListOverride = memberList(1, 2, 3) })
		}
	})
	h.warmUp()
	h.waitForConsistentRounds("membership")
	h.assertNoDivergence()

	h.updateMember(0, func(m *membertest.Member) { m.MemberListOverride = memberList(1, 2, 3, 0xdead) })
	h.waitForEvent("member 1 to be reported", func(e sinkEvent) bool {
		return e.Rule == verify.RuleMembership && e.Subject == "dead" && e.hasMinority(1)
	})

	h.updateMember(0, func(m *membertest.Member) { m.MemberListOverride = memberList(1, 2, 3) })
	h.waitForEvent("the divergence to be resolved", func(e sinkEvent) bool {
		return e.resolved && e.Rule == verify.RuleMembership
	})
}

func TestMonitor_RejectedRequestsReduceCoverage(t *testing.T) {
	h := newHarness(t, 3, func(h *harness) {
		h.updateMember(1, func(m *membertest.Member) {
			m.MethodErrors = map[string]error{
				pb.Lease_LeaseLeases_FullMethodName: status.Error(codes.Unimplemented, "unknown service"),
				pb.KV_Range_FullMethodName: status.Error(codes.PermissionDenied,
					"etcdserver: permission denied"),
			}
		})
	})
	h.warmUp()
	h.waitForConsistentRounds("lease")
	h.waitForConsistentRounds("membership")

	for rule, want := range map[string]float64{"revision": 3, "lease": 2, "membership": 3} {
		eventually(t, "the coverage metric of "+rule, func() bool { return h.numCovered(rule) == want })
	}
	if n := strings.Count(h.log.String(), "skipping a consistency check"); n != 1 {
		t.Errorf("coverage warning logged %d times, want 1:\n%s", n, h.log)
	}
	eventually(t, "Coverage to report the skipped member and the reason", func() bool {
		coverage := h.Coverage()
		return len(coverage) == 9 && coverage[3] == (RuleCoverage{"lease", 1, "A", "", false}) &&
			coverage[4] == (RuleCoverage{
				"lease", 2, "B", "the member's etcd version does not support this check", true,
			})
	})
	h.updateMember(1, func(m *membertest.Member) {
		if n := m.CallCounts[pb.Lease_LeaseLeases_FullMethodName]; n != 1 {
			t.Errorf("unsupported RPC was sent %d times, want 1", n)
		}
	})
}

func TestMonitor_ReportsAlarmOnce(t *testing.T) {
	h := newHarness(t, 3, nil)
	h.warmUp()
	setStatusErrors := func(errors ...string) {
		for i := range 3 {
			h.updateMember(i, func(m *membertest.Member) { m.StatusErrors = errors })
		}
	}

	setStatusErrors("etcdserver: no leader", "memberID:255 alarm:CORRUPT ")
	eventually(t, "the alarm metric", func() bool {
		return h.sumMetric("parallax_etcd_alarm_active", "ff", "CORRUPT") == 1
	})
	if got := h.Alarms(); len(got) != 1 || !slices.Equal(got[255], []string{"CORRUPT"}) {
		t.Errorf("Alarms() = %v, want CORRUPT for member 255", got)
	}

	// Another protobuf library formats the same alarm with different spacing.
	setStatusErrors("memberID:255  alarm:CORRUPT")
	h.waitForConsistentRounds("revision")

	setStatusErrors()
	eventually(t, "the alarm to be cleared", func() bool { return h.sumMetric("parallax_etcd_alarm_active") == 0 })
	if got := h.sink.reportedAlarms(); !slices.Equal(got, []string{"CORRUPT"}) {
		t.Errorf("reported alarms = %v, want CORRUPT once", got)
	}
	if n := strings.Count(h.log.String(), "etcd raised an alarm"); n != 1 {
		t.Errorf("alarm logged %d times, want 1", n)
	}
}

// Client requests can trigger a poll, so Trigger must never block.
func TestTrigger_CoalescesCallsWithoutBlocking(t *testing.T) {
	h := newHarness(t, 2, func(h *harness) { h.PollInterval = time.Hour })
	eventually(t, "the first poll", func() bool { return h.numPolls() == 1 })

	for range 1000 {
		h.Trigger()
	}
	eventually(t, "a triggered poll", func() bool { return h.numPolls() > 1 })
	if n := h.numPolls(); n > 4 {
		t.Errorf("got %v polls after 1000 triggers, want at most 4", n)
	}
}

func TestMonitor_SendsNoRequestsWhilePaused(t *testing.T) {
	paused := guard.New(nil, nil)
	paused.SetPaused(true)
	h := newHarness(t, 2, func(h *harness) { h.Guard = paused })
	eventually(t, "the members to be known", func() bool { return len(h.Config.Members.View().Members) == 2 })

	h.Trigger()
	time.Sleep(100 * time.Millisecond) // five poll intervals
	if n := h.numRequests(); n != 0 {
		t.Errorf("got %v requests, want 0", n)
	}
}

// kine, an etcd-compatible server, reports member and cluster IDs of zero.
func TestMonitor_SendsNoRequestsToServerWithoutIDs(t *testing.T) {
	h := newHarness(t, 1, func(h *harness) {
		h.updateMember(0, func(m *membertest.Member) { m.ID, m.ClusterID = 0, 0 })
	})

	h.Trigger()
	eventually(t, "a log message about kine", func() bool { return strings.Contains(h.log.String(), "may be kine") })
	time.Sleep(50 * time.Millisecond)
	if n := h.numRequests(); n != 0 {
		t.Errorf("got %v requests, want 0", n)
	}
}

// Parallax has at most one comparison request in flight per member (the bounded
// load guarantee in docs/design/guarantees.md).
func TestMonitor_WaitsForRequestSlot(t *testing.T) {
	h := newHarness(t, 2, nil)
	h.warmUp()
	h.waitForConsistentRounds("revision")

	release, err := h.Config.Members.View().Members[0].AcquireRequestSlot(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	before := h.numRequests("1")
	time.Sleep(100 * time.Millisecond) // five poll intervals
	if n := h.numRequests("1"); n != before {
		t.Errorf("got %v requests while the test held the request slot, want 0", n-before)
	}

	release()
	h.waitForConsistentRounds("revision")
}

// The monitor backs off from a hung member and keeps comparing the others.
func TestMonitor_BacksOffFromHungMember(t *testing.T) {
	h := newHarness(t, 3, nil)
	h.startWrites(5 * time.Millisecond)
	h.waitForConsistentRounds("revision")

	h.updateMember(1, func(m *membertest.Member) { m.HangStatus = true })
	start := time.Now()
	h.applyWrite(2)
	h.waitForEvent("the skipped write to be reported", func(e sinkEvent) bool { return e.Rule == "revision" })
	eventually(t, "the hung member to lose coverage", func() bool { return h.numCovered("revision") == 2 })
	if n, limit := h.numRequests("2", "failed"), 3+time.Since(start).Seconds()/2; n > limit {
		t.Errorf("got %v failed requests to the hung member, want at most %.1f", n, limit)
	}

	h.updateMember(1, func(m *membertest.Member) { m.HangStatus = false })
	eventually(t, "the member to regain coverage", func() bool { return h.numCovered("revision") == 3 })
}

func TestMonitor_DeletesMetricsOfRemovedMemberWhilePaused(t *testing.T) {
	h := newHarness(t, 3, func(h *harness) { h.Guard = guard.New(nil, nil) })
	h.warmUp()
	h.waitForConsistentRounds("lease")

	h.Guard.SetPaused(true)
	h.updateMember(2, func(m *membertest.Member) { m.Removed = true })
	eventually(t, "the member's metrics to be deleted", func() bool {
		return h.numCovered("revision") == 2 && h.numRequests("3") == 0
	})
}

// RevisionsAtIndex runs concurrently with the polls, so a poll may discard the
// history of a removed member while verifyCommitIndexes is reading from it.
func TestVerifyCommitIndexes_ToleratesMemberRemovedDuringRead(t *testing.T) {
	var wasRead atomic.Bool
	h := newHarness(t, 2, func(h *harness) {
		h.Guard = nil // A panic must fail the test.
		h.updateMember(1, func(m *membertest.Member) {
			m.MutateResponse = func(resp any) {
				read, ok := resp.(*pb.RangeResponse)
				if !ok {
					return
				}
				read.Header.MemberId++ // This makes the read fail.
				h.mu.Lock()
				defer h.mu.Unlock()
				delete(h.statusHistory, m.ID)
				wasRead.Store(true)
			}
		})
	})

	eventually(t, "a linearizable read", wasRead.Load)
	before := h.numPolls()
	eventually(t, "the next poll", func() bool { return h.numPolls() > before })
}

// A member that reports an alarm and then stops responding cannot report that
// the alarm was cleared, so only responding members may keep an alarm active.
func TestMonitor_IgnoresAlarmFromUnresponsiveMember(t *testing.T) {
	for name, makeUnresponsive := range map[string]func(*membertest.Member){
		"stopped": (*membertest.Member).Stop,
		"hung": func(m *membertest.Member) {
			m.Update(func(m *membertest.Member) { m.HangStatus = true })
		},
		"rejects requests": func(m *membertest.Member) {
			m.Update(func(m *membertest.Member) {
				m.StatusErr = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHarness(t, 3, nil)
			h.warmUp()
			setStatusErrors := func(i int, errors ...string) {
				h.updateMember(i, func(m *membertest.Member) { m.StatusErrors = errors })
			}
			for i := range 3 {
				setStatusErrors(i, "memberID:3 alarm:NOSPACE")
			}
			eventually(t, "the alarm", func() bool { return len(h.Alarms()[3]) == 1 })

			makeUnresponsive(h.Cluster.Members[2])
			eventually(t, "the member to lose coverage", func() bool { return h.numCovered("revision") == 2 })

			setStatusErrors(1)
			for range 3 {
				polls := h.numPolls()
				eventually(t, "a complete poll", func() bool { return h.numPolls() >= polls+2 })
				if len(h.Alarms()[3]) == 0 {
					t.Fatal("alarm was cleared while a responding member still reports it")
				}
			}

			setStatusErrors(0)
			eventually(t, "the alarm to be cleared", func() bool {
				return len(h.Alarms()) == 0 && h.sumMetric("parallax_etcd_alarm_active") == 0
			})
		})
	}
}
