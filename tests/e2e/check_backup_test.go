package e2e

import (
	"archive/zip"
	"bytes"
	"cmp"
	"compress/gzip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestCheck_VerifiesBackups runs "parallax check-snapshot" on snapshots of real members.
// Each kind of problem is paired with a healthy control.
func TestCheck_VerifiesBackups(t *testing.T) {
	t.Parallel()
	for _, version := range binary.AllEtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version}), dir: t.TempDir()}
			m1, m2, m3 := b.c.Members[0], b.c.Members[1], b.c.Members[2]
			for _, key := range []string{"/a", "/b", "/c", "/d", "/e"} {
				b.put(key, "first")
			}

			// A backup stays valid when keys are later modified or compacted.
			monday := b.saveSnapshot(m1, "monday.db")
			b.expectFact(0, "monday.db keys_compared=5", monday)
			revision := b.put("/b", "second")
			b.expectFact(0, "monday.db keys_compared=5", monday)
			_, err := b.c.Client().Compact(t.Context(), revision)
			require.NoError(t, err)
			require.NoError(t, b.c.WaitApplied(t.Context()))
			b.expectFact(0, "monday.db keys_compared=4", monday)

			// A backup of a corrupted member is detected.
			harness.EditDB(t, b.c, m2, func(db string) error { return fault.ChangeValue(db, "/c", "damaged") })
			b.put("/last", "x")
			snapshots := []string{b.saveSnapshot(m1, "m1.db"), b.saveSnapshot(m2, "m2.db"), b.saveSnapshot(m3, "m3.db")}
			b.expectFact(1, "changed_key /c on m2.db", snapshots...)
			b.expectFact(0, "keys_compared=6", snapshots[0], snapshots[2])
			b.expectFact(1, "m2.db divergent", snapshots[1])
			b.expectFact(1, "m2.db matching=m2", snapshots[1])
			harness.EditDB(t, b.c, m2, func(db string) error { return fault.ChangeValue(db, "/c", "first") })
			// The cluster is repaired, but the file is still corrupt.
			b.expectFact(1, "changed_key /c on m2.db", snapshots[1])
			b.expectFact(0, "m1.db ok", snapshots[0])

			// Roll the cluster back to its state before Tuesday's backup.
			data := filepath.Join(b.dir, "data")
			require.NoError(t, b.c.Backup(t.Context(), data))
			b.put("/a", "lost")
			b.put("/lost", "lost")
			tuesday := b.saveSnapshot(m1, "tuesday.db")
			b.expectFact(0, "tuesday.db keys_compared=7", tuesday)
			require.NoError(t, b.c.Restore(t.Context(), data))
			b.expectFact(3, "history_forked", tuesday)
			for _, key := range []string{"/d", "/new", "/d", "/new"} {
				b.put(key, "of another history")
			}
			b.expectFact(1, "extra_key /lost on tuesday.db", tuesday)
			b.expectFact(0, "m1.db ok", snapshots[0])

			// A member that missed the latest writes is forced to start a new
			// cluster.
			require.NoError(t, m3.Stop())
			b.put("/a", "lost again")
			b.put("/gone", "lost again")
			wednesday := b.saveSnapshot(m1, "wednesday.db")
			for _, m := range []*cluster.Member{m1, m2} {
				require.NoError(t, m.Kill())
			}
			m3.Flags = append(m3.Flags, "--force-new-cluster")
			require.NoError(t, m3.Start(t.Context()))
			for _, key := range []string{"/e", "/newer", "/e"} {
				_, err := m3.Client().Put(t.Context(), key, "of a third history")
				require.NoError(t, err)
			}
			b.endpoint = m3.ClientURL
			b.expectFact(1, "extra_key /gone on wednesday.db", wednesday)
			b.expectFact(0, "m1.db ok", snapshots[0])
		})
	}
}

