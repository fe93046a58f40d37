package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// checkAndSave runs "parallax check --save" on a divergent cluster. It verifies that
// the printed and the saved report have the facts, and that only the owner can read
// the files. It returns the snapshots in the order of the members.
func checkAndSave(t *testing.T, c *cluster.Cluster, facts ...string) []string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "evidence")
	harness.ExpectReport(t, []string{"check", endpointsFlag(c), "--save=" + dir}, 1, facts...)
	reportPath := filepath.Join(dir, "report.json")
	saved, err := os.ReadFile(reportPath)
	require.NoError(t, err)
	reporttest.ExpectFacts(t, reporttest.Decode(t, saved), facts...)

	files, err := filepath.Glob(filepath.Join(dir, "*.db"))
	if err != nil || len(files) != len(c.Members) {
		t.Fatalf("got the snapshots %q and %v, want one for each member", files, err)
	}
	for _, path := range append([]string{dir, reportPath}, files...) {
		info, err := os.Stat(path)
		require.NoError(t, err)
		if info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s has the mode %v", path, info.Mode())
		}
	}
	return files
}

// TestSave_ReportsDivergenceDespiteFullDisk saves to a disk that is too small for
// any snapshot. No partial file may remain, and no step may lead to the repair.
func TestSave_ReportsDivergenceDespiteFullDisk(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(newDisk(t, "size=1m").Path, "evidence")
	c := startDivergentCluster(t, 1)
	populateKeys(t, c, "/large/", 2, 1<<20)
	harness.ExpectReport(t, []string{"check", endpointsFlag(c), "--save=" + dir}, 4,
		"save_failed", "changed_key "+divergentKey(0)+" on m2")
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, files, 1, "want only the report")
	assert.Equal(t, "report.json", files[0].Name())

	out, _ := harness.RunParallax(t, "check", endpointsFlag(c), "--save="+dir+"-again")
	for text, want := range map[string]bool{
		"The snapshot of m2 was not saved: not enough disk space": true,
		"If m2 still cannot be saved":                             true,
		"parallax repair":                                         false,
	} {
		if strings.Contains(out, text) != want {
			t.Errorf("the output contains %q: %t, want %t:\n%s", text, !want, want, out)
		}
	}

	checkAndSave(t, c, "changed_key "+divergentKey(0)+" on m2") // on another disk, as the first step says
}

// TestSave_CopyOfDataDirectoryReplacesSnapshot follows the runbook for a member that cannot be
// saved. The copy must have the member's own data, and the repair must accept the stopped member.
func TestSave_CopyOfDataDirectoryReplacesSnapshot(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	c := startDivergentCluster(t, 1)
	m2 := c.Members[1]
	copyDir := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, m2.Stop())
	require.NoError(t, exec.Command("cp", "-a", m2.DataDir, copyDir).Run())

	out, code := harness.RunParallax(t, "repair", "remove", endpointsFlag(c), "--member=m2", "--keep=m1,m3",
		"--manual", "--data-dir="+m2.DataDir, "--repair-dir="+t.TempDir(), "--yes")
	if list, err := c.Members[0].Client().MemberList(t.Context()); err != nil || len(list.Members) != 2 {
		t.Fatalf("m2 was not removed (%v); the repair exited with code %d:\n%s", err, code, out)
	}

	out, _ = harness.RunParallax(t, "check-snapshot", copyDir, "--cluster", "--endpoints="+c.Members[0].ClientURL)
	if !strings.Contains(out, divergentKey(0)) {
		t.Errorf("the copy does not show the divergent key:\n%s", out)
	}
}

// TestSave_CapturesSkippedEntryUnderLoad has a member skip a log entry while
// clients are writing. The files must show that without the cluster.
func TestSave_CapturesSkippedEntryUnderLoad(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/quiet/", 20, 10)
	writer := harness.StartWriter(t, c.Endpoints()[1], 100)
	err := fault.ReproduceIssue18667(t.Context(), c.Members[0].Client(), numberedKey("/quiet/", 1), "/k2", "v")
	require.NoError(t, err)
	writer.WaitForRounds(t, 50)
	files := checkAndSave(t, c, "missing_key /k2 on m1")
	writer.Stop(t)

	require.NoError(t, c.Close())
	harness.ExpectReport(t, append([]string{"check-snapshot"}, files...), 1,
		"missing_key /k2 on "+filepath.Base(files[0]))
}

// TestSave_FindsSkippedLastEntry has a member skip the last log entry of an idle
// cluster (etcd issue 18667). Its snapshot is one revision behind the others, just
// like that of a lagging member. The saved report proves that it has diverged. For the
// files alone the result must be inconclusive, because the cluster could have been
// restored between the snapshots.
func TestSave_FindsSkippedLastEntry(t *testing.T) {
	t.Parallel()
	for _, version := range []string{binary.Etcd34, binary.Etcd35, binary.Etcd36} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version}), dir: t.TempDir()}
			populateKeys(t, b.c, "/quiet/", 20, 10)
			m1 := b.c.Members[0]
			err := fault.ReproduceIssue18667(t.Context(), m1.Client(), numberedKey("/quiet/", 1), "/k2", "v")
			require.NoError(t, err)
			require.NoError(t, b.c.WaitApplied(t.Context()))
			var files []string
			for _, m := range b.c.Members {
				files = append(files, b.saveSnapshot(m, m.Name+".db"))
			}
			checkAndSave(t, b.c, "missing_key /k2 on m1", "revision_offset on m1")

			// The files of etcd 3.4 record only the log index of the last
			// write, so the member might just be lagging.
			if version != binary.Etcd34 {
				b.expectFact(3, "unconfirmed missing_key /k2 on m1.db", files...)
			}
		})
	}
}
