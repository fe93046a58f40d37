package monitor

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMonitor_DetectsAndResolvesSkippedWrite(t *testing.T) {
	h := newHarness(t, 3, nil)
	h.waitForConsistentRounds("revision")
	// A gap of one revision is visible only between two writes, so leave enough
	// time between them even on a busy machine.
	stopWrites := h.startWrites(50 * time.Millisecond)
	h.assertNoDivergence()

	h.applyWrite(2)
	h.waitForEvent("member 3 to be reported", func(e sinkEvent) bool {
		return e.Rule == verify.RuleRevision && e.hasMinority(3) && e.RevisionGap == 1
	})

	stopWrites()
	h.updateMember(2, func(m *membertest.Member) { m.Revision++ })
	h.applyWrite() // provides a new log index at which all revisions are equal
	h.waitForEvent("the divergence to be resolved", func(e sinkEvent) bool { return e.resolved })
}

func TestMonitor_DetectsMemberWithHigherRevision(t *testing.T) {
	h := newHarness(t, 3, nil)
	h.waitForConsistentRounds("revision")
	h.startWrites(50 * time.Millisecond)

	// Member 3 gains a revision, as if it applied an entry twice (etcd #14685).
	h.applyWrite(0, 1)
	h.waitForEvent("member 3 to be reported", func(e sinkEvent) bool {
		return e.Rule == "revision" && e.hasMinority(3)
	})
}

func TestMonitor_TwoDivergentMembersFormTwoGroups(t *testing.T) {
	h := newHarness(t, 2, nil)
	h.startWrites(10 * time.Millisecond)
	h.waitForConsistentRounds("revision")

	h.applyWrite(1)
	h.waitForEvent("a divergence", func(e sinkEvent) bool { return e.Rule == "revision" })
	h.waitForConsistentRounds("membership") // lets a few more polls run
	for _, e := range h.sinkEvents() {
		if len(e.Groups) != 2 || len(e.Groups[0].Members) != 1 || len(e.Groups[1].Members) != 1 {
			t.Errorf("got groups %+v, want two groups of one member", e.Groups)
		}
	}
}

func TestMonitor_NoFalsePositivesWithLagAndRestarts(t *testing.T) {
	h := newHarness(t, 3, nil)
	slowest := h.Cluster.Members[2]
	for i := range 400 {
		for j, m := range h.Cluster.Members {
			m.Update(func(m *membertest.Member) {
				lag := uint64(j * (i % 7)) // entries that are committed but not applied
				m.RaftIndex = 1000 + uint64(i)
				m.AppliedIndex = max(m.AppliedIndex, m.RaftIndex-lag)

				// Every other entry is a write. The entries in between
				// alternately grant and revoke lease 7.
				numApplied := int64(m.AppliedIndex - 1000)
				m.Revision = 100 + (numApplied+1)/2
				m.Leases = []int64{7}[:numApplied/2%2]
			})
		}
		if i%100 == 50 {
			slowest.Restart(t)
		}
		time.Sleep(time.Millisecond) // simulates write latency
	}

	h.warmUp()
	for _, rule := range []string{"revision", "lease", "membership"} {
		h.waitForConsistentRounds(rule)
	}
	h.assertNoDivergence()
	if n := h.numRounds("revision", verify.Divergent); n != 0 {
		t.Errorf("got %v divergent rounds, want 0", n)
	}
}

// If no write occurs after the monitor starts, it uses a linearizable read to
// establish that each member's commit index covers its state.
func TestMonitor_DetectsRevisionGapInIdleCluster(t *testing.T) {
	h := newHarness(t, 3, func(h *harness) {
		h.updateMember(2, func(m *membertest.Member) { m.Revision-- })
	})
	h.waitForEvent("member 3 to be reported", func(e sinkEvent) bool { return e.hasMinority(3) && e.RevisionGap == 1 })

	h.updateMember(2, func(m *membertest.Member) { m.Revision++ })
	h.waitForEvent("the divergence to be resolved", func(e sinkEvent) bool { return e.resolved })
}

func TestMonitor_SendsOnlyStatusRequestsToLearner(t *testing.T) {
	h := newHarness(t, 3, func(h *harness) {
		h.updateMember(2, func(m *membertest.Member) { m.IsLearner = true })
	})
	h.warmUp()
	for _, rule := range []string{"revision", "lease", "membership"} {
		h.waitForConsistentRounds(rule)
	}

	h.updateMember(2, func(m *membertest.Member) {
		for method := range m.CallCounts {
			if method != pb.Maintenance_Status_FullMethodName && method != grpc_health_v1.Health_Check_FullMethodName {
				t.Errorf("learner received %s", method)
			}
		}
	})
	if n := h.sumMetric("parallax_monitor_member_covered", "lease", "3"); n != 0 {
		t.Error("coverage of the learner by the lease check is not 0")
	}
	h.assertNoDivergence()
}