// TestCheck_VerifiesFilesOnTheirOwn checks a data directory whose WAL is damaged, and
// then intact, compressed and damaged backups without a cluster.
func TestCheck_VerifiesFilesOnTheirOwn(t *testing.T) {
	t.Parallel()
	runOnVersions(t, "etcd", func(t *testing.T, version string) {
		b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{Version: version, Size: 1}), dir: t.TempDir()}
		expect := func(wantCode int, want string, args ...string) {
			t.Helper()
			out, code := harness.RunParallax(t, append([]string{"check-snapshot"}, args...)...)
			if code != wantCode || !strings.Contains(out, want) {
				t.Errorf("exit %d, want %d and %q in\n%s", code, wantCode, want, out)
			}
		}
		m := b.c.Members[0]
		populateKeys(t, b.c, "/k/", 1000, 100)
		intact := b.saveSnapshot(m, "intact.db")
		branch, lease := b.saveSnapshot(m, "branch.db"), b.saveSnapshot(m, "lease.db")

		copies := t.TempDir()
		require.NoError(t, b.c.Backup(t.Context(), copies))
		dataDir := filepath.Join(copies, m.Name)
		require.NoError(t, os.Truncate(filepath.Join(dataDir, "member/wal/0000000000000000-0000000000000000.wal"), 10))
		expect(3, "The WAL was not checked", dataDir, endpointsFlag(b.c))

		require.NoError(t, m.Kill())
		for _, file := range append(compress(t, intact), intact) {
			expect(0, "is intact: its checksum, pages and records are valid", file)
		}
		require.NoError(t, fault.EditSnapshot(branch, fault.FlipBranchKey))
		require.NoError(t, fault.EditSnapshot(lease, fault.AddMalformedLease))
		expect(1, "branch.db cannot be trusted", branch)
		expect(1, "lease.db cannot be trusted", lease)
	})
}

// compress writes a gzip file and a zip archive of a file, and returns their paths.
func compress(t *testing.T, path string) []string {
	t.Helper()
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	var gzipped, zipped bytes.Buffer
	gzipWriter, zipWriter := gzip.NewWriter(&gzipped), zip.NewWriter(&zipped)
	_, err = gzipWriter.Write(data)
	require.NoError(t, err)
	require.NoError(t, gzipWriter.Close())
	require.NoError(t, os.WriteFile(path+".gz", gzipped.Bytes(), 0o600))
	entry, err := zipWriter.Create(filepath.Base(path))
	require.NoError(t, err)
	_, err = entry.Write(data)
	require.NoError(t, err)
	require.NoError(t, zipWriter.Close())
	require.NoError(t, os.WriteFile(path+".zip", zipped.Bytes(), 0o600))
	return []string{path + ".gz", path + ".zip"}
}

// TestCheck_RejectsBackupOfDivergentMember takes snapshots of a divergent
// member. The first has a corrupted value, and remains bad after an overwrite
// has made the members consistent again. For the second, the member applies the
// last log entry twice, so the file is newer than the data on the other
// members. The steps that restore it must begin with a warning, and save all members.
func TestCheck_RejectsBackupOfDivergentMember(t *testing.T) {
	t.Parallel()
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{}), dir: t.TempDir()}
	m2 := b.c.Members[1]
	b.put("/a", "first")
	b.put("/b", "first")
	harness.EditDB(t, b.c, m2, func(db string) error { return fault.ChangeValue(db, "/b", "evil") })
	file := b.saveSnapshot(m2, "value.db")
	b.put("/b", "second")
	b.expectFact(1, "value.db divergent", file)

	harness.EditDB(t, b.c, m2, func(db string) error { return fault.ShiftConsistentIndex(db, -1) })
	file = b.saveSnapshot(m2, "ahead.db")
	b.expectFact(1, "ahead.db divergent", file)
	args := []string{"check-snapshot", file, "--endpoints=" + b.c.Endpoints()[0]}
	if r, _ := harness.RunReport(t, args...); len(reporttest.Commands(r, "restore")) > 0 {
		t.Errorf("the steps suggest restoring the divergent snapshot: %+v", r.NextSteps)
	}
	out, code := harness.RunParallax(t, append(args, "--restore-commands")...)
	want := regexp.MustCompile(`(?s)\nDIVERGENT: .*\n1\. The cluster does not confirm .* --save=.*etcdutl snapshot`)
	if code != 1 || !want.MatchString(out) {
		t.Errorf("exit %d, want 1 and output that matches %s:\n%s", code, want, out)
	}
}

