package repair

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// doubtMajority makes the target differ from two members of which one has copied the other's data.
func (f *fakeRepair) doubtMajority() {
	f.restartDivergentTarget()
	f.kept[1].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
	f.options.Keep = []string{"A", "B"}
}

func TestRemove_SavesTargetIfKeepIsChosen(t *testing.T) {
	for name, test := range map[string]struct {
		setUp    func(*fakeRepair)
		wantSave bool
		wantText string
	}{
		"in doubt": {(*fakeRepair).doubtMajority, true, "may agree only because"},
		"no doubt": {(*fakeRepair).restartDivergentTarget, false, "were NOT listed"},
		"in doubt before the members restarted": {wantSave: true, setUp: func(f *fakeRepair) {
			f.restartDivergentTarget()
			f.decision.IsKeepChosen = true
		}},
		"empty data directory": {wantSave: true, wantText: "based on the saved snapshot", setUp: func(f *fakeRepair) {
			f.doubtMajority()
			f.options.DataDir = "/"
		}},
		"target is down": {wantText: "copy the member's data directory", setUp: func(f *fakeRepair) {
			f.options.Keep = []string{"A", "B"}
		}},
		"with --read-keys": {wantText: "copy the member's data directory", setUp: func(f *fakeRepair) {
			f.doubtMajority()
			f.options.ReadKeys = true
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFakeRepair(t, 2)
				test.setUp(f)
				f.rewriteDecision()
				f.phase, f.disrupt = "ACTION: Stop", func(f *fakeRepair) { f.target.Stop() }

				var out strings.Builder
				_ = Remove(t.Context(), &f.options, io.MultiWriter(f, &out), io.Discard) // the fake rejects the removal
				require.Contains(t, out.String(), "] Remove target")

				_, err := os.Stat(f.filePath(targetSnapshotFile))
				assert.Equal(t, test.wantSave, err == nil, "whether the target was saved")
				lists, _ := filepath.Glob(f.filePath(lostWritesPrefix + "*"))
				assert.Equal(t, test.wantSave, len(lists) == 1, "whether its writes were listed without --data-dir")
				assert.Contains(t, out.String(), test.wantText)
			})
		})
	}
}

func TestRemove_DoesNotStopTargetThatCannotBeSaved(t *testing.T) {
	const phase = "Save a snapshot of target"
	grow := func(f *fakeRepair) { f.target.Update(func(m *etcdtest.Member) { m.ExtraDBSize = 1 << 60 }) }
	runChangeTests(t, (*repair).remove, map[string]changeTest{
		"saved": {setUp: (*fakeRepair).doubtMajority, want: "Stop"},
		"no room at the first check": {
			setUp: (*fakeRepair).doubtMajority, phase: "This command will", disrupt: grow,
			wantErr: "the snapshot of target",
		},
		"no room at the save": {
			setUp: (*fakeRepair).doubtMajority, phase: phase, disrupt: grow, wantErr: "not stopped",
		},
		"stops responding": {
			setUp: (*fakeRepair).doubtMajority, phase: phase, wantErr: "no longer responds",
			disrupt: func(f *fakeRepair) { f.target.Stop() },
		},
	})
}

// The learner has the majority's data, and the target's snapshot may be the only copy of the other side.
func TestRemove_KeepsTargetSnapshotWhenLearnerIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeRepair(t, 2)
		f.options.Keep = []string{"A", "B"}
		f.replaceWithLearner()
		f.spare.SetKeys("wrong", "/key")
		require.NoError(t, os.WriteFile(f.filePath(targetSnapshotFile), []byte("the target"), 0o600))
		f.phase, f.disrupt = "ACTION: Stop", func(f *fakeRepair) { f.spare.Stop() }

		f.expect(Remove, pb.Cluster_MemberRemove_FullMethodName, "")
		content, err := os.ReadFile(f.filePath(targetSnapshotFile))
		require.NoError(t, err)
		assert.Equal(t, "the target", string(content))
	})
}

func TestPlanStop_SavesTargetBetweenAPIServerAndStop(t *testing.T) {
	r := &repair{Options: &Options{}, decision: &decision{Name: "m3"}, machine: &fakeHost{}}
	plan := (&removal{repair: r, local: host.State{IsStaticPod: true}, savesTarget: true}).planStop()

	require.Len(t, plan, 3)
	assert.Equal(t, stopAPIServerTitle, plan[0].title)
	assert.Contains(t, plan[1].title, "Save a snapshot of m3")
	assert.Contains(t, plan[2].title, "Stop m3")
}