// A poll normally sends each member only a few Status requests, and stays
// within the burst limit even if the members are never observed to be equal.
func TestMonitor_BoundsStatusRequestsPerPoll(t *testing.T) {
	h := newHarness(t, 3, func(h *harness) { h.PollInterval = time.Hour })
	// measure applies a write, triggers two polls and returns the number of
	// requests that the revision check sent to member 1 in the meantime.
	measure := func() float64 {
		before := h.numRequests("revision", "1")
		h.applyWrite()
		polls := h.numPolls()
		h.Trigger()
		eventually(t, "a triggered poll", func() bool { return h.numPolls() > polls })
		h.Trigger()
		eventually(t, "a second triggered poll", func() bool { return h.numPolls() > polls+1 })
		return h.numRequests("revision", "1") - before
	}
	eventually(t, "the first poll", func() bool { return h.numPolls() == 1 })

	measure() // makes the commit indexes trusted
	if n, limit := measure(), float64(2*(1+burstBatchSize)+1); n > limit {
		t.Errorf("got %v Status requests after one write, want at most %v", n, limit)
	}

	// Make member 1 lag, and keep writing, because a poll sends a full burst
	// only if it sees a write. The bounded load guarantee allows 24 requests
	// plus a few more per poll, and the measurement overlaps up to three polls.
	h.updateMember(0, func(m *membertest.Member) { m.RaftIndex += 5 })
	h.startWrites(time.Millisecond)
	if n, limit := measure(), float64(3*(24+5)); n > limit {
		t.Errorf("got %v Status requests to a lagging member, want at most %v", n, limit)
	}
}

// If the cluster has one member, or only one responds, a poll sends a single
// Status request and reports nothing.
func TestMonitor_SendsNoBurstsToSingleMember(t *testing.T) {
	for _, numMembers := range []int{1, 3} {
		h := newHarness(t, numMembers, nil)
		eventually(t, "all members to respond", func() bool {
			return len(h.latestStatuses(h.Config.Members.View(), time.Time{})) == numMembers
		})
		for _, m := range h.Cluster.Members[1:] {
			m.Stop()
		}

		requestsBefore, pollsBefore := h.numRequests("revision", "1"), h.numPolls()
		stopWrites := h.startWrites(time.Millisecond)
		eventually(t, "ten more polls", func() bool { return h.numPolls() > pollsBefore+10 })
		stopWrites()

		polls := h.numPolls() - pollsBefore
		if n := h.numRequests("revision", "1") - requestsBefore; n > polls+2 {
			t.Errorf("%d members: got %v Status requests in %v polls, want one per poll", numMembers, n, polls)
		}
		h.assertNoDivergence()
	}
}

func TestRevisionsAtIndex_Learner(t *testing.T) {
	h := newHarness(t, 4, func(h *harness) {
		h.updateMember(0, func(m *membertest.Member) { m.Revision-- })
		h.updateMember(3, func(m *membertest.Member) { m.IsLearner = true })
	})
	var got cluster.RevisionsAtIndex
	waitForVoterRevisions := func() {
		eventually(t, "the voters' revisions", func() bool {
			got = h.RevisionsAtIndex(t.Context(), h.Config.Members.View().Members)
			return len(got) >= 3
		})
	}

	// A learner serves no linearizable reads, so its commit index is not
	// trusted until it applies a write.
	waitForVoterRevisions()
	if len(got) != 3 {
		t.Errorf("before any write: got %v, want only the voters", got)
	}

	h.warmUp()
	eventually(t, "the learner's revision", func() bool {
		waitForVoterRevisions()
		return len(got) == 4
	})
	if got[4].Revision != got[2].Revision || got[1].Revision != got[2].Revision-1 {
		t.Errorf("after a write: got %v, want member 1 one revision behind the others", got)
	}

	// A lagging learner does not prevent the voters from being compared.
	for i := range 3 {
		h.updateMember(i, func(m *membertest.Member) {
			m.RaftIndex, m.AppliedIndex = 1005, 1005
			m.Revision++
		})
	}
	waitForVoterRevisions()
	if len(got) != 3 {
		t.Errorf("with a lagging learner: got %v, want only the voters", got)
	}
}

func TestRevisionChecker_ResetsTrustAfterRegressionOrReconnect(t *testing.T) {
	for name, change := range map[string]func(*StatusSample){
		"lower revision":      func(s *StatusSample) { s.Revision-- },
		"lower commit index":  func(s *StatusSample) { s.RaftIndex-- },
		"lower applied index": func(s *StatusSample) { s.AppliedIndex-- },
		"new connection":      func(s *StatusSample) { s.Epoch++ },
	} {
		var checker RevisionChecker
		s := StatusSample{MemberID: 1, Epoch: 1, Revision: 10, RaftIndex: 20, AppliedIndex: 20}
		checker.Observe(s)
		s.Revision++
		checker.Observe(s)
		if !checker.CommitIndexTrusted(1, 1) {
			t.Fatal("commit index is not trusted after the revision increased")
		}

		change(&s)
		checker.Observe(s)
		if checker.CommitIndexTrusted(1, s.Epoch) {
			t.Errorf("%s: commit index is still trusted", name)
		}
	}
}
