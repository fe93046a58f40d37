package e2e

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// TestCollect_ResumesInterruptedCollection runs "parallax collect" on a
// divergent cluster with one member down. The collection is killed midway,
// resumed, and completed once the member is back. Finally, "parallax check"
// must identify the divergence from the bundle alone, with the cluster stopped.
func TestCollect_ResumesInterruptedCollection(t *testing.T) {
	t.Parallel()
	c := startDivergentCluster(t, 2)
	for i := range 8 {
		if _, err := c.Put(t.Context(), fmt.Sprint("/large/", i), strings.Repeat("v", 1<<20)); err != nil {
			t.Fatal(err)
		}
	}
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	if _, _, err := p.WaitDivergentKey(t.Context(), divergentKey(1)); err != nil {
		t.Fatal(err)
	}
	downMember := c.Members[2]
	dir := filepath.Join(t.TempDir(), "evidence")
	if err := downMember.Kill(); err != nil {
		t.Fatal(err)
	}
	args := []string{"collect", "--endpoints=" + c.Endpoints()[0], "--admin=" + p.AdminURL, "--wait=2s"}

	killDuringFirstSnapshot(t, args, dir)
	if n := len(bundleFiles(t, dir, "snapshot.db.part")); n != 1 {
		t.Errorf("got %d partial snapshots, want 1: members must be read one at a time", n)
	}
	statusBefore := readBundleFiles(t, dir, "status.json")
	if len(statusBefore) != 2 || len(bundleFiles(t, dir, "snapshot.db")) != 0 {
		t.Fatalf("got %d status files and %d snapshots, want 2 and 0", len(statusBefore),
			len(bundleFiles(t, dir, "snapshot.db")))
	}

	// Resume the collection while the member is still down.
	out, code := harness.RunParallax(t, append(args, dir)...)
	if last := lastLine(out); code != 3 || !strings.Contains(last, "all files of "+downMember.Name) {
		t.Errorf("exit %d, without %s:\n%s", code, downMember.Name, out)
	}
	statusAfter := readBundleFiles(t, dir, "status.json")
	if len(statusAfter) != 2 || !bytes.Equal(statusAfter[0], statusBefore[0]) ||
		!bytes.Equal(statusAfter[1], statusBefore[1]) {
		t.Error("files that were already complete were collected again")
	}
	if lines, err := os.ReadFile(filepath.Join(dir, "divergence-log.jsonl")); err != nil ||
		!bytes.Contains(lines, []byte(divergentKey(1))) {
		t.Errorf("divergence-log.jsonl does not mention the divergent key: %q, %v", lines, err)
	}

	t.Run("insufficient disk space", func(t *testing.T) {
		small := newDisk(t, "size=4m").Path
		out, code := harness.RunParallax(t, append(args, small)...)
		if code != 3 || !strings.Contains(out, "not enough disk space") ||
			len(bundleFiles(t, small, "snapshot.db*")) > 0 ||
			len(bundleFiles(t, small, "status.json")) != 2 {
			t.Errorf("exit %d\n%s", code, out)
		}
	})

	if err := downMember.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	if out, code = harness.RunParallax(t, append(args, dir)...); code != 0 ||
		len(bundleFiles(t, dir, "snapshot.db")) != 3 {
		t.Errorf("with all members: exit %d\n%s", code, out)
	}
	for _, name := range []string{"members.json", "leases.json", "version.json", "metrics.txt"} {
		if n := len(bundleFiles(t, dir, name)); n != 3 {
			t.Errorf("got %d copies of %s, want 3", n, name)
		}
	}

	assertBundleIsSelfContained(t, c, dir)
}

// killDuringFirstSnapshot runs Parallax with args to collect a bundle into dir
// at a low rate, and kills it once it has written part of a snapshot.
func killDuringFirstSnapshot(t *testing.T, args []string, dir string) {
	t.Helper()
	path, err := binary.Parallax(t.Context(), false)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(path, append(args, "--rate=1MiB", dir)...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, "a partial snapshot", func() bool {
		return len(bundleFiles(t, dir, "snapshot.db.part")) > 0
	})
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = cmd.Wait() // reports the kill signal
	must(t, testkit.CheckNoCrash(stderr.Bytes()))
}

// assertBundleIsSelfContained stops the cluster and checks that "parallax
// check" finds the divergence in the evidence bundle in dir. It then modifies a
// file of the bundle, which must be reported too.
func assertBundleIsSelfContained(t *testing.T, c *cluster.Cluster, dir string) {
	t.Helper()
	if err := c.StopAll(); err != nil {
		t.Fatal(err)
	}
	args := []string{"check-snapshot", dir}
	harness.ExpectReport(t, args, 1, "changed_key "+divergentKey(1)+" on "+c.Members[1].Name)

	status := bundleFiles(t, dir, "status.json")[0]
	if err := os.WriteFile(status, []byte("{}"), 0o600); err != nil {
		t.Fatal(err)
	}
	harness.ExpectReport(t, args, 1, "bundle_mismatch")
}

