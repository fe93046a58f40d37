package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// runOnVersions runs test in parallel on every etcd version with FULL=1,
// and otherwise only on the newest.
func runOnVersions(t *testing.T, name string, test func(t *testing.T, version string)) {
	versions := binary.EtcdVersionsOr(binary.Etcd37)
	if testutil.IsFull() {
		versions = binary.EtcdVersions()
	}
	for _, version := range versions {
		t.Run(name+"/"+version, func(t *testing.T) {
			t.Parallel()
			test(t, version)
		})
	}
}

// expectCause runs "parallax check" on all members. It verifies the exit code and the
// cause, that there is a next step, and that no member has exited.
func expectCause(
	t *testing.T, c *cluster.Cluster, wantCode int, want report.FailureCause, flags ...string,
) *report.Report {
	t.Helper()
	r, code := harness.RunReport(t, append([]string{"check", endpointsFlag(c)}, flags...)...)
	line := string(report.JSONLine(r))
	assert.Equal(t, wantCode, code, line)
	assert.Equal(t, want, r.Cause, line)
	assert.NotEmpty(t, r.NextSteps, line)
	for _, m := range exitedMembers(c) {
		t.Errorf("%s has exited:\n%s", m.Name, cluster.TailLog(m.LogPath, 10))
	}
	return r
}

// expectDifference verifies that only m3 is at fault, and that it has a difference
// of the given type whose key or subject contains text.
func expectDifference(t *testing.T, r *report.Report, want divergence.Kind, text string) {
	t.Helper()
	status := report.StatusDivergent
	if want == divergence.DamagedDatabase {
		status = report.StatusDamaged // such a database is not compared
	}
	if r.Status != status {
		t.Errorf("the status is %s, want %s", r.Status, status)
	}
	reporttest.ExpectFacts(t, r, "m1 ok", "m2 ok", "m3 "+string(status))
	if !slices.ContainsFunc(r.Differences, func(d report.Difference) bool {
		return d.Kind == want && strings.Contains(d.Key+d.NonKeySubject, text)
	}) {
		t.Errorf("want a %s with %q in %q", want, text, reporttest.Facts(r))
	}
}

func TestCheck_NamesInjectedDamage(t *testing.T) {
	t.Parallel()
	wants := map[string]struct {
		cause report.FailureCause
		kind  divergence.Kind
		key   string
	}{
		"value":         {report.CauseStorage, divergence.ChangedKey, "/edited/key"},
		"records":       {report.CauseStorage, divergence.MissingKey, "/edited/key"},
		"ghost":         {report.CauseStorage, divergence.ExtraKey, "/edited/key"},
		"tombstone":     {report.CauseStorage, divergence.ExtraKey, "/edited/key"},
		"newest":        {report.CauseApply, divergence.MissingKey, "/dropped/key"},
		"index-ahead":   {report.CauseApply, divergence.MissingKey, "/skipped/"},
		"index-back":    {report.CauseApply, divergence.ChangedKey, "/repeated/09"},
		"lease":         {report.CauseLease, divergence.LeaseMismatch, ""},
		"lease-revoked": {report.CauseApply, divergence.ExtraKey, "/leased/key"},
		"18667":         {report.CauseApply, divergence.MissingKey, "/18667/put"},
	}
	for _, s := range append(inject.Scenarios(), inject.Issue18667Scenario()) {
		runOnVersions(t, s.ID, func(t *testing.T, version string) {
			if s.ID != "tombstone" && s.ID != "lease" {
				harness.SkipUnlessFull(t)
			}
			if s.ID == "18667" && version == binary.Etcd37 {
				t.Skip("etcd 3.7 does not have this bug")
			}
			c := cluster.StartT(t, cluster.Options{Version: version})
			require.NoError(t, c.MoveLeader(t.Context(), c.Members[0]))
			require.NoError(t, s.Inject(t.Context(), c, c.Members[2], true))
			want := wants[s.ID]
			expectDifference(t, expectCause(t, c, 1, want.cause), want.kind, want.key)
		})
	}
}

// TestCheck_NamesDamageUnderRunningMember edits the file of a running member. Each
// edit is worse than the last, and a read would not survive the last two.
func TestCheck_NamesDamageUnderRunningMember(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		const key, newKey = "/k/00500", "/z/00500"
		c := cluster.StartT(t, cluster.Options{Version: version})
		populateKeys(t, c, "/k/", 3000, 100)
		m3 := c.Members[2]
		_, err := m3.Client().Defragment(t.Context(), m3.ClientURL)
		require.NoError(t, err)

		_, err = fault.RenameRecord(m3.DBPath(), key, newKey)
		require.NoError(t, err)
		r := expectCause(t, c, 1, report.CauseStorage)
		expectDifference(t, r, divergence.MissingRecord, key)
		expectDifference(t, r, divergence.MissingIndexEntry, newKey)

		for _, damage := range []func(dbPath, key string) (int, error){fault.GarbleRecord, fault.ZeroPage} {
			page, err := damage(m3.DBPath(), newKey)
			require.NoError(t, err)
			r := expectCause(t, c, 1, report.CauseStorage)
			expectDifference(t, r, divergence.DamagedDatabase, fmt.Sprint("page ", page))
		}
	})
}