// TestCheck_VerifiesBackupAfterCompaction checks last night's backups of a cluster that has since
// renewed, deleted, recreated and added keys, and compacted its history as kube-apiserver does.
func TestCheck_VerifiesBackupAfterCompaction(t *testing.T) {
	t.Parallel()
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{}), dir: t.TempDir()}
	const lease, pod, event = "/registry/leases/node", "/registry/pods/web-0", "/registry/events/e"
	for _, key := range []string{lease, pod, event, "/registry/secrets/s"} {
		b.put(key, "last night")
	}
	good, bad := b.saveSnapshot(b.c.Members[0], "good.db"), b.saveSnapshot(b.c.Members[0], "bad.db")
	require.NoError(t, fault.EditSnapshot(bad, func(db string) error { return fault.DeleteKey(db, lease) }))

	_, err := b.c.Client().Txn(t.Context()).Then(clientv3.OpDelete(pod), clientv3.OpDelete(event)).Commit()
	require.NoError(t, err)
	for _, key := range []string{lease, pod, "/registry/pods/new"} {
		_, err = b.c.Client().Compact(t.Context(), b.put(key, "today"), clientv3.WithCompactPhysical())
		require.NoError(t, err)
	}
	require.NoError(t, b.c.WaitApplied(t.Context()))
	today := b.saveSnapshot(b.c.Members[0], "today.db")

	b.expectFact(1, "missing_key "+lease+" on bad.db", bad)
	b.expectFact(1, "missing_key "+lease+" without majority", bad, today)
	b.expectFact(0, "good.db ok", good, today)

	// The scheduled backup check does not connect to the cluster.
	harness.ExpectReport(t, []string{"check-snapshot", good}, 0, "good.db ok")

	out, code := harness.RunParallax(t, "check-snapshot", good, "--restore-commands", endpointsFlag(b.c))
	require.Zero(t, code, out)
	assert.Regexp(t, `CONSISTENT: .* 1 of 4 keys .* compacted revision 5, .* were not compared`, out)
	assert.NotContains(t, out, "matches")
	assert.NotContains(t, out, "does not confirm")

	b.runRestoreCommands(out)
	harness.ExpectReport(t, []string{"check", endpointsFlag(b.c), "--wait=1m",
		regexp.MustCompile(`--min-revision=\d+`).FindString(out)}, 0, "keys_compared=4")
	resp, err := b.c.Client().Get(t.Context(), lease)
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	assert.Equal(t, "last night", string(resp.Kvs[0].Value))
}

// TestCheck_RejectsBackupOfMemberThatSkippedLastWrites takes a snapshot whose keys are all right for
// its revision, because nothing was written after its member had skipped two writes.
func TestCheck_RejectsBackupOfMemberThatSkippedLastWrites(t *testing.T) {
	t.Parallel()
	// An election would add a log entry, which weakens the evidence against the file.
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	b := &backupFixture{t: t, c: c, dir: t.TempDir()}
	m1, m2 := c.Members[0], c.Members[1]
	b.put("/a", "first")
	older := b.saveSnapshot(m2, "older.db")
	b.put("/a", "second")
	justBefore := b.saveSnapshot(m1, "before.db")
	for _, key := range []string{"/skipped/1", "/skipped/2"} {
		require.NoError(t, fault.ReproduceIssue18667(t.Context(), m2.Client(), "/a", key, "v"))
	}
	require.NoError(t, c.WaitApplied(t.Context()))
	good, bad := b.saveSnapshot(m1, "good.db"), b.saveSnapshot(m2, "bad.db")

	// The cluster is divergent, so the exit code is 1 for every file.
	out, code := harness.RunParallax(t, "check-snapshot", bad, endpointsFlag(c))
	assert.Equal(t, 1, code)
	assert.Contains(t, out, "Do not restore "+bad+", because it has the wrong data of m2.")
	assert.NotContains(t, out, "matches the cluster")
	b.expectFact(1, "bad.db divergent", bad)
	b.expectFact(1, "good.db ok", good)
	b.expectFact(1, "older.db ok", older)
	b.expectFact(1, "before.db unverified", justBefore)

	// m2 reaches the revision of the good file with other writes.
	b.put("/b", "first")
	b.put("/b", "second")
	b.expectFact(1, "good.db ok", good)
}

