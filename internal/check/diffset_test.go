package check

import (
	"sync"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// After a raft snapshot transfer, the sender and the receiver also share
// whatever later writes derive from that state. They therefore count as one
// vote even for a key that was written after the transfer.
func TestDiffSet_SnapshotTransferAffectsVoteOnLaterWrites(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 10)
	c.Members[1].Update(func(m *membertest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
	tracker := cluster.NewTracker(cluster.Config{Endpoints: c.Endpoints()})
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { _ = tracker.Run(t.Context()) })
	testkit.Eventually(t, "the transfer to be seen", func() bool {
		config := tracker.QuorumConfig(tracker.View())
		return len(config.VoterIDs) == 3 && len(config.Transfers) == 1
	})

	diffs := newDiffSet(0, []byte("key"), redact.New(nil, false))
	diffs.tracker = tracker
	diffs.addKeyDivergences(tracker.View(), verify.Divergence{
		Key:      []byte("/new"),
		Revision: 12,
		Fields:   verify.FieldModRevision,
		Groups: []verify.Group{
			{Members: []quorum.MemberID{1, 2}, State: verify.State{KV: &kvcheck.KV{ModRevision: 11}}},
			{Members: []quorum.MemberID{3}, State: verify.State{KV: &kvcheck.KV{ModRevision: 12}}},
		},
	})
	if blamed := diffs.differences()[0].DivergentMemberIDs; len(blamed) > 0 {
		t.Errorf("check blames %v, want no majority", blamed)
	}
}