// TestOnlyMember_DamageLeadsToRestore damages a member that no other can repair. Every
// command must point to the restore procedure, whether or not the member is running.
func TestOnlyMember_DamageLeadsToRestore(t *testing.T) {
	t.Parallel()
	env := harness.StartCluster(t, cluster.Options{Size: 1})
	c, m := env.Cluster, env.Cluster.Members[0]
	expectRestore := func(want string, args ...string) {
		t.Helper()
		if out, code := harness.RunParallax(t, args...); code == 0 || !strings.Contains(out, want) {
			t.Errorf("%s: exit %d, want a failure that prints %q:\n%s", args[0], code, want, out)
		}
	}
	populateKeys(t, c, "/k/", 1000, 100)
	backup := filepath.Join(t.TempDir(), "backup.db")
	_, err := m.Client().Defragment(t.Context(), m.ClientURL)
	require.NoError(t, err)
	require.NoError(t, m.SaveSnapshot(t.Context(), backup))
	env.StartParallax(t, parallax.Options{Flags: []string{"--scan-interval=0"}}) // a scan would crash it early
	_, err = fault.ZeroPage(m.DBPath(), "/k/00500")
	require.NoError(t, err)
	expectRestore("parallax runbook restore", "check", endpointsFlag(c))
	expectRestore("etcdutl snapshot restore ", "check-snapshot", backup, "--restore-commands", endpointsFlag(c))

	require.NoError(t, m.Kill()) // as a read of that page would
	expectRestore("etcdutl snapshot restore ", "check-snapshot", backup, "--restore-commands", endpointsFlag(c))

	// A member that waits for a new voter looks the same, and must not be restored.
	harness.Eventually(t, "the status to point to the lost quorum", func() bool {
		r := harness.StatusReport(t, env.Parallax)
		return r.Members[0].Status == report.MemberUnreachable &&
			suggestsOnly(r, "parallax runbook replication", "parallax runbook quorum-lost")
	})
	out, _ := harness.RunParallax(t, "runbook", "quorum-lost")
	if !strings.Contains(strings.Join(strings.Fields(out), " "), "parallax runbook restore") {
		t.Errorf("that section does not lead to the restore procedure:\n%s", out)
	}
}

// TestCheck_NamesDamagedOldRevision overwrites a damaged value, after which only
// etcd's hashes still differ. It then follows the advice to compact.
func TestCheck_NamesDamagedOldRevision(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version})}
		damaged := b.put("/a", "first")
		corruptValue(t, b.c, b.c.Members[2], "/a")
		b.put("/a", "second")

		r := expectCause(t, b.c, 1, report.CauseStorage)
		expectDifference(t, r, divergence.ChangedHistory, "/a")
		if len(r.Differences) != 1 || r.Differences[0].ComparedAtRevision != damaged {
			t.Errorf("got %+v, want one difference at revision %d", r.Differences, damaged)
		}

		_, err := b.c.Client().Compact(t.Context(), r.Scan.MaxComparedRevision)
		require.NoError(t, err)
		require.NoError(t, b.c.WaitApplied(t.Context()))
		harness.ExpectReport(t, []string{"check", endpointsFlag(b.c)}, 0)
	})
}

// TestCheck_NamesAuthDifferences finds the state that precedes etcd issue 11651, in
// which no write has been lost yet.
func TestCheck_NamesAuthDifferences(t *testing.T) {
	t.Parallel()
	for subject, edit := range map[string]func(db string) error{
		"user alice":  func(db string) error { return fault.ChangeUser(db, "alice", "writer", "reader") },
		"role writer": func(db string) error { return fault.ChangeRole(db, "writer", "/app", "/ops") },
		"revision":    fault.IncrementAuthRevision,
	} {
		runOnVersions(t, subject, func(t *testing.T, version string) {
			c := cluster.StartT(t, cluster.Options{Version: version, ExtraFlags: cheapLogins})
			ctx, admin := t.Context(), c.Client()
			_, err1 := admin.RoleAdd(ctx, "writer")
			_, err2 := admin.RoleGrantPermission(ctx, "writer", "/app/", "/app0",
				clientv3.PermissionType(clientv3.PermWrite))
			_, err3 := admin.UserAdd(ctx, "alice", testPassword)
			_, err4 := admin.UserGrantRole(ctx, "alice", "writer")
			require.NoError(t, err1)
			require.NoError(t, err2)
			require.NoError(t, err3)
			require.NoError(t, err4)
			harness.EditDB(t, c, c.Members[2], edit)
			passwordFile := filepath.Join(t.TempDir(), "password")
			require.NoError(t, c.EnableAuth(ctx))
			require.NoError(t, c.WaitApplied(ctx))
			require.NoError(t, os.WriteFile(passwordFile, []byte(cluster.RootPassword), 0o600))

			r := expectCause(t, c, 1, report.CauseAuth, "--user="+cluster.RootUser, "--password-file="+passwordFile)
			expectDifference(t, r, divergence.AuthMismatch, subject)
			if len(r.Differences) != 1 {
				t.Errorf("want only one difference in %q", reporttest.Facts(r))
			}
		})
	}
}

