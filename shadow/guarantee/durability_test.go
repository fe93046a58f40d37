package guarantee

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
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
		{"other lease", put, newKeyState([]compare.KV{
			{CreateRevision: 5, ModRevision: 10, Version: 3, Value: []byte("a"), Lease: 1},
		}), 10, true},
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
		{"only the second round", round{1: lost, 2: intact}, round{1: lost, 2: lost}, false},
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

func TestIsSuccessfulUnambiguousRead_RejectsCorruptKey(t *testing.T) {
	assert.False(t, isSuccessfulUnambiguousRead(compare.Response{Status: compare.OK, AmbiguousKeys: [][]byte{{'k'}}}))
}

func TestRenewRecord_CountsAbandonedVerification(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		d := f.durability
		d.cfg.DurabilityKeyReader = &compare.Comparer{Breaker: compare.NewBreaker(f.cfg.Members)}
		f.RestoreCheckpoint(DurabilityCheckpoint{Record: &CheckpointKeyState{Key: []byte("old"), ReadAtRevision: 5}})
		d.candidate.Store(&verifiedKey{KV: compare.KV{Key: []byte("new"), ModRevision: 10}})

		for range maxVerifyAttempts {
			assert.Equal(t, "old", string(f.Checkpoint().Record.Key))
			d.renewRecord(t.Context(), &cluster.View{}) // without voters, every attempt is inconclusive
		}

		assert.Equal(t, "new", string(f.Checkpoint().Record.Key))
		skipped := f.metrics.skippedChecks.WithLabelValues(string(Durability), string(SkipNotCovered))
		assert.Equal(t, 1, int(testutil.ToFloat64(skipped)))
	})
}

// A memberState is the data of a fake member, whose only key "k" was written at revision 15.
type memberState struct {
	revision, index int64
	value           string
	compacted       int64
	readErr         error
}

// checkpointed is the state that the checkpoint of newDurabilityFixture describes.
var checkpointed = memberState{revision: 20, index: 100, value: "v"}

func newDurabilityFixture(t *testing.T) *readFixture {
	f := newReadFixture(t)
	limit := compare.RateLimit{ReadsPerSecond: 1000, BytesPerSecond: 1 << 20}
	f.cfg.DurabilityKeyReader = compare.NewComparer(limit, compare.NewBreaker(f.cfg.Members))
	f.durability.poll(t.Context()) // adopts the pinned cluster
	f.setState(checkpointed, f.members...)
	f.ObserveVerifiedKeys([]compare.KV{
		{Key: []byte("older"), ModRevision: 14},
		{Key: []byte("k"), Value: []byte("v"), CreateRevision: 15, ModRevision: 15, Version: 1},
		{Key: []byte("oldest"), ModRevision: 13},
		{Key: make([]byte, 5<<10), ModRevision: 16}, // too long to be recorded
	}, time.Now())
	f.pollDurability()
	require.Equal(t, "k", string(f.Checkpoint().Record.Key))
	return f
}

func (f *readFixture) setState(s memberState, members ...*etcdtest.Member) {
	kv := &mvccpb.KeyValue{Key: []byte("k"), Value: []byte(s.value), CreateRevision: 15, ModRevision: 15, Version: 1}
	for _, m := range members {
		m.Update(func(m *etcdtest.Member) {
			etcdtest.ServeRecords(s.revision, s.compacted, kv)(m)
			m.RaftIndex, m.AppliedIndex, m.ReadErr = uint64(s.index), uint64(s.index), s.readErr
		})
	}
}

func (f *readFixture) restartWith(s memberState, members ...*etcdtest.Member) {
	f.setState(s, members...)
	for _, m := range members {
		m.Restart(f.t)
	}
}

// pollDurability polls once all members have responded to a new probe.
func (f *readFixture) pollDurability() {
	start := time.Now()
	for _, fake := range f.members {
		f.await("a probe", func() bool {
			view := f.cfg.Members.View()
			probe := view.Member(fake.ID).LastProbe()
			return len(view.VoterIDs) > 0 && probe.Liveness == cluster.Up && probe.RequestedAt.After(start)
		})
	}
	f.durability.poll(f.t.Context())
}

func (f *readFixture) numDurabilityChecks() int {
	return int(testutil.ToFloat64(f.metrics.checks[Durability]))
}

// describeViolations formats the violations of durability, each of which must have occurred once.
func (f *readFixture) describeViolations() string {
	var lines []string
	for _, e := range f.LatestEvents() {
		assert.Equal(f.t, Durability, e.Guarantee)
		assert.Equal(f.t, int64(1), e.TotalViolations)
		lines = append(lines, fmt.Sprintf("%s %q at %d, after %d", e.Reason, e.Key, e.Revision, e.MinAllowedRevision))
	}
	return strings.Join(lines, "; ")
}

