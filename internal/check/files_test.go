package check

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// writeSnapshotFile writes a snapshot with the given records to a temporary
// directory, and returns its path.
func writeSnapshotFile(t *testing.T, name string, records []*mvccpb.KeyValue) string {
	t.Helper()
	return etcdtest.TempSnapshot(t, name, etcdtest.Database{Records: records})
}

// copyFile copies the file at path, and returns the path of the copy.
func copyFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	return testutil.WriteFile(t, "copy.db", string(content))
}

func tombstoneRecord(key string, revision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}
}

// corruptRecords returns etcdtest.BaseRecords with a different value for /k/4.
func corruptRecords() []*mvccpb.KeyValue {
	records := etcdtest.BaseRecords()
	records[4] = etcdtest.KeyValueAt("/k/4", "another secret", 6)
	return records
}

// Each pair of files has the same consistent index, and its second file has one
// more key. The keys of both pairs must be listed.
func TestCheckFiles_ListsUnconfirmedDifferencesOfAllGroups(t *testing.T) {
	t.Parallel()
	write := func(name string, index uint64, records ...*mvccpb.KeyValue) string {
		return etcdtest.TempSnapshot(t, name, etcdtest.Database{
			Records:      etcdtest.BaseRecords(records...),
			ExtraEntries: etcdtest.ConsistentIndexEntries(index),
		})
	}
	first, second := etcdtest.KeyValueAt("/first", "", 12), etcdtest.KeyValueAt("/second", "", 13)
	runCheckSnapshot(t,
		write("a.db", 20), write("b.db", 20, first),
		write("c.db", 30, first), write("d.db", 30, first, second), "-ojson",
	).expectFacts(t, 3, "divergent_keys=0", "snapshots_unconfirmed",
		"unconfirmed missing_key /first without majority", "unconfirmed missing_key /second without majority")
}

func TestCheckSnapshot_AcceptsDataDirectory(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dataDir := t.TempDir()
		require.NoError(t, os.MkdirAll(filepath.Join(dataDir, "member", "snap"), 0o700))
		etcdtest.WriteSnapshot(t, filepath.Join(dataDir, "member", "snap", "db"),
			etcdtest.Database{Records: etcdtest.BaseRecords(), OmitChecksum: true})

		runCheckSnapshot(t, dataDir).expect(t, 3, "WAL was not checked")
		endpoint := etcdtest.StartWith(t, etcdtest.ServeRecords(11, 0, etcdtest.BaseRecords()...))
		runCheckSnapshot(t, "-ojson", "--endpoints", endpoint, dataDir).
			expectFacts(t, 3, "db matching=A", "snapshot_no_checksum")
		runCheckSnapshot(t, "-ojson", filepath.Join(dataDir, "member"), writeSnapshotFile(t, "a.db", corruptRecords())).
			expectFacts(t, 1, "changed_key /k/4 without majority")
	})
}

// writeBackups writes variants of etcdtest.BaseRecords, and returns their paths by name.
func writeBackups(t *testing.T) map[string]string {
	updated := etcdtest.BaseRecords(etcdtest.KeyValueAt("/k/1", "new", 12))
	paths := map[string]string{"text": testutil.WriteFile(t, "text", "text")}
	for name, contents := range map[string]etcdtest.Database{
		"good":      {Records: etcdtest.BaseRecords(), MemberIDs: []string{"1"}},
		"corrupt":   {Records: corruptRecords()},
		"foreign":   {Records: corruptRecords(), MemberIDs: []string{"f"}},
		"newer":     {Records: updated},
		"compacted": {Records: updated, CompactRevision: 12},
		"rewritten": {Records: updated[10:], CompactRevision: 12},
		"damaged":   {Records: updated, ExtraEntries: undecodableLease},
	} {
		paths[name] = etcdtest.TempSnapshot(t, name, contents)
	}
	return paths
}

var undecodableLease = map[string]map[string]string{"lease": {"12345678": "\xff"}}

