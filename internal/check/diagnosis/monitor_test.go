package diagnosis

import (
	"context"
	"sync"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// Clients may stop writing after a revision gap has been confirmed, and before
// the keys are compared again. That comparison must still include the learner.
func TestRevisionsAtIndex_IncludesLearnerAfterWritesStop(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 100)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) { m.RaftIndex, m.AppliedIndex, m.IsLearner = 200, 200, m.ID == 3 })
	}
	tracker := cluster.NewTracker(cluster.Config{Endpoints: c.Endpoints(), DiscoverMembers: true})
	var running, writer sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = tracker.Run(t.Context()) })
	testkit.Eventually(t, "the members to be discovered", func() bool { return len(tracker.View().Members) == 3 })

	writeCtx, stopWriting := context.WithCancel(t.Context())
	defer stopWriting()
	writer.Go(func() { simulateWrites(writeCtx, c) })
	var obs Observations
	testkit.Eventually(t, "the learner to be seen applying a write", func() bool {
		obs = CheckMetadata(t.Context(), tracker, false)
		return len(obs.respondingMembers()) == 3 && len(obs.MembersWithUnverifiedRevision) == 0
	})
	stopWriting()
	writer.Wait()

	testkit.Eventually(t, "the learner's revision", func() bool {
		return len(obs.RevisionsAtIndex(t.Context(), tracker.View().Members)) == 3
	})
}
