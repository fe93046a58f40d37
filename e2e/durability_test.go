package e2e

import (
	"fmt"
	"maps"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/parallax"
)

// TestDurability_ReportsRestoreAcrossRestart restores a cluster while an
// observer is stopped. The next process must report the loss, and the one after
// that must not report it again.
func TestDurability_ReportsRestoreAcrossRestart(t *testing.T) {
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
		{"new IDs", []string{newIDs}, 10, 0, "durability/revision_rollback"},
		{"written past", nil, 10, 20, "durability/history_rewritten"},
		{"revision bumped", cluster.RunbookRestoreFlags(0), 10, 0, "durability/history_rewritten"},
		{"nothing lost", cluster.RunbookRestoreFlags(0), 0, 0, ""},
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
			opts := parallax.Options{
				Endpoints: c.Endpoints(), NoClientListener: true, SkipReadyWait: true,
				Flags: []string{"--data-dir=" + t.TempDir()},
			}
			// observe runs Parallax until it has a record of a new write to key.
			observe := func(key string, want map[string]int) {
				t.Helper()
				p := parallax.StartT(t, opts)
				write(key, 1)
				var got map[string]int
				hasRecord := func(samples map[string]float64) bool {
					got = parallax.GuaranteeCounts(samples, parallax.GuaranteeViolationsMetric)
					return parallax.Sum(samples, "parallax_durability_record_revision") == float64(revision)
				}
				err := p.WaitMetrics(t.Context(), "a record of the latest write", hasRecord)
				if err != nil {
					t.Fatal(err)
				}
				if !maps.Equal(got, want) {
					t.Errorf("violations = %v, want %v", got, want)
				}
				if err := p.Close(); err != nil {
					t.Fatal(err)
				}
			}

			write("/a", 50)
			var snapshot string
			if tt.numLost > 0 {
				snapshot = b.saveSnapshot(c.Members[0], "old.db")
				write("/a", tt.numLost)
			}
			observe("/a", nil)
			want := map[string]int{tt.want: 1}
			if tt.numLost == 0 {
				snapshot, want = b.saveSnapshot(c.Members[0], "current.db"), nil
			}

			if err := c.RestoreSnapshot(t.Context(), snapshot, tt.restoreFlags...); err != nil {
				t.Fatal(err)
			}
			write("/b", tt.numLater)
			observe("/b", want)
			observe("/b", nil)
		})
	}
}