// TestCheck_NamesSplitCluster restores each member as a cluster of its own.
func TestCheck_NamesSplitCluster(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version}), dir: t.TempDir()}
		b.put("/a", "first")
		file := b.saveSnapshot(b.c.Members[0], "backup.db")
		for _, m := range b.c.Members {
			require.NoError(t, m.BootstrapNewCluster(t.Context(), file))
		}
		for _, m := range b.c.Members {
			harness.Eventually(t, m.Name+" to serve reads", func() bool {
				_, err := m.Client().Get(t.Context(), "/a")
				return err == nil
			})
		}
		if r := expectCause(t, b.c, 3, report.CauseSplit); !strings.HasPrefix(r.Summary, "the cluster is split") {
			t.Errorf("the summary is %q, want the split", r.Summary)
		}
	})
}

// TestCheck_NamesFailedReplication cuts the connections between the members after a
// write that m3 has not received.
func TestCheck_NamesFailedReplication(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		var links []*netfault.Link
		c := cluster.StartT(t, cluster.Options{Version: version, Prepare: func(m *cluster.Member) error {
			link := startLink(t, m.PeerURL)
			links = append(links, link)
			m.Flags = []string{"--listen-peer-urls=" + m.PeerURL}
			m.PeerURL = "http://" + link.Address
			return nil
		}})
		ctx, m1, m3 := t.Context(), c.Members[0], c.Members[2]
		populateKeys(t, c, "/k/", 10, 10)
		// While m3 is paused, only the others can connect to each other again.
		require.NoError(t, c.MoveLeader(ctx, m1))
		require.NoError(t, m3.Pause())
		require.NoError(t, links[2].Close())
		// Reset twice, in case m3 was opening a connection when it was paused.
		for range 2 {
			links[0].Reset()
			links[1].Reset()
			harness.Eventually(t, "a write without m3", func() bool {
				_, err := m1.Client().Put(ctx, "/missed", "v")
				return err == nil
			})
		}
		require.NoError(t, c.WaitApplied(ctx))
		require.NoError(t, links[0].Close())
		require.NoError(t, links[1].Close())
		require.NoError(t, m3.Resume())

		reporttest.ExpectFacts(t, expectCause(t, c, 3, report.CauseReplication, "--wait=3s"), "member_lagging for m3")
	})
}

// TestCheck_FailsOnCorruptAlarm raises the alarm on a cluster whose data is equal.
func TestCheck_FailsOnCorruptAlarm(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		c := cluster.StartT(t, cluster.Options{Version: version})
		populateKeys(t, c, "/k/", 10, 10)
		raiseAlarm(t, c, pb.AlarmType_CORRUPT)
		reporttest.ExpectFacts(t, expectCause(t, c, 3, ""), "alarm_active", "keys_compared=10", "m3 ok")
	})
}

// raiseAlarm raises an alarm for m3, and waits until every member has applied it.
func raiseAlarm(t *testing.T, c *cluster.Cluster, alarm pb.AlarmType) {
	t.Helper()
	for _, m := range c.Members {
		_, err := pb.NewMaintenanceClient(m.Client().ActiveConnection()).Alarm(t.Context(),
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: c.Members[2].ID, Alarm: alarm})
		require.NoError(t, err)
	}
}

// TestCheck_SparesNearlyFullMember uses etcd 3.5, which reports its quota only in
// its metrics.
func TestCheck_SparesNearlyFullMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd35})
	populateKeys(t, c, "/k/", 20, 100_000)
	m3 := c.Members[2]
	m3.Flags = []string{"--quota-backend-bytes=2200000"}
	require.NoError(t, m3.Restart(t.Context()))

	r := expectCause(t, c, 3, "")
	reporttest.ExpectFacts(t, r, "m1 ok", "m2 ok", "m3 unverified", "keys_compared=20")
	if reasons := fmt.Sprint(r.InconclusiveReasons); !strings.Contains(reasons, "--quota-backend-bytes") {
		t.Errorf("the reasons do not name the remedy: %s", reasons)
	}
	if logContains(t, m3, "sending database snapshot") || !logContains(t, c.Members[0], "sending database snapshot") {
		t.Error("want a snapshot from m1, and none from m3")
	}
	harness.ExpectReport(t, []string{"check", "--read-keys", endpointsFlag(c)}, 0, "keys_compared=20")

	// With the alarm, nothing can make the database grow.
	raiseAlarm(t, c, pb.AlarmType_NOSPACE)
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 0, "m3 ok", "alarm_active")
}
