package check

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

// writeSnapshotFile writes a snapshot with the given records to a temporary
// directory, and returns its path.
func writeSnapshotFile(t *testing.T, name string, records []*mvccpb.KeyValue) string {
	t.Helper()
	return clitest.WriteSnapshot(t, name, snapshottest.Contents{Records: records})
}

// copyFile copies the file at path, and returns the path of the copy.
func copyFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return clitest.WriteFile(t, "copy.db", string(content))
}

func tombstoneRecord(key string, revision int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision}
}

// corruptRecords returns clitest.BaseRecords with a different value for /k/4.
func corruptRecords() []*mvccpb.KeyValue {
	records := clitest.BaseRecords()
	records[4] = clitest.KeyValueAt("/k/4", "another secret", 6)
	return records
}

// recordsAfterRestore returns the records of a cluster that was restored to
// revision 9 of clitest.BaseRecords, and then received three different writes.
func recordsAfterRestore() []*mvccpb.KeyValue {
	return append(clitest.BaseRecords()[:8],
		clitest.KeyValueAt("/k/0", "other", 10),
		clitest.KeyValueAt("/x", "", 11),
		clitest.KeyValueAt("/y", "", 12))
}

func TestCheckFiles_ComparesSnapshotsWithEachOther(t *testing.T) {
	t.Parallel()
	put := clitest.KeyValueAt
	good := writeSnapshotFile(t, "good.db", clitest.BaseRecords())
	corrupt := writeSnapshotFile(t, "corrupt.db", corruptRecords())
	older := writeSnapshotFile(t, "older.db", clitest.BaseRecords()[:4])
	newer := writeSnapshotFile(t, "newer.db", clitest.BaseRecords(put("/k/1", "new", 12)))
	compacted := clitest.WriteSnapshot(t, "compacted.db",
		snapshottest.Contents{Records: clitest.BaseRecords(put("/k/1", "new", 12)), CompactRevision: 12})
	restored := writeSnapshotFile(t, "restored.db", recordsAfterRestore())
	unrelated := writeSnapshotFile(t, "unrelated.db",
		[]*mvccpb.KeyValue{put("/a", "", 2), put("/k/3", "", 4), put("/k/4", "", 9)})
	skippedEntry := writeSnapshotFile(t, "skipped.db", clitest.BaseRecords(put("/new", "", 12)))
	appliedEntry := writeSnapshotFile(t, "applied.db",
		clitest.BaseRecords(put("/skipped", "", 12), put("/new", "", 13)))
	deletedKey := writeSnapshotFile(t, "deleted.db", clitest.BaseRecords(tombstoneRecord("/k/5", 12)))

	goodContent, err := os.ReadFile(good)
	if err != nil {
		t.Fatal(err)
	}
	truncated := clitest.WriteFile(t, "truncated.db", string(goodContent[:len(goodContent)/2]))
	zipped := clitest.WriteFile(t, "backup.zip", "PK\x03\x04")

	// A single divergent key must not be reported as a forked history, which would
	// add a reason line.
	if got := runCheckSnapshot(t, "-ojson", good, corrupt).expectFacts(t, 1); len(got.InconclusiveReasons) > 0 {
		t.Errorf("got reasons %v, want none", got.InconclusiveReasons)
	}
	runCheckSnapshot(t, "--verbose", skippedEntry, deletedKey).
		expect(t, 1, deletedKey+": key was deleted at revision 12\n")
	runCheckSnapshot(t, zipped).expectUsageError(t)
	runCheckSnapshot(t, good, zipped).expectUsageError(t)
	if content, err := os.ReadFile(good); err != nil || !bytes.Equal(content, goodContent) {
		t.Errorf("the snapshot file was modified, or cannot be read: %v", err)
	}

	for name, tc := range map[string]struct {
		args         []string
		wantExitCode int
		wantFacts    []string
	}{
		"identical files": {
			args:      []string{good, copyFile(t, good)},
			wantFacts: []string{"keys_compared=10", "revision=11", "good.db ok"},
		},
		"only one file has the newest write": {
			args:         []string{good, newer},
			wantExitCode: 3,
			wantFacts:    []string{"keys_compared=10", "revision=11", "snapshot_not_compared"},
		},
		"one file deleted a key where the other created one": {
			args:         []string{skippedEntry, deletedKey},
			wantExitCode: 1,
			wantFacts:    []string{"missing_key /k/5 without majority", "missing_key /new without majority"},
		},
		"an older file and two divergent files": {
			args:         []string{older, good, corrupt},
			wantExitCode: 1,
			wantFacts:    []string{"changed_key /k/4 without majority", "keys_compared=10", "revision=11"},
		},
		"an older file and two identical files": {
			args:      []string{older, good, copyFile(t, good)},
			wantFacts: []string{"keys_compared=10", "revision=11"},
		},
		"an older file whose revision the others have compacted": {
			args: []string{older, compacted, copyFile(t, compacted)},
			wantFacts: []string{
				"keys_compared=10", "revision=12", "older.db unchanged=3 modified=1 verified=0",
			},
		},
		"one of three files diverges": {
			args:         []string{good, corrupt, newer},
			wantExitCode: 1,
			wantFacts:    []string{"changed_key /k/4 on corrupt.db", "corrupt.db divergent", "good.db ok"},
		},
		"the prefix excludes the divergent key": {
			args:      []string{good, corrupt, "--prefix", "/k/5"},
			wantFacts: []string{"keys_compared=1"},
		},
		"the only file is truncated": {
			args:         []string{truncated},
			wantExitCode: 1,
			wantFacts:    []string{"truncated.db damaged", "snapshot_damaged"},
		},
		"the histories have forked": {
			args:         []string{newer, restored},
			wantExitCode: 1,
			wantFacts:    []string{"history_forked"},
		},
		"the files come from unrelated clusters": {
			args:         []string{good, unrelated},
			wantExitCode: 1,
			wantFacts:    []string{"history_forked"},
		},
		"one of two files is truncated": {
			args:         []string{good, truncated},
			wantExitCode: 1,
			wantFacts:    []string{"truncated.db damaged", "snapshot_not_compared"},
		},
		"one member skipped an entry": {
			args:         []string{skippedEntry, appliedEntry},
			wantExitCode: 1,
			wantFacts: []string{
				"key_revision_mismatch /new without majority", "divergent_keys=2", "keys_compared=12",
			},
		},
		"one of three files is truncated": {
			args:         []string{good, truncated, newer},
			wantExitCode: 1,
			wantFacts:    []string{"truncated.db damaged", "keys_compared=10", "divergent_keys=0"},
		},
		"no common revision": {
			args:         []string{good, compacted},
			wantExitCode: 3,
			wantFacts:    []string{"good.db result=matches", "good.db unchanged=9 modified=1 verified=0"},
		},
		"no common revision and a divergent key": {
			args:         []string{corrupt, compacted},
			wantExitCode: 1,
			wantFacts:    []string{"changed_key /k/4 without majority", "corrupt.db result=conflicts"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			runCheckSnapshot(t, append(tc.args, "-ojson")...).expectFacts(t, tc.wantExitCode, tc.wantFacts...)
		})
	}
}

