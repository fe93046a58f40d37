package monitor

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
)

// This test simulates the worst possible client for the lease check. It grants
// a lease before each read of member 1 and revokes it before each read of
// member 2, so the two never return the same leases. The lease has a key, so
// revoking it increments the revision, and the grant is the only entry of the
// client that does not. The checker must not report a divergence.
func TestLeaseChecker_NoFalsePositiveForRegrantedLease(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := storeState{revision: 1}
		apply := func(e logEntry) {
			s.apply(e)
			s.consistentIndex++
		}
		maxUnrelated := rapid.IntRange(0, 3).Draw(t, "max unrelated entries per step")
		applyUnrelatedEntries := func() {
			for range rapid.IntRange(0, maxUnrelated).Draw(t, "unrelated entries") {
				kind := rapid.SampledFrom([]entryKind{entryPut, entryPut, entryPut, entryNoop}).Draw(t, "kind")
				apply(logEntry{kind: kind, key: 1})
			}
		}

		var checker LeaseChecker
		for read := range 20 {
			memberID := quorum.MemberID(1 + read%2)
			if memberID == 1 {
				apply(logEntry{kind: entryLeaseGrant, leaseID: 1})
				apply(logEntry{kind: entryPut, leaseID: 1})
			} else {
				apply(logEntry{kind: entryLeaseRevoke, leaseID: 1})
			}

			sample := LeaseSample{MemberID: memberID, Epoch: 1, CommitIndexTrusted: true}
			sample.AppliedBefore = s.consistentIndex
			applyUnrelatedEntries()
			sample.LeaseIDs = s.leaseIDs()
			applyUnrelatedEntries()
			sample.Revision = s.revision
			applyUnrelatedEntries()
			sample.CommittedAfter = s.consistentIndex

			if divergences := checker.Observe(sample); divergences != nil {
				t.Fatalf("read %d: false positive: %+v", read, divergences)
			}
		}
	})
}

// A member returns different leases once, which is too little to confirm a
// divergence, and then fails to respond. The mismatch must outlast the rounds
// that the member misses.
func TestMonitor_KeepsLeaseMismatchWhileMemberMissesRounds(t *testing.T) {
	endings := map[string]func(*harness){
		"the members agree again": func(h *harness) {
			h.updateMember(2, func(m *membertest.Member) { m.MethodErrors, m.Leases = nil, nil })
		},
		"the connection ends": func(h *harness) {
			h.Cluster.Members[2].Stop()
			h.waitForMember(3, func(m *cluster.Member) bool { return m.Epoch() == 0 })
		},
	}
	for name, endMismatch := range endings {
		t.Run(name, func(t *testing.T) {
			h := newManualHarness(t, time.Hour)
			if h.pollAllChecks() {
				t.Fatal("a healthy cluster has a mismatch")
			}

			fake := h.Cluster.Members[2]
			failLeaseRequests := func(m *membertest.Member) {
				m.MutateResponse = nil
				m.MethodErrors = map[string]error{
					"/etcdserverpb.Lease/LeaseLeases": status.Error(codes.Unavailable, "unavailable"),
				}
			}
			fake.Update(func(m *membertest.Member) {
				m.Leases = []int64{0xa1}
				m.MutateResponse = func(resp any) {
					if _, ok := resp.(*pb.LeaseLeasesResponse); ok {
						fake.Update(failLeaseRequests)
					}
				}
			})
			for poll := range 3 {
				if !h.pollAllChecks() {
					t.Fatalf("poll %d ended without a mismatch", poll)
				}
			}
			h.assertNoDivergence()

			endMismatch(h)
			eventually(t, "the end of the mismatch", func() bool { return !h.pollAllChecks() })
		})
	}
}