func TestCheckSnapshot_ComparesFilesOffline(t *testing.T) {
	t.Parallel()
	paths := writeBackups(t)
	for names, tc := range map[string]struct {
		exitCode int
		facts    string
	}{
		"good":               {0, "good ok"},
		"damaged":            {1, "damaged damaged; snapshot_damaged"},
		"text":               {3, "snapshot_unreadable"},
		"good text":          {3, "good ok; text unverified"},
		"good newer":         {0, "revision=11; good keys_compared=10; newer keys_compared=9"},
		"good compacted":     {0, "keys_compared=9"},
		"good rewritten":     {3, "snapshot_not_compared"},
		"good foreign":       {3, "different_clusters; divergent_keys=0"},
		"good corrupt text":  {1, "changed_key /k/4 without majority"},
		"good corrupt newer": {1, "changed_key /k/4 on corrupt; good ok; corrupt divergent"},
		"corrupt compacted":  {1, "changed_key /k/4 without majority"},
	} {
		t.Run(names, func(t *testing.T) {
			var args []string
			for name := range strings.FieldsSeq(names) {
				args = append(args, paths[name])
			}
			runCheckSnapshot(t, append(args, "-ojson")...).
				expectFacts(t, tc.exitCode, strings.Split(tc.facts, "; ")...)
			runCheckSnapshot(t, append(args, "--verbose")...).expectNotInOutput(t, "secret")
		})
	}
	runCheckSnapshot(t, paths["good"], paths["good"]).expectUsageError(t)
}

func TestCheckSnapshot_ComparesFileWithCluster(t *testing.T) {
	t.Parallel()
	paths := writeBackups(t)
	good := etcdtest.ServeRecords(11, 0, etcdtest.BaseRecords()...)
	compacted := etcdtest.ServeRecords(12, 12, etcdtest.BaseRecords(etcdtest.KeyValueAt("/k/1", "new", 12))...)
	clusters := map[string][]func(*etcdtest.Member){
		"healthy":   {good, good, good},
		"divergent": {good, good, etcdtest.ServeRecords(11, 0, corruptRecords()...)},
		"compacted": {compacted, compacted, compacted},
	}
	runCheckSnapshot(t, paths["good"], paths["newer"], "--endpoints=127.0.0.1:1").expectUsageError(t)
	for _, tc := range []struct {
		file, cluster string
		exitCode      int
		facts         string
	}{
		{"good", "healthy", 0, "good matching=A,B,C; good keys_compared=10; restore_commands=3"},
		{"good", "compacted", 0, "good keys_compared=9"},
		{"good", "divergent", 1, "good ok; good matching=A,B; C divergent; restore_commands=3"},
		{"corrupt", "healthy", 1, "changed_key /k/4 on corrupt; A ok; restore_commands=3"},
		{"corrupt", "compacted", 1, "changed_key /k/4 on corrupt"},
		{"corrupt", "divergent", 1, "corrupt divergent; corrupt matching=C; restore_commands=3"},
		{"damaged", "healthy", 1, "restore_commands=0"},
		{"newer", "healthy", 3, "history_forked; newer unverified"},
		{"foreign", "healthy", 3, "different_clusters; divergent_keys=0"},
	} {
		t.Run(tc.file+" and "+tc.cluster, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 3, 1)
				for i, m := range c.Members {
					m.Update(clusters[tc.cluster][i])
					m.Update(func(m *etcdtest.Member) { m.PeerURLs = []string{"http://host" + m.ID.String()} })
				}
				runCheckSnapshot(t, paths[tc.file], "--endpoints", c.URLs()[0], "--restore-commands", "-ojson").
					expectFacts(t, tc.exitCode, strings.Split(tc.facts, "; ")...)
			})
		})
	}
}

// The member behind short.db has skipped 31 writes, so the comparison ends at its revision.
func TestCheckSnapshot_CountsUncomparedKeysOfDivergentFile(t *testing.T) {
	t.Parallel()
	records := etcdtest.BaseRecords()
	for i := range int64(31) {
		records = append(records, etcdtest.KeyValueAt(fmt.Sprint("/skipped/", i), "", 12+i))
	}
	full := writeSnapshotFile(t, "full.db", records)
	runCheckSnapshot(t, full, writeSnapshotFile(t, "short.db", corruptRecords())).
		expect(t, 1, "1 of 10 keys", "31 keys of "+full+" could not be compared")
}

// The cluster created /rewritten at revision 12, and has compacted that record.
func TestCheckSnapshot_FindsMissingKeyAfterCompaction(t *testing.T) {
	t.Parallel()
	last, rewritten := etcdtest.KeyValueAt("/last", "", 13), etcdtest.KeyValueAt("/rewritten", "new", 14)
	rewritten.CreateRevision, rewritten.Version = 12, 2
	bad := writeSnapshotFile(t, "bad.db", etcdtest.BaseRecords(last))
	good := writeSnapshotFile(t, "good.db", etcdtest.BaseRecords(etcdtest.KeyValueAt("/rewritten", "", 12), last))
	synctest.Test(t, func(t *testing.T) {
		endpoint := etcdtest.StartWith(t, etcdtest.ServeRecords(14, 14, etcdtest.BaseRecords(last, rewritten)...))
		runCheckSnapshot(t, bad, "--endpoints", endpoint, "-ojson").
			expectFacts(t, 1, "missing_key /rewritten on bad.db")
		runCheckSnapshot(t, good, "--endpoints", endpoint, "-ojson").expectFacts(t, 0, "good.db ok")
	})
}