// TestCheck_RefusesFilesOfDifferentClusters restores a cluster from Monday's
// backup and repeats the same writes, except for one key. Tuesday's backup must
// not be reported as corrupt.
func TestCheck_RefusesFilesOfDifferentClusters(t *testing.T) {
	t.Parallel()
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{}), dir: t.TempDir()}
	writeKeys := func(day string) {
		for i := range 10 {
			value := "the same"
			if i == 5 {
				value = day
			}
			b.put(numberedKey("/s/", i), value)
		}
	}

	b.put("/a", "first")
	monday := b.saveSnapshot(b.c.Members[0], "monday.db")
	writeKeys("Monday")
	tuesday := b.saveSnapshot(b.c.Members[0], "tuesday.db")

	out, _ := harness.RunParallax(t, "check-snapshot", monday, "--restore-commands",
		"--endpoints="+b.c.Endpoints()[0])
	b.runRestoreCommands(bumpRevisionFlags.ReplaceAllString(out, " --skip-hash-check=false"))
	writeKeys("Tuesday")
	b.expectFact(3, "different_clusters", tuesday)
	current := b.saveSnapshot(b.c.Members[0], "now.db")
	b.expectFact(3, "different_clusters", tuesday, current)
}

// bumpRevisionFlags matches the flags of a printed restore command that advance
// the revision.
var bumpRevisionFlags = regexp.MustCompile(` --bump-revision \d+ --mark-compacted`)

// TestCheck_FindsMetadataMismatchInFiles compares the lease and authentication
// state in the databases of stopped members. It injects a lease with a
// different TTL on one member, a lease that is missing from every member while
// a key still refers to it, and authentication that is disabled on one member.
func TestCheck_FindsMetadataMismatchInFiles(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	client := c.Client()
	grant := func(key string) int64 {
		lease, err := client.Grant(t.Context(), 3600)
		if err == nil {
			_, err = client.Put(t.Context(), key, "v", clientv3.WithLease(lease.ID))
		}
		require.NoError(t, err)
		return int64(lease.ID)
	}
	changedLease, deletedLease := grant("/long"), grant("/lost")

	_, err := client.RoleAdd(t.Context(), "root")
	if err == nil {
		_, err = client.UserAdd(t.Context(), "root", "root")
	}
	if err == nil {
		_, err = client.UserGrantRole(t.Context(), "root", "root")
	}
	if err == nil {
		_, err = client.AuthEnable(t.Context())
	}
	if err == nil {
		for _, m := range c.Members {
			harness.Eventually(t, m.Name+" to require authentication", func() bool {
				_, err := m.Client().Get(t.Context(), "/lost", clientv3.WithSerializable())
				return err != nil
			})
		}
		err = c.StopAll()
	}
	require.NoError(t, err)

	var dbs []string
	for _, m := range c.Members {
		dbs = append(dbs, filepath.Join(m.DataDir, "member", "snap", "db"))
	}
	check := func(want ...string) {
		t.Helper()
		out, _ := harness.RunParallax(t, append([]string{"check-snapshot", "--verbose"}, dbs...)...)
		for _, want := range want {
			if !strings.Contains(out, want) {
				t.Errorf("want %q in\n%s", want, out)
			}
		}
		if len(want) == 0 {
			assert.NotContains(t, out, "lease", "no fault has been injected yet")
			assert.NotContains(t, out, "authentication", "no fault has been injected yet")
		}
	}
	check()

	// Only files that end at the same raft log entry are compared, and the leader's
	// shutdown can cause an election that adds an entry on some members.
	data, err := os.ReadFile(dbs[0])
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(dbs[1], data, 0o600))
	require.NoError(t, os.WriteFile(dbs[2], data, 0o600))

	require.NoError(t, fault.ChangeLeaseTTL(dbs[2], changedLease, 60))
	require.NoError(t, fault.DisableAuth(dbs[1]))
	for _, db := range dbs {
		require.NoError(t, fault.DeleteLease(db, deletedLease))
	}
	check("Unconfirmed differences:", dbs[2]+": has the lease with a TTL of 60s\n",
		"auth setting", dbs[2]+": has authentication enabled",
		"In "+dbs[0]+", the lease attached to /lost no longer exists")
}