// After a member has skipped a raft log entry, all later writes have different
// revisions on it. That must be reported as a skipped entry, and not be
// dismissed as a restore unless the files show that there was one.
func TestCheckFiles_ExplainsWhyHistoriesForked(t *testing.T) {
	// overwriteKeys returns eight writes, starting at firstRevision.
	overwriteKeys := func(firstRevision int64, valuePrefix string) []*mvccpb.KeyValue {
		var records []*mvccpb.KeyValue
		for i := range int64(8) {
			key := fmt.Sprintf("/k/%d", i)
			records = append(records, clitest.KeyValueAt(key, fmt.Sprint(valuePrefix, i), firstRevision+i))
		}
		return records
	}
	memberIDs, otherMemberIDs := []string{"1", "2", "3"}, []string{"4", "5", "6"}
	skipped := snapshottest.Contents{Records: clitest.BaseRecords(overwriteKeys(12, "new ")...), MemberIDs: memberIDs}
	sameWrites := append(clitest.BaseRecords(clitest.KeyValueAt("/k2", "", 12)), overwriteKeys(13, "new ")...)
	differentWrites := clitest.BaseRecords(overwriteKeys(13, "other ")...)

	const skippedEntry = "appear 1 revision later in applied.db. Either a member skipped a raft log entry"
	for name, tc := range map[string]struct {
		// applied is compared with the snapshot of the member that skipped an entry.
		applied      snapshottest.Contents
		wantExitCode int
		wantOutput   string
	}{
		"same writes at later revisions": {
			snapshottest.Contents{Records: sameWrites, MemberIDs: memberIDs},
			1, skippedEntry,
		},
		"same writes at later revisions and compacted": {
			snapshottest.Contents{Records: sameWrites[8:], CompactRevision: 20, MemberIDs: memberIDs},
			3, skippedEntry,
		},
		"same writes and all members were replaced": {
			snapshottest.Contents{Records: sameWrites, MemberIDs: otherMemberIDs, RemovedMemberIDs: memberIDs},
			1, skippedEntry,
		},
		"different writes": {
			snapshottest.Contents{Records: differentWrites, MemberIDs: memberIDs},
			1, "one of them contains corrupt data",
		},
		"different writes after a restore with a new token": {
			snapshottest.Contents{Records: differentWrites, MemberIDs: otherMemberIDs},
			1, "no member in common",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			snapshottest.Write(t, "skipped.db", skipped)
			snapshottest.Write(t, "applied.db", tc.applied)
			for _, args := range [][]string{{"skipped.db", "applied.db"}, {"applied.db", "skipped.db"}} {
				run := runCheckSnapshot(t, args...)
				run.expect(t, tc.wantExitCode, tc.wantOutput)
			}
		})
	}
}