func TestDurability_ReportsLossOnceAndAdoptsNewHistory(t *testing.T) {
	for _, tt := range []struct {
		name     string
		restored memberState
		want     string
	}{
		{"complete backup", memberState{revision: 20, index: 30, value: "v"}, ""},
		{"later writes", memberState{revision: 30, index: 110, value: "v", compacted: 25}, ""},
		{"unreadable record", memberState{revision: 30, index: 110, readErr: rpctypes.ErrGRPCPermissionDenied}, ""},
		{"lost write", memberState{revision: 19, index: 100, value: "v"}, `revision_rollback "" at 19, after 20`},
		{"bumped revision", memberState{revision: 50, index: 99, value: "v"}, `log_rollback "" at 50, after 20`},
		{"written past", memberState{revision: 30, index: 110, value: "w"}, `history_rewritten "k" at 15, after 15`},
		{"written past and compacted", memberState{revision: 30, index: 110, value: "w", compacted: 25},
			`history_rewritten "k" at 30, after 15`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newDurabilityFixture(t)
				f.restartWith(tt.restored, f.members...)
				f.pollDurability()
				f.pollDurability()

				assert.Equal(t, tt.want, f.describeViolations())
				assert.Equal(t, tt.restored.revision, f.Checkpoint().QuorumRevision)
				assert.Equal(t, tt.restored.index, f.Checkpoint().QuorumIndex)
				assert.Equal(t, tt.want == "", f.Checkpoint().Record != nil, "only a loss discards the record")
			})
		})
	}
}

type otherClusterPinned struct{ cluster.Reader }

func (r otherClusterPinned) RoutingDecision() routing.Decision {
	decision := r.Reader.RoutingDecision()
	decision.Pin.ClusterID++
	return decision
}

func TestDurability_KeepsCheckpointUntilLossIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDurabilityFixture(t)
		checkpoint := f.Checkpoint()
		wantNoLoss := func(situation string) {
			f.pollDurability()
			require.Empty(t, f.describeViolations(), situation)
			require.Equal(t, checkpoint, f.Checkpoint(), situation)
		}
		behind := memberState{revision: 19, index: 99}

		f.restartWith(behind, f.members[0])
		wantNoLoss("a minority is behind")
		assert.Equal(t, 1, f.numDurabilityChecks())

		f.restartWith(memberState{revision: 19, index: 99, readErr: rpctypes.ErrGRPCTimeout}, f.members[1])
		wantNoLoss("a linearizable read fails")
		assert.Equal(t, 1, f.numDurabilityChecks(), "a failed read is no agreement either")

		f.restartWith(memberState{revision: 50, index: 99, readErr: rpctypes.ErrGRPCTimeout}, f.members[1])
		wantNoLoss("a linearizable read fails, so a low raft index may be lag")

		f.restartWith(behind, f.members[1])
		f.members[1].Update(func(m *etcdtest.Member) {
			m.MutateResponse = func(resp any) {
				if _, isRead := resp.(*pb.RangeResponse); isRead {
					f.setState(checkpointed, m)
				}
			}
		})
		wantNoLoss("a member catches up between the two rounds")

		f.cfg.Pause.SetPaused(true)
		f.restartWith(behind, f.members[2])
		wantNoLoss("the comparisons are paused")

		f.cfg.Pause.SetPaused(false)
		tracker := f.cfg.Members
		f.cfg.Members = otherClusterPinned{tracker}
		wantNoLoss("the view does not describe the pinned cluster")

		f.cfg.Members = tracker
		f.pollDurability()
		assert.Equal(t, `revision_rollback "" at 19, after 20`, f.describeViolations())
	})
}

func TestDurability_CountsAcknowledgedWriteTowardQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDurabilityFixture(t)
		f.setRevisions(21)
		otherCluster := decode.Header{ClusterID: kvClusterID + 1, MemberID: 2, Revision: 50}
		f.readRule.ackedWrites.record(otherCluster)
		f.pollDurability()
		assert.Equal(t, int64(20), f.Checkpoint().QuorumRevision)

		f.readRule.ackedWrites.record(otherCluster)
		serveKVCall(f.Checker, pb.KV_Put_FullMethodName, 2, 21)
		f.pollDurability()
		assert.Equal(t, int64(21), f.Checkpoint().QuorumRevision)
	})
}

func TestDurability_DiscardsEverythingFromUnrelatedCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDurabilityFixture(t)
		lineage, earlier := f.Checkpoint().ClusterLineageID, time.Now().Add(-time.Millisecond)
		f.RestoreCheckpoint(DurabilityCheckpoint{ClusterLineageID: lineage + 1, QuorumRevision: 500})
		f.durability.poll(t.Context())
		f.durability.poll(t.Context())
		assert.Equal(t, DurabilityCheckpoint{ClusterLineageID: lineage}, f.Checkpoint(), "before the next probes")

		f.ObserveVerifiedKeys([]compare.KV{{Key: []byte("in flight"), ModRevision: 500}}, earlier)
		f.pollDurability()
		assert.Nil(t, f.Checkpoint().Record)

		f.ObserveVerifiedKeys([]compare.KV{{Key: []byte("k"), ModRevision: 15}}, time.Now())
		f.pollDurability()
		assert.NotNil(t, f.Checkpoint().Record)
		assert.Empty(t, f.describeViolations())
	})
}

func TestDurability_VerifiesRecordThatWasReadBeforeRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDurabilityFixture(t)
		readAt := time.Now()
		f.pollDurability()
		require.Zero(t, f.numDurabilityChecks(), "nothing has changed")

		f.ObserveVerifiedKeys([]compare.KV{{Key: []byte("lost"), ModRevision: 18}}, readAt)
		f.restartWith(checkpointed, f.members...)
		f.pollDurability()
		f.pollDurability()
		require.Equal(t, 1, f.numDurabilityChecks(), "the old record is verified, and the new record must wait")

		time.Sleep(5 * time.Second)
		f.pollDurability()
		assert.Equal(t, `history_rewritten "lost" at 18, after 18`, f.describeViolations())
		assert.Equal(t, 2, f.numDurabilityChecks())
	})
}
