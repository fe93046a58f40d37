package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestRestore_AlwaysAdvancesRevision restores a cluster three times with the
// commands that "parallax check-snapshot FILE" prints: twice with the same snapshot, and
// once with a snapshot of the restored cluster. Each restore must continue
// above every revision that clients have seen, so that existing watches fail
// with a compaction error instead of silently missing events.
func TestRestore_AlwaysAdvancesRevision(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version}), dir: t.TempDir()}
			b.put("/a", "first")
			monday := b.saveSnapshot(b.c.Members[0], "monday.db")
			highest := int64(0)
			for i, file := range []string{monday, monday, ""} {
				highest = max(highest, b.put("/a", fmt.Sprint("round ", i)))
				watch := harness.Connect(t, b.c.Endpoints()...).Watch(t.Context(), "/a", clientv3.WithRev(highest))
				if first := <-watch; len(first.Events) != 1 {
					t.Fatalf("the first watch response is %+v, want one event", first)
				}
				if file == "" { // use a snapshot of the already restored cluster
					file = b.saveSnapshot(b.c.Members[1], "tuesday.db")
				}
				for range 20 {
					highest = b.put("/b", "more")
				}

				out, _ := harness.RunParallax(t, "check-snapshot", file, "--restore-commands",
					"--endpoints="+b.c.Endpoints()[0])
				b.runRestoreCommands(out)
				revision := b.put("/a", "restored")
				t.Logf("restore %d: revision %d comes after %d", i+1, revision, highest)
				if revision <= highest {
					t.Fatal("the revision did not advance, so the watch would silently miss new writes")
				}
				if next := <-watch; next.CompactRevision == 0 { // a compaction error makes clients list again
					t.Errorf("restore %d: the watch continued without a compaction error: %+v", i+1, next)
				}
			}
		})
	}
}

// TestRestore_FromArchive follows the steps for a backup that etcdutl cannot read.
func TestRestore_FromArchive(t *testing.T) {
	t.Parallel()
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Size: 1}), dir: t.TempDir()}
	b.put("/a", "saved")
	b.saveSnapshot(b.c.Members[0], "snapshot.db")
	b.put("/a", "discarded")
	archive, extracted := filepath.Join(t.TempDir(), "backup.tar.gz"), t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(b.dir, "state.json"), []byte("{}"), 0o600))
	require.NoError(t, exec.CommandContext(t.Context(), "tar", "-czf", archive, "-C", b.dir, ".").Run())

	out, code := harness.RunParallax(t, "check-snapshot", archive, "--restore-commands", endpointsFlag(b.c))
	require.Zero(t, code, out)
	require.Contains(t, out, "Extract the snapshot")
	require.NotContains(t, out, "etcdutl")

	require.NoError(t, exec.CommandContext(t.Context(), "tar", "-xf", archive, "-C", extracted).Run())
	out, _ = harness.RunParallax(t, "check-snapshot", filepath.Join(extracted, "snapshot.db"), "--restore-commands",
		endpointsFlag(b.c))
	b.runRestoreCommands(out)
	resp, err := b.c.Client().Get(t.Context(), "/a")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	assert.Equal(t, "saved", string(resp.Kvs[0].Value))
}

// runRestoreCommands follows the steps in the output of "parallax check-snapshot": it restores each
// member with etcdutl, stops the cluster, puts the restored data in place, and starts the cluster.
func (b *backupFixture) runRestoreCommands(output string) {
	b.t.Helper()
	etcdutl, err := binary.Etcdutl(b.t.Context())
	require.NoError(b.t, err)
	run := func(m *cluster.Member, pattern string) {
		line := regexp.MustCompile(`(?m)^ +` + pattern + `.*`).FindString(output)
		require.NotEmpty(b.t, line, "no command matches %q in\n%s", pattern, output)
		cmd := exec.CommandContext(b.t.Context(), "bash", "-c", `etcdutl() { "$0" "$@"; };`+line, etcdutl)
		cmd.Env = append(os.Environ(), "DATA_DIR="+m.DataDir)
		out, err := cmd.CombinedOutput()
		require.NoError(b.t, err, "%s\n%s", line, out)
	}

	for _, m := range b.c.Members {
		run(m, "etcdutl .* --name "+m.Name+" ")
	}
	for _, m := range b.c.Members {
		require.NoError(b.t, m.Kill()) // a graceful stop would wait for the open watch
		run(m, "mv ")
		m.ID = 0
	}
	require.NoError(b.t, b.c.StartAll(b.t.Context()))
}
