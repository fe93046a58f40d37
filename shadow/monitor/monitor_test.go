package monitor

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/pause"
)

func addZombie(resp any) {
	if list, ok := resp.(*pb.MemberListResponse); ok {
		list.Members = append(list.Members, &pb.Member{ID: 0xdead})
	}
}

func TestMonitor_NamesDivergentMemberAndNoticesRepair(t *testing.T) {
	for _, tt := range []struct {
		name    string
		damage  func(*etcdtest.Member)
		rule    divergence.Rule
		subject string
	}{
		{"skipped entry", func(m *etcdtest.Member) { m.Revision-- }, divergence.RuleRevision, ""},
		{"repeated entry", func(m *etcdtest.Member) { m.Revision++ }, divergence.RuleRevision, ""},
		{"idle learner", func(m *etcdtest.Member) { m.Revision, m.IsLearner = 99, true }, divergence.RuleRevision, ""},
		{"lost lease", func(m *etcdtest.Member) { m.Leases = []int64{7} }, divergence.RuleLease, "fffffffffffffffb"},
		{"extra lease", func(m *etcdtest.Member) { m.Leases = []int64{8, 7, -5} }, divergence.RuleLease, "8"},
		{"zombie", func(m *etcdtest.Member) { m.MutateResponse = addZombie }, divergence.RuleMembership, "dead"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newHarness(t, tt.damage)
				h.pollUntil("a majority", func() bool {
					return len(h.findings) > 0 && len(h.findings[0].Divergent) > 0
				})
				f := h.findings[0]
				require.Equal(t, tt.rule, f.Rule, "finding: %+v", f)
				require.Equal(t, tt.subject, f.Subject, "finding: %+v", f)
				require.Equal(t, []quorum.MemberID{3}, f.Divergent, "finding: %+v", f)
				require.Empty(t, h.Regroup(f, time.Now().Add(time.Second)), "old responses must not end a finding")

				h.Members[2].Update(func(m *etcdtest.Member) {
					m.Revision, m.Leases, m.MutateResponse = 100, []int64{-5, 7}, nil
				})
				h.Members[2].Restart(t)
				time.Sleep(2 * time.Second) // Skip the polls until a probe reconnects.
				repairedAt := time.Now()
				h.pollUntil("the members to agree", func() bool {
					for _, m := range h.Members {
						m.Update(applyWrite) // only that makes a learner trusted
					}
					groups := h.Regroup(f, repairedAt)
					return len(h.findings) == 0 && h.IsSettled() && len(groups) == 1 && len(groups[0].Members) == 3
				})
			})
		})
	}
}

func applyWrite(m *etcdtest.Member) {
	m.Revision++
	m.RaftIndex++
	m.AppliedIndex++
}

func TestMonitor_LagIsInconclusiveAndHasBoundedCost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.Revision, m.AppliedIndex, m.Leases = 95, 990, nil })
		h.checkRevisions(t.Context(), h.cfg.Members.View())
		// Besides the bursts, there is one Status request and one linearizable read.
		if n := h.numRequests("1"); n > 26 {
			t.Errorf("the revision comparison sent %v requests to one member, want at most 26", n)
		}
		h.pollUntil("unverified revisions", func() bool { return h.Summary().InDoubt[divergence.RuleRevision] })
		assert.Empty(t, h.findings)
		assert.False(t, h.IsSettled(), "summary: %+v", h.Summary())
		assert.True(t, h.Summary().InDoubt[divergence.RuleLease], "summary: %+v", h.Summary())
	})
}

func TestMonitor_BoundsFindingsForManyLeases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) {
			for id := range int64(4 * maxMismatchesPerPair) {
				m.Leases = append(m.Leases, 100+id)
			}
		})
		h.pollUntil("findings", func() bool { return len(h.findings) > 0 })
		if len(h.findings) != maxMismatchesPerPair {
			t.Errorf("got %d findings, want %d", len(h.findings), maxMismatchesPerPair)
		}
	})
}

// An untrusted member's list cannot be placed in the log, so it proves nothing.
func TestMonitor_IsNotSettledByUnreadOrUnprovedLists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) {
			m.MethodErrors = map[string]error{pb.KV_Range_FullMethodName: rpctypes.ErrGRPCPermissionDenied}
		})
		if h.IsSettled() {
			t.Error("settled before any list was read")
		}
		h.pollUntil("the monitor to settle", h.IsSettled)

		h.Members[2].Update(func(m *etcdtest.Member) { m.MutateResponse = addZombie })
		h.pollUntil("the mismatch", func() bool { return !h.IsSettled() })
		if len(h.findings) > 0 {
			t.Errorf("got findings %+v, want none", h.findings)
		}
	})
}

// An entry that is applied twice looks like a snapshot, and starts a new ledger.
// If that happens during a poll, the lists are read before the ledger is trusted.
func TestMonitor_IsNotSettledUntilNewLedgerIsCompared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		h.pollUntil("the monitor to settle", h.IsSettled)
		for _, m := range h.Members {
			m.Update(applyWrite)
		}
		h.Members[2].Update(func(m *etcdtest.Member) { m.Revision++ })
		for _, rule := range listRules() {
			h.checkLists(t.Context(), h.cfg.Members.View(), rule)
		}
		if h.IsSettled() {
			t.Error("settled before the new revision was compared")
		}
		h.pollUntil("a finding", func() bool { return len(h.findings) > 0 })
	})
}