// TestCollect_CapturesSkippedEntryUnderLoad has a member skip a log entry
// while clients are writing. The check of the bundle must report the skipped
// entry, and must not suggest that a restore could explain the difference.
// Running the same command again must create a separate bundle.
func TestCollect_CapturesSkippedEntryUnderLoad(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/quiet/", 20, 10)
	writer := harness.StartWriter(t, c.Endpoints()[1], 100)
	writer.WaitForRounds(t, 50)
	if err := fault.ReproduceIssue18667(t.Context(), c.Members[0].Client(),
		numberedKey("/quiet/", 1), "/k2", "v"); err != nil {
		t.Fatal(err)
	}
	writer.WaitForRounds(t, 200)

	dir := filepath.Join(t.TempDir(), "evidence")
	args := []string{"collect", "--endpoints=" + c.Endpoints()[0], dir}
	if out, code := harness.RunParallax(t, args...); code != 0 {
		t.Fatalf("exit %d\n%s", code, out)
	}
	writer.WaitForRounds(t, 1)
	if out, code := harness.RunParallax(t, args...); code != 0 ||
		!strings.Contains(out, "parallax check-snapshot "+dir+"-2\n") ||
		len(bundleFiles(t, dir+"-2", "snapshot.db")) != 3 {
		t.Errorf("second collection: exit %d\n%s", code, out)
	}
	writer.Stop(t)

	for _, dir := range []string{dir, dir + "-2"} {
		out, code := harness.RunParallax(t, "check-snapshot", dir)
		skipped := strings.Contains(out, "a member skipped a raft log entry") ||
			strings.Contains(out, "store revision") // if the files happen to end at the same entry
		if code != 1 || !skipped {
			t.Errorf("exit %d\n%s", code, out)
		}
		t.Logf("%s", out[max(0, len(out)-2000):])
	}
}

func lastLine(text string) string {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	return lines[len(lines)-1]
}

// bundleFiles returns the paths of the files that match name in the member
// directories of a diagnostic bundle.
func bundleFiles(t *testing.T, dir, name string) []string {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, "*", name))
	if err != nil {
		t.Fatal(err)
	}
	return paths
}

// readBundleFiles returns the contents of the files that bundleFiles finds.
func readBundleFiles(t *testing.T, dir, name string) (contents [][]byte) {
	t.Helper()
	for _, path := range bundleFiles(t, dir, name) {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		contents = append(contents, b)
	}
	return contents
}

// TestCollect_FindsSkippedLastEntry has a member skip the last log entry of an
// idle cluster (etcd issue 18667). Its snapshot is one revision behind the
// others, just like that of a lagging member. An evidence bundle proves that it
// has diverged. For standalone snapshot files the result must be inconclusive,
// because the cluster could have been restored between the snapshots.
func TestCollect_FindsSkippedLastEntry(t *testing.T) {
	for _, version := range []string{binary.Etcd34, binary.Etcd35, binary.Etcd36} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version}), dir: t.TempDir()}
			populateKeys(t, b.c, "/quiet/", 20, 10)
			m1 := b.c.Members[0]
			if err := fault.ReproduceIssue18667(t.Context(), m1.Client(),
				numberedKey("/quiet/", 1), "/k2", "v"); err != nil {
				t.Fatal(err)
			}
			if err := b.c.WaitApplied(t.Context()); err != nil {
				t.Fatal(err)
			}

			var standalone []string
			for i, m := range b.c.Members {
				standalone = append(standalone, b.saveSnapshot(m, fmt.Sprintf("m%d.db", i+1)))
			}

			dir := filepath.Join(b.dir, "evidence")
			if out, code := harness.RunParallax(t, "collect", "--endpoints="+b.c.Endpoints()[0], dir); code != 0 {
				t.Fatalf("exit %d\n%s", code, out)
			}
			harness.ExpectReport(t, []string{"check-snapshot", dir}, 1,
				"missing_key /k2 on "+m1.Name, "revision_offset on "+m1.Name)

			// The files of etcd 3.4 record only the log index of the last
			// write, so the member might just be lagging.
			if version == binary.Etcd34 {
				return
			}
			harness.ExpectReport(t, append([]string{"check-snapshot"}, standalone...), 3,
				"unconfirmed missing_key /k2 on m1.db")
		})
	}
}
