package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestDurability_ReportsRestoreAcrossRestart restores a cluster while an
// observer is stopped. The next process must report the loss, and the one after
// that must not report it again.
func TestDurability_ReportsRestoreAcrossRestart(t *testing.T) {
	t.Parallel()
	const newIDs = "--initial-cluster-token=restored"
	versions := binary.EtcdVersions()
	for i, tt := range []struct {
		name         string
		restoreFlags []string
		// numLost and numLater are the numbers of writes after the snapshot and
		// after the restore.
		numLost, numLater int
		want              string
	}{
		{"new IDs", []string{newIDs}, 10, 1, "durability/revision_rollback"},
		{"written past", nil, 10, 150, "durability/history_rewritten"},
		{"revision bumped", cluster.RunbookRestoreFlags(0), 10, 1, "durability/log_rollback"},
		{"nothing lost", []string{newIDs}, 0, 0, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: versions[i%len(versions)]})
			b := &backupFixture{t: t, c: c, dir: t.TempDir()}
			var revision int64
			write := func(key string, n int) {
				for range n {
					revision = b.put(key, fmt.Sprint(revision))
				}
			}
			stateDir := t.TempDir()
			opts := parallax.Options{
				Endpoints: c.Endpoints(), NoClientListener: true, SkipReadyWait: true,
				// The test waits for the checkpoint to follow each change, so it scans continuously.
				Flags: []string{"--state-dir=" + stateDir, "--scan-interval=1s"},
			}
			// observe runs Parallax until its checkpoint describes the current history.
			observe := func(want map[string]int) {
				t.Helper()
				p := parallax.StartT(t, opts)
				require.NoError(t, p.WaitCheckpoint(t.Context(), stateDir, func(saved parallax.Checkpoint) bool {
					if saved.Record == nil || saved.Record.ReadAtRevision != revision {
						return false
					}
					status, err := c.Members[0].Status(t.Context())
					return err == nil && saved.QuorumIndex == int64(status.RaftAppliedIndex)
				}))
				got := parallax.GuaranteeCounts(harness.Metrics(t, p), parallax.GuaranteeViolationsMetric)
				if !maps.Equal(got, want) {
					t.Errorf("violations = %v, want %v", got, want)
				}
				require.NoError(t, p.Close())
			}

			write("/a", 50)
			var snapshot string
			if tt.numLost > 0 {
				snapshot = b.saveSnapshot(c.Members[0], "old.db")
				write("/a", tt.numLost)
			}
			observe(nil)
			want := map[string]int{tt.want: 1}
			if tt.numLost == 0 {
				snapshot, want = b.saveSnapshot(c.Members[0], "current.db"), nil
			}

			require.NoError(t, c.RestoreSnapshot(t.Context(), snapshot, tt.restoreFlags...))
			write("/b", tt.numLater)
			observe(want)
			write("/b", 1)
			observe(nil)
		})
	}
}

// TestDurability_ReportsRestoreWhileRunning loses 100 new keys. After a bump and a
// compaction they might as well have been deleted, so only the raft index shows the loss.
func TestDurability_ReportsRestoreWhileRunning(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name                string
		flags, restoreFlags []string
		want                string
		// hasFollower runs the script from the guide, which must report the rollback although no incident opens.
		hasFollower bool
	}{
		{"revision bumped", nil, []string{"--bump-revision=1000000000", "--mark-compacted"}, "log_rollback", false},
		{"sampling off", []string{"--shadow-max-reads-per-second=0"}, nil, "revision_rollback", true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c, stateDir := cluster.StartT(t, cluster.Options{}), t.TempDir()
			b := &backupFixture{t: t, c: c, dir: t.TempDir()}
			outgrowEmptyCluster(t, c)
			revision := b.put("/kept", "v")
			snapshot := b.saveSnapshot(c.Members[0], "old.db")
			p := parallax.StartT(t, parallax.Options{
				Endpoints: c.Endpoints(), Flags: append(tt.flags, "--state-dir="+stateDir),
			})
			var followed *testutil.LogBuffer
			if tt.hasFollower {
				_, followed = startDocumentedFollower(t, p.AdminURL, t.TempDir())
			}
			for i := range 100 {
				revision = b.put(numberedKey("/lost/", i), "v")
			}
			require.NoError(t, p.WaitCheckpoint(t.Context(), stateDir, func(saved parallax.Checkpoint) bool {
				return saved.QuorumRevision == revision
			}))
			if tt.hasFollower {
				require.Empty(t, followed.String())
			}

			require.NoError(t, c.RestoreSnapshot(t.Context(), snapshot, tt.restoreFlags...))
			if tt.hasFollower {
				expectRollbackLine(t, followed, tt.want)
			}
			harness.Eventually(t, "the rollback to be logged", func() bool { return len(p.Violations()) > 0 })
			got := parallax.GuaranteeCounts(harness.Metrics(t, p), parallax.GuaranteeViolationsMetric)
			if want := map[string]int{"durability/" + tt.want: 1}; !maps.Equal(got, want) {
				t.Errorf("violations = %v, want %v", got, want)
			}
			harness.AssertNoDivergence(t, p)
		})
	}
}

// expectRollbackLine waits for the output of [startDocumentedFollower], which must be one rollback.
func expectRollbackLine(t *testing.T, output *testutil.LogBuffer, wantReason string) {
	t.Helper()
	harness.Eventually(t, "the script to print a line", func() bool { return output.Count("\n") > 0 })
	var line struct{ Event, Reason string }
	require.NoError(t, json.Unmarshal([]byte(output.String()), &line), output.String())
	assert.Equal(t, "rollback", line.Event)
	assert.Equal(t, wantReason, line.Reason)
}
