package guarantee

import (
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

func TestKeyRecord_IsContradictedBy(t *testing.T) {
	state := func(createRevision, modRevision, version int64, value string) KeyState {
		return newKeyState([]compare.KV{
			{CreateRevision: createRevision, ModRevision: modRevision, Version: version, Value: []byte(value)},
		})
	}
	put := CheckpointKeyState{ReadAtRevision: 10, State: state(5, 10, 3, "a")}
	deleted := CheckpointKeyState{ReadAtRevision: 10}
	for _, tt := range []struct {
		name     string
		record   CheckpointKeyState
		state    KeyState
		revision int64
		want     bool
	}{
		{"same state", put, put.State, 10, false},
		{"other value", put, state(5, 10, 3, "b"), 10, true},
		{"missing", put, KeyState{}, 10, true},
		{"still deleted", deleted, KeyState{}, 10, false},
		{"not deleted", deleted, state(5, 9, 2, "a"), 10, true},
		{"later: unchanged", put, put.State, 20, false},
		{"later: deleted", put, KeyState{}, 20, false},
		{"later: created again", put, state(11, 11, 1, "b"), 20, false},
		{"later: updated", put, state(5, 11, 4, "b"), 20, false},
		{"later: older version", put, state(5, 9, 2, "a"), 20, true},
		{"later: version reused", put, state(5, 11, 3, "b"), 20, true},
		{"later: other creation", put, state(10, 15, 4, "b"), 20, true},
		{"later: created after deletion", deleted, state(11, 12, 2, "a"), 20, false},
		{"later: survived deletion", deleted, state(5, 12, 4, "a"), 20, true},
	} {
		if got := tt.record.isContradictedBy(tt.state, tt.revision); got != tt.want {
			t.Errorf("%s: isContradictedBy() = %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestQuorumRevision_IgnoresMinority(t *testing.T) {
	type revisions = map[quorum.MemberID]int64
	for _, tt := range []struct {
		name      string
		revisions revisions
		voters    []quorum.MemberID
		want      int64
	}{
		{"unknown voters", revisions{1: 5}, nil, 0},
		{"single member", revisions{1: 5}, []quorum.MemberID{1}, 5},
		{"one of two ahead", revisions{1: 5, 2: 9}, []quorum.MemberID{1, 2}, 5},
		{"one ahead and one behind", revisions{1: 9, 2: 5, 3: 2}, []quorum.MemberID{1, 2, 3}, 5},
		{"one ahead and one down", revisions{1: 9, 2: 5}, []quorum.MemberID{1, 2, 3}, 5},
		{"one voter and a learner", revisions{1: 9, 4: 9}, []quorum.MemberID{1, 2, 3}, 0},
	} {
		if got := quorumRevision(tt.revisions, tt.voters); got != tt.want {
			t.Errorf("%s: quorumRevision() = %d, want %d", tt.name, got, tt.want)
		}
	}
}

func TestConfirmedLoss_RequiresSameQuorumTwice(t *testing.T) {
	type round = map[quorum.MemberID]memberDurabilityVerdict
	lost := memberDurabilityVerdict{conn: &conns[1], memberRevision: 5, contradictsCheckpoint: true}
	reconnected := memberDurabilityVerdict{conn: &conns[2], memberRevision: 5, contradictsCheckpoint: true}
	intact := memberDurabilityVerdict{conn: &conns[1], memberRevision: 9}
	for _, tt := range []struct {
		name          string
		first, second round
		want          bool
	}{
		{"quorum", round{1: lost, 2: lost, 3: intact}, round{1: lost, 2: lost, 3: intact}, true},
		{"minority", round{1: lost}, round{1: lost}, false},
		{"minority and a learner", round{1: lost, 4: lost}, round{1: lost, 4: lost}, false},
		{"caught up", round{1: lost, 2: lost}, round{1: lost, 2: intact}, false},
		{"different quorums", round{1: lost, 2: lost}, round{2: lost, 3: lost}, false},
		{"reconnected", round{1: lost, 2: lost}, round{1: lost, 2: reconnected}, false},
	} {
		revision, got := confirmCommittedWriteLoss(tt.first, tt.second, []quorum.MemberID{1, 2, 3})
		assert.Equal(t, tt.want, got, tt.name)
		if got {
			assert.Equal(t, lost.memberRevision, revision, tt.name)
		}
	}
}

func TestRenewRecord_CountsAbandonedVerification(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		d := f.durability
		d.cfg.DurabilityKeyReader = &compare.Comparer{Breaker: compare.NewBreaker(f.cfg.Members)}
		f.RestoreCheckpoint(DurabilityCheckpoint{Record: &CheckpointKeyState{Key: []byte("old"), ReadAtRevision: 5}})
		d.candidate.Store(&verifiedKey{KV: compare.KV{Key: []byte("new"), ModRevision: 10}})

		for range maxVerifyAttempts {
			d.renewRecord(t.Context(), &cluster.View{}) // without voters, every attempt is inconclusive
		}

		assert.Equal(t, "new", string(f.Checkpoint().Record.Key))
		skipped := f.metrics.skippedChecks.WithLabelValues(string(Durability), string(SkipNotCovered))
		assert.Equal(t, 1, int(testutil.ToFloat64(skipped)))
	})
}