func TestCheckSnapshot_SaysWhatCompactionLeftUncompared(t *testing.T) {
	t.Parallel()
	backup := writeSnapshotFile(t, "backup.db", etcdtest.BaseRecords())
	synctest.Test(t, func(t *testing.T) {
		records := etcdtest.BaseRecords(etcdtest.KeyValueAt("/later", "", 12))
		compacted := etcdtest.StartWith(t, etcdtest.ServeRecords(12, 12, records...))
		run := runCheckSnapshot(t, backup, "--endpoints", compacted)
		run.expect(t, 0, "10 of 10 keys", "compacted revision 11", "were not compared")
		run.expectNotInOutput(t, "matches")

		// A compaction at the backup's own revision keeps every key that the backup should have.
		complete := etcdtest.StartWith(t, etcdtest.ServeRecords(12, 11, records...))
		run = runCheckSnapshot(t, backup, "--endpoints", complete)
		run.expect(t, 0, "matches the cluster")
		run.expectNotInOutput(t, "compacted")
	})
}

// Only the first member still has the record in which the backup differs.
func TestCheckSnapshot_DoesNotPassFileIfCompactionOvertakesCheck(t *testing.T) {
	t.Parallel()
	backup := writeSnapshotFile(t, "backup.db", corruptRecords())
	synctest.Test(t, func(t *testing.T) {
		records := etcdtest.BaseRecords(etcdtest.KeyValueAt("/k/4", "new", 12))
		compacted := etcdtest.ServeRecords(12, 12, records...)
		endpoint := etcdtest.StartWith(t, etcdtest.ServeRecords(12, 0, records...), compacted, compacted)
		runCheckSnapshot(t, backup, "--endpoints", endpoint, "-ojson").expectFacts(t, 3, "backup.db unverified")
	})
}

func TestCheckSnapshot_WarnsOfBackupFromDivergentMember(t *testing.T) {
	const warning = "do not rely on it as a backup"
	paths := writeBackups(t)
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 1)
		for _, m := range c.Members {
			m.Update(etcdtest.ServeRecords(11, 0, etcdtest.BaseRecords()...))
		}
		c.Members[2].Update(etcdtest.ServeRecords(11, 0, corruptRecords()...))

		runCheckSnapshot(t, paths["corrupt"], "--endpoints", c.URLs()[0]).expect(t, 1, warning)
		runCheckSnapshot(t, paths["good"], "--endpoints", c.URLs()[0]).expectNotInOutput(t, warning)
	})
}

// At log entry 50, A and C have revision 13. B has skipped two writes, and the file has B's keys.
func TestCheckSnapshot_JudgesFileOfSkippingMemberByItsIndex(t *testing.T) {
	t.Parallel()
	for index, want := range map[uint64]string{
		50: "divergent", 49: "divergent", 48: "unverified",
		0:  "unverified", // the index is not recorded
		51: "unverified", // a restore has reset the members' index
	} {
		backup := etcdtest.TempSnapshot(t, "backup.db", etcdtest.Database{
			Records: etcdtest.BaseRecords(), ExtraEntries: etcdtest.ConsistentIndexEntries(index),
		})
		synctest.Test(t, func(t *testing.T) {
			all := etcdtest.BaseRecords(etcdtest.KeyValueAt("/a", "", 12), etcdtest.KeyValueAt("/b", "", 13))
			at := func(revision int64) func(*etcdtest.Member) {
				return func(m *etcdtest.Member) {
					etcdtest.ServeRecords(revision, 0, all[:revision-1]...)(m)
					m.Database.ExtraEntries = etcdtest.ConsistentIndexEntries(50)
					m.RaftIndex, m.AppliedIndex = 50, 50
				}
			}
			runCheckSnapshot(t, backup, "--endpoints", etcdtest.StartWith(t, at(13), at(11), at(13)), "-ojson").
				expectFacts(t, 1, "backup.db "+want, "backup.db matching=B")
		})
	}
}

func TestCheckSnapshot_TellsEmptyFileFromEmptySelection(t *testing.T) {
	empty, full := writeSnapshotFile(t, "empty.db", nil), writeSnapshotFile(t, "full.db", etcdtest.BaseRecords())
	runCheckSnapshot(t, empty, "-ojson").expectFacts(t, 3, "snapshot_empty")
	runCheckSnapshot(t, empty, "--prefix=/none", "-ojson").expectFacts(t, 3, "snapshot_empty")
	runCheckSnapshot(t, full, "--prefix=/none", "-ojson").expectFacts(t, 3, "no_keys_selected")
}