// Each pair of files has the same consistent index, and its second file has one
// more key. The keys of both pairs must be listed.
func TestCheckFiles_ListsUnconfirmedDifferencesOfAllGroups(t *testing.T) {
	t.Parallel()
	write := func(name string, index uint64, records ...*mvccpb.KeyValue) string {
		return clitest.WriteSnapshot(t, name, snapshottest.Contents{
			Records:      clitest.BaseRecords(records...),
			ExtraEntries: snapshottest.ConsistentIndexEntries(index),
		})
	}
	first, second := clitest.KeyValueAt("/first", "", 12), clitest.KeyValueAt("/second", "", 13)
	runCheckSnapshot(t,
		write("a.db", 20), write("b.db", 20, first),
		write("c.db", 30, first), write("d.db", 30, first, second), "-ojson",
	).expectFacts(t, 3, "divergent_keys=0", "mismatch_unconfirmed",
		"unconfirmed missing_key /first without majority", "unconfirmed missing_key /second without majority")
}

func TestCheckSnapshot_AcceptsDataDirectory(t *testing.T) {
	t.Parallel()
	dataDir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dataDir, "member", "snap"), 0o700); err != nil {
		t.Fatal(err)
	}
	snapshottest.Write(t, filepath.Join(dataDir, "member", "snap", "db"),
		snapshottest.Contents{Records: clitest.BaseRecords(), OmitChecksum: true})

	endpoint := clitest.StartClusterWith(t, clitest.ServeRecords(11, 0, clitest.BaseRecords()...))
	runCheckSnapshot(t, "-ojson", "--endpoints", endpoint, dataDir).
		expectFacts(t, 3, "db result=matches", "snapshot_no_checksum")
	runCheckSnapshot(t, "-ojson", filepath.Join(dataDir, "member"), writeSnapshotFile(t, "a.db", corruptRecords())).
		expectFacts(t, 1, "changed_key /k/4 without majority")
}