func TestMonitor_IsNotSettledByFailedLinearizableRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) {
			m.Revision++
			m.MethodErrors = map[string]error{pb.KV_Range_FullMethodName: rpctypes.ErrGRPCLeaderChanged}
		})
		h.pollOnce()
		if h.IsSettled() {
			t.Error("settled although a revision was not compared")
		}
	})
}

func TestMonitor_RejectedRequestsReduceCoverage(t *testing.T) {
	for wantReason, err := range map[string]error{
		"permission denied": rpctypes.ErrGRPCPermissionDenied,
		"too large":         status.Error(codes.ResourceExhausted, "grpc: received message larger than max"),
		"does not support":  status.Error(codes.Unimplemented, "unknown method"),
	} {
		t.Run(wantReason, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newHarness(t, func(m *etcdtest.Member) {
					m.MethodErrors = map[string]error{pb.Lease_LeaseLeases_FullMethodName: err}
				})
				h.pollOnce()
				h.pollUntil("only the leases of member 3 to be skipped", func() bool {
					skipped := slices.DeleteFunc(h.Coverage(), func(c RuleCoverage) bool { return c.SkipReason == "" })
					return len(skipped) == 1 && skipped[0].MemberID == 3 && h.IsSettled() &&
						strings.Contains(skipped[0].SkipReason, wantReason) &&
						h.sumMetric("parallax_monitor_member_covered", "lease") == 2
				})
				log, wantHint := h.log.String(), cluster.IsAuthError(err)
				if strings.Count(log, "skipping") != 1 || strings.Contains(log, permissionReadAll) != wantHint {
					t.Errorf("want one warning (with a permission hint: %t), got:\n%s", wantHint, log)
				}
			})
		})
	}
}

func TestMonitor_ReportsAlarmOnceWhileMemberResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) {
			m.StatusErrors = []string{"etcdserver: no leader", "memberID:255  alarm:CORRUPT "}
		})
		h.pollOnce()
		h.pollUntil("the alarm", func() bool {
			return slices.Contains(h.Alarms()["CORRUPT"], 255) &&
				h.sumMetric("parallax_etcd_alarm_active", "ff", "CORRUPT") == 1
		})
		h.Members[2].Stop()
		time.Sleep(time.Second) // Skip the polls until the next probe.
		h.pollUntil("the alarm to end", func() bool {
			return len(h.Alarms()) == 0 && h.sumMetric("parallax_etcd_alarm_active") == 0
		})
		if !slices.Equal(h.raisedAlarms, []string{"CORRUPT"}) {
			t.Errorf("raised alarms = %v, want CORRUPT once", h.raisedAlarms)
		}
	})
}

func TestMonitor_OnlyForgetsRemovedMembersWhilePaused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		h.pollUntil("requests", func() bool { return h.numRequests("3") > 0 })
		before := h.numRequests("1")

		h.cfg.Pause = new(pause.Switch)
		h.cfg.Pause.SetPaused(true)
		h.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
		h.pollUntil("the member's metrics to be deleted", func() bool {
			return h.sumMetric("parallax_monitor_member_covered", "3") == 0
		})
		h.RevisionsAtIndex(t.Context(), h.cfg.Members.View().Members)
		if n := h.numRequests("1") - before; n != 0 {
			t.Errorf("got %v requests while paused, want 0", n)
		}
	})
}

func TestMonitor_SkipsMemberWithRequestInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		release, err := h.cfg.Members.View().Member(1).AcquireRequestSlot(t.Context())
		require.NoError(t, err)
		defer release()

		h.cfg.RequestTimeout = 20 * time.Millisecond
		h.pollUntil("requests to another member", func() bool { return h.numRequests("2") > 0 })
		if n := h.numRequests("1"); n != 0 {
			t.Errorf("got %v requests to the busy member, want 0", n)
		}
	})
}

func TestMonitor_TrustsLearnerOnlyAfterWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.IsLearner, m.Revision = true, 90 })
		waitForRevisions := func(voter, learner int64) {
			t.Helper()
			h.pollUntil("the revisions at one index", func() bool {
				got := h.RevisionsAtIndex(t.Context(), h.cfg.Members.View().Members)
				return got[1].Revision == voter && got[2].Revision == voter && got[3].Revision == learner
			})
		}
		waitForRevisions(100, 0)
		for _, m := range h.Members {
			m.Update(applyWrite)
		}
		waitForRevisions(101, 91)

		h.Members[2].Update(func(m *etcdtest.Member) {
			if m.CallCounts[pb.KV_Range_FullMethodName]+m.CallCounts[pb.Lease_LeaseLeases_FullMethodName] > 0 {
				t.Errorf("the learner received requests that it cannot serve: %v", m.CallCounts)
			}
		})
	})
}

func TestRun_PollsWhenProbesRevealGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		var isFound atomic.Bool
		h.cfg.PollInterval, h.cfg.OnFinding = time.Hour, func(divergence.Finding) { isFound.Store(true) }
		for range 1000 {
			h.Trigger() // must not block
		}
		var wg sync.WaitGroup
		wg.Go(func() { h.Run(t.Context()) })
		t.Cleanup(wg.Wait)
		testutil.Eventually(t, "the triggered poll", func() bool {
			return len(h.trigger) == 0 && h.IsSettled()
		})

		h.Members[0].Update(applyWrite)
		h.Members[2].Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 1001, 1001 })
		testutil.Eventually(t, "a finding", isFound.Load)
	})
}

func TestMonitor_SettlesWithoutMemberThatCannotBeCompared(t *testing.T) {
	for name, change := range map[string]func(*etcdtest.Member){
		"Status fails": func(m *etcdtest.Member) { m.StatusErr = status.Error(codes.Internal, "") },
		"no leader":    func(m *etcdtest.Member) { m.LeaderID = 0 },
		"learner":      func(m *etcdtest.Member) { m.IsLearner = true },
	} {
		synctest.Test(t, func(t *testing.T) {
			h := newHarness(t)
			h.Members[2].Update(change)
			h.pollOnce()
			assert.True(t, h.IsSettled(), name)
			assert.Equal(t, []quorum.MemberID{1, 2}, h.Summary().ReadFrom[divergence.RuleRevision], name)
			h.Members[2].Update(func(m *etcdtest.Member) {
				assert.Zero(t, m.CallCounts[pb.KV_Range_FullMethodName], "%s: linearizable reads", name)
			})
			assert.Nil(t, h.RevisionsAtIndex(t.Context(), h.cfg.Members.View().Members), name)
		})
	}
}

// After a raft snapshot, etcd reports a stale applied index until the next entry.
func TestSummary_AcceptsStaleAppliedIndexOnlyWithoutWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.AppliedIndex = 900 })
		h.pollOnce()
		assert.False(t, h.Summary().InDoubt[divergence.RuleRevision])
		assert.Len(t, h.Summary().ReadFrom[divergence.RuleLease], 3)
		for _, m := range h.Members {
			m.Update(applyWrite)
		}
		h.pollOnce()
		assert.True(t, h.Summary().InDoubt[divergence.RuleRevision])
	})
}

func TestMonitor_KeepsGapUnreportedUntilBothSidesRespondAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.Revision++ })
		h.RevisionsAtIndex(t.Context(), h.cfg.Members.View().Members) // This finds the gap.
		h.Members[2].Update(func(m *etcdtest.Member) { m.StatusErr = status.Error(codes.Internal, "") })
		h.pollOnce()
		assert.Empty(t, h.findings)
		assert.False(t, h.IsSettled())

		h.Members[2].Update(func(m *etcdtest.Member) { m.StatusErr = nil })
		h.pollOnce()
		require.Len(t, h.findings, 1)
		assert.EqualValues(t, 101, h.findings[0].Groups[0].Revision)
	})
}

func TestMonitor_ProvesDifferentPeerURLsInOnePoll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) {
			m.MutateResponse = func(resp any) {
				if list, ok := resp.(*pb.MemberListResponse); ok {
					list.Members[0].PeerURLs = []string{"http://old"}
					slices.Reverse(list.Members) // The order makes no difference.
				}
			}
		})
		h.pollOnce()
		require.Len(t, h.findings, 1)
		assert.Equal(t, "1", h.findings[0].Subject)
		assert.True(t, h.findings[0].Groups[0].Entry.PeerURLsDiffer)
	})
}

func TestMonitor_ExplainsFailedListAndForgetsOnlyRejectedList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		h.pollOnce()
		for _, step := range []struct {
			code       codes.Code
			wantReason string
			wantLists  int
		}{
			{codes.Internal, "the request failed", 3},
			{codes.DeadlineExceeded, "took longer than 10s", 3},
			{codes.Unimplemented, "does not support", 2},
		} {
			h.Members[2].Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{pb.Lease_LeaseLeases_FullMethodName: status.Error(step.code, "")}
			})
			h.pollOnce()
			skipped := slices.DeleteFunc(h.Coverage(), func(c RuleCoverage) bool { return c.SkipReason == "" })
			require.Len(t, skipped, 1)
			assert.Contains(t, skipped[0].SkipReason, step.wantReason)
			assert.Equal(t, step.code == codes.Unimplemented, skipped[0].Unsupported)
			assert.Len(t, h.Summary().ReadFrom[divergence.RuleLease], step.wantLists)
		}
	})
}

func TestMonitor_KeepsAlarmsWhileNoMemberResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t, func(m *etcdtest.Member) { m.StatusErrors = []string{"alarm:NOSPACE", "alarm:CORRUPT"} })
		h.pollOnce()
		assert.Len(t, h.raisedAlarms, 2)
		for _, m := range h.Members {
			m.Stop()
		}
		time.Sleep(2 * time.Second)
		h.pollOnce()
		assert.Len(t, h.Alarms(), 2)
		assert.Equal(t, "the member is unreachable", h.Coverage()[0].SkipReason)
	})
}
