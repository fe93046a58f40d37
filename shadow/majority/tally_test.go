package majority

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

func TestTally_MajorityCatchesUpDespiteDispute(t *testing.T) {
	now := time.Now()
	votes := tally{voters: ids{1, 2, 3}, pairs: []comparison{
		{members: [2]quorum.MemberID{1, 2}, equal: agreement{after: 5, reached: 10}},
		{members: [2]quorum.MemberID{1, 3}, disputedAt: now},
		{members: [2]quorum.MemberID{2, 3}, disputedAt: now},
	}}

	require.True(t, votes.hasCaughtUp(1, 10, now), "a member of the majority")
	require.False(t, votes.hasCaughtUp(1, 11, now), "a revision that the majority has not reached")
	require.False(t, votes.hasCaughtUp(3, 10, now), "the disputed member")
}

func TestTally_SilenceIsDisputeOnlyDuringTieOverRevisions(t *testing.T) {
	for tie, want := range map[trust.Tie]verdict{
		trust.NoTie: silent, trust.TieOverData: silent, trust.TieOverRevisions: disputed,
	} {
		require.Equal(t, want, tally{voters: ids{1, 2, 3}, tie: tie}.decide(1, span{4, 5}, time.Now()), "tie %d", tie)
	}
}