// backupFixture takes snapshots of a cluster and runs "parallax check-snapshot" on them.
type backupFixture struct {
	t        *testing.T
	c        *cluster.Cluster
	dir      string // where snapshots are saved
	endpoint string // overrides the first member's client URL, if set
}

// put writes a key and waits until all members have applied the write.
func (b *backupFixture) put(key, value string) (revision int64) {
	b.t.Helper()
	revision, err := b.c.Put(b.t.Context(), key, value)
	if err == nil {
		err = b.c.WaitApplied(b.t.Context())
	}
	require.NoError(b.t, err)
	return revision
}

// saveSnapshot saves a snapshot of m in the format of "etcdctl snapshot save",
// and returns the path of the file.
func (b *backupFixture) saveSnapshot(m *cluster.Member, name string) string {
	b.t.Helper()
	path := filepath.Join(b.dir, name)
	require.NoError(b.t, m.SaveSnapshot(b.t.Context(), path))
	return path
}

// expectFact runs "parallax check-snapshot" on the files, and verifies its exit
// code and that its report has the given fact. A single file is compared with the
// cluster.
func (b *backupFixture) expectFact(wantCode int, fact string, files ...string) {
	b.t.Helper()
	args := append([]string{"check-snapshot"}, files...)
	if len(files) == 1 {
		args = append(args, "--endpoints="+cmp.Or(b.endpoint, b.c.Endpoints()[0]))
	}
	harness.ExpectReport(b.t, args, wantCode, fact)
}

// TestCheck_FindsStaleMemberListInFiles promotes learners to voters. etcd 3.5.1
// to 3.5.19 still records them as learners in its database, and because 3.6
// reads the member list from there, the upgrade fails (etcd issue 19557). A
// removed member that is still in the database has the same effect (etcd issue
// 20967).
func TestCheck_FindsStaleMemberListInFiles(t *testing.T) {
	t.Parallel()
	for _, version := range append(binary.EtcdVersions(), binary.Etcd355) {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, ExtraFlags: []string{noReconfigCheck}})
			b := &backupFixture{t: t, c: c, dir: t.TempDir()}
			b.put("/a", "first")
			for range 2 {
				m, err := b.c.Add(t.Context(), true)
				if err == nil {
					err = b.c.Promote(t.Context(), m)
				}
				require.NoError(t, err)
			}
			require.NoError(t, b.c.Remove(t.Context(), b.c.Members[2]))

			b.put("/b", "first")
			file := b.saveSnapshot(b.c.Members[0], "m1.db")
			if version != binary.Etcd355 {
				b.expectFact(0, "m1.db keys_compared=2", file)
				return
			}

			b.expectFact(0, "voter_recorded_as_learner", file)
			harness.EditDB(t, b.c, b.c.Members[1], fault.AddZombieMember)
			other := b.saveSnapshot(b.c.Members[1], "m2.db")
			harness.ExpectReport(t, []string{"check-snapshot", file, other}, 1,
				"voter_recorded_as_learner", "stale_member", "m2.db damaged")

			upgraded := b.c.Members[0]
			require.NoError(t, upgraded.Stop())
			upgraded.Version = binary.Etcd36
			require.NoError(t, upgraded.Launch(t.Context()))
			harness.Eventually(t, "etcd 3.6 to reject the member list", func() bool {
				log, err := os.ReadFile(upgraded.LogPath)
				return err == nil && strings.Contains(string(log), "too many learner members in cluster")
			})
		})
	}
}
