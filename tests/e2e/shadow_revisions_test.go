package e2e

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// skipLogEntries stops m, advances its consistent index by the given number of
// entries, calls do, and starts m again. The member therefore never applies the
// entries that do appends to the log.
func skipLogEntries(t *testing.T, m *cluster.Member, entries int64, do func() error) {
	t.Helper()
	require.NoError(t, m.Stop())
	require.NoError(t, fault.ShiftConsistentIndex(m.DBPath(), entries))
	require.NoError(t, do())
	require.NoError(t, m.Start(t.Context()))
}

// TestServe_FindsSkippedWritesOnLearner has a learner skip two writes on an
// otherwise idle cluster. Parallax must detect this while the member is still a
// learner, and its first event must not call the cluster consistent.
func TestServe_FindsSkippedWritesOnLearner(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	populateKeys(t, c, "/learner/", 20, 10)
	learner, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	skipLogEntries(t, learner, 2, func() error {
		_, err1 := c.Put(t.Context(), "/one", "v")
		_, err2 := c.Put(t.Context(), "/two", "v")
		return errors.Join(err1, err2)
	})

	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool {
		return e.Kind == divergence.RevisionOffset && e.DivergentMemberNames() == learner.Name
	})
	// The event has no revisions, because only a bound is proved for an idle learner.
	harness.Eventually(t, "the status to show the offset", func() bool {
		return harness.StatusReport(t, p).Member(learner.HexID()).RevisionOffset == -2
	})
	log := harness.HTTPGet(t, p.AdminURL+"/v1/log", nil)
	if first, _, _ := strings.Cut(string(log), "\n"); !strings.Contains(first, `"event":"opened"`) {
		t.Errorf("the first event does not open an incident: %s", first)
	}

	r, code := harness.RunReport(t, "check", "--endpoints="+c.Endpoints()[0])
	line := string(report.JSONLine(r))
	assert.Equal(t, 1, code, line)
	assert.Equal(t, report.CauseApply, r.Cause, line)
	assert.Len(t, reporttest.Commands(r, " --member="+learner.Name+" "), 1, line)
}

// TestCheck_FindsRestoreFromDifferentSnapshots restores each member from a
// different snapshot. No two members agree, so no repair may be suggested.
func TestCheck_FindsRestoreFromDifferentSnapshots(t *testing.T) {
	t.Parallel()
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: binary.Etcd36}), dir: t.TempDir()}
	etcdutl, err := binary.Etcdutl(t.Context())
	require.NoError(t, err)

	var files, initialCluster []string
	for _, m := range b.c.Members {
		populateKeys(t, b.c, "/of/"+m.Name+"/", 1, 10)
		for range 300 {
			_, err := b.c.Put(t.Context(), "/counter", m.Name)
			require.NoError(t, err)
		}
		require.NoError(t, b.c.WaitApplied(t.Context()))
		files = append(files, b.saveSnapshot(m, m.Name+".db"))
		initialCluster = append(initialCluster, m.Name+"="+m.PeerURL)
	}

	require.NoError(t, b.c.StopAll())
	for i, m := range b.c.Members {
		restore := exec.CommandContext(t.Context(), etcdutl, "snapshot", "restore", files[i],
			"--data-dir="+m.DataDir, "--name="+m.Name,
			"--initial-cluster="+strings.Join(initialCluster, ","), "--initial-advertise-peer-urls="+m.PeerURL)
		require.NoError(t, os.Rename(m.DataDir, filepath.Join(t.TempDir(), "old")))
		out, err := restore.CombinedOutput()
		require.NoError(t, err, "%s", out)
		m.ID = 0
	}
	require.NoError(t, b.c.StartAll(t.Context()))

	r, code := harness.RunReport(t, "check", "--endpoints="+b.c.Endpoints()[0])
	if code != 1 || !suggestsOnly(r, "parallax runbook no-majority") {
		t.Errorf("exit %d\n%s", code, report.JSONLine(r))
	}
}

// TestCheck_ReportsPermissionMismatch has a member skip the log entry that
// grants read permission to a role, so that it denies a read that the other
// members allow.
func TestCheck_ReportsPermissionMismatch(t *testing.T) {
	t.Parallel()
	const reader, password = "reader", "secret"
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, ExtraFlags: cheapLogins})
	populateKeys(t, c, "/all/", 20, 10)
	ctx, admin := t.Context(), c.Client()
	grant := func() error {
		_, err := admin.RoleGrantPermission(ctx, reader, "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
		return err
	}
	_, err := admin.UserAdd(ctx, "root", password)
	require.NoError(t, err)
	_, err = admin.UserGrantRole(ctx, "root", "root")
	require.NoError(t, err)
	_, err = admin.RoleAdd(ctx, reader)
	require.NoError(t, err)
	_, err = admin.UserAdd(ctx, reader, password)
	require.NoError(t, err)
	_, err = admin.UserGrantRole(ctx, reader, reader)
	require.NoError(t, err)

	// The grant must be the next entry that the member would apply. Stopping the
	// leader would make its successor append an entry first.
	require.NoError(t, c.WaitApplied(ctx))
	divergent := pickFollower(t, c)
	skipLogEntries(t, divergent, 1, grant)
	_, err = admin.AuthEnable(ctx)
	require.NoError(t, err)
	// Until the member has applied that entry, it allows every serializable read.
	harness.Eventually(t, divergent.Name+" to require a user", func() bool {
		_, err := divergent.Get(ctx, "/", 0)
		return errors.Is(err, rpctypes.ErrUserEmpty)
	})

	passwordFile := filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte(password), 0o600))
	out, code := harness.RunParallax(t, "check", "--read-keys", "--endpoints="+strings.Join(c.Endpoints(), ","),
		"--user="+reader, "--password-file="+passwordFile)
	assert.Equal(t, 3, code, out)
	assert.Contains(t, out, divergent.Name)
	assert.Contains(t, out, "its users or roles have diverged")
}
