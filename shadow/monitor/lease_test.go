package monitor

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/cluster/quorum"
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
