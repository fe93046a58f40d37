package check

import (
	"bytes"
	"fmt"
	"os"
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
	run := runCheckSnapshot(t, good, corrupt)
	run.expect(t, 1)
	run.expectNotInOutput(t, "  - ")
	if content, err := os.ReadFile(good); err != nil || !bytes.Equal(content, goodContent) {
		t.Errorf("the snapshot file was modified, or cannot be read: %v", err)
	}

	for name, tc := range map[string]struct {
		args         []string
		wantExitCode int
		wantOutput   []string
	}{
		"identical files": {
			args:       []string{good, good},
			wantOutput: []string{"CONSISTENT: 10 keys compared on 2 files at revision 11, and none differs"},
		},
		"only one file has the newest write": {
			args:         []string{good, newer},
			wantExitCode: 3,
			wantOutput: []string{
				"INCONCLUSIVE: 10 keys compared on 2 files at revision 11, and none differs",
				"  - 1 key, written after revision 11, ",
			},
		},
		"one file deleted a key where the other created one": {
			args:         []string{skippedEntry, deletedKey},
			wantExitCode: 1,
			wantOutput: []string{
				"  /k/5: on " + skippedEntry + ", and not on " + deletedKey + "\n",
				", lease 0\n      " + deletedKey + ": deleted at revision 12\n  /new: on ",
				", lease 0\n" + skippedEntry + ": 11 keys ",
			},
		},
		"an older file and two divergent files": {
			args:         []string{older, good, corrupt},
			wantExitCode: 1,
			wantOutput:   []string{"  /k/4: ", "DIVERGENT: 1 key differs of 10 compared on 3 files up to revision 11"},
		},
		"an older file and two identical files": {
			args:       []string{older, good, good},
			wantOutput: []string{"CONSISTENT: 10 keys compared on 3 files up to revision 11, and none differs"},
		},
		"an older file whose revision the others have compacted": {
			args: []string{older, compacted, compacted},
			wantOutput: []string{
				"CONSISTENT: 10 keys compared on 3 files up to revision 12, and none differs",
				"3 of 4 keys in " + older + " are still in ",
			},
		},
		"one of three files diverges": {
			args:         []string{good, corrupt, newer},
			wantExitCode: 1,
			wantOutput: []string{
				"  /k/4: other value on " + corrupt + "\n",
				"DIVERGENT: 1 key differs of 10 compared on 3 files at revision 11, each on " + corrupt,
			},
		},
		"the prefix excludes the divergent key": {
			args:       []string{good, corrupt, "--prefix", "/k/5"},
			wantOutput: []string{"CONSISTENT: of a part, keys that begin with /k/5: 1 key compared"},
		},
		"the only file is truncated": {
			args:         []string{truncated},
			wantExitCode: 1,
			wantOutput:   []string{"DIVERGENT: " + truncated + " is cut off: it has "},
		},
		"the only file is truncated and the output is JSON": {
			args:         []string{truncated, "-o", "json"},
			wantExitCode: 1,
			wantOutput:   []string{`"says": "` + truncated + " is cut off"},
		},
		"the only file is compressed": {
			args:         []string{zipped},
			wantExitCode: 3,
			wantOutput:   []string{"INCONCLUSIVE: " + zipped + " is packed with zip: unpack it\n"},
		},
		"the histories have forked": {
			args:         []string{newer, restored},
			wantExitCode: 1,
			wantOutput: []string{
				" are alike up to revision 9, and in nothing newer. If they are of one cluster, and it was not " +
					"restored in between, one of them is damaged",
			},
		},
		"the files come from unrelated clusters": {
			args:         []string{good, unrelated},
			wantExitCode: 1,
			wantOutput:   []string{" have not one write in common. If they are of one cluster, "},
		},
		"one of two files is truncated": {
			args:         []string{good, truncated},
			wantExitCode: 1,
			wantOutput:   []string{"DIVERGENT: a file is damaged; there are no two files to compare\n"},
		},
		"one of two files is compressed": {
			args:         []string{good, zipped},
			wantExitCode: 3,
			wantOutput:   []string{"INCONCLUSIVE: there are no two files to compare\n", "is packed with zip"},
		},
		"one member skipped an entry": {
			args:         []string{skippedEntry, appliedEntry},
			wantExitCode: 1,
			wantOutput: []string{
				"  /new: different revisions\n",
				"2 keys differ of 12 compared on 2 files at revision 12; 1 of them only in revisions",
			},
		},
		"one of three files is truncated": {
			args:         []string{good, truncated, newer},
			wantExitCode: 1,
			wantOutput: []string{
				"DIVERGENT: a file is damaged; 10 keys compared on 2 files at revision 11, and none differs",
				"  - " + truncated + " is cut off",
			},
		},
		"no common revision": {
			args:         []string{good, compacted},
			wantExitCode: 3,
			wantOutput:   []string{"INCONCLUSIVE: 9 of 10 keys in " + good + " are still in " + compacted},
		},
		"no common revision and a divergent key": {
			args:         []string{corrupt, compacted},
			wantExitCode: 1,
			wantOutput:   []string{"  /k/4: ", "DIVERGENT: 1 key differs between " + corrupt + " and " + compacted},
		},
	} {
		t.Run(name, func(t *testing.T) { runCheckSnapshot(t, tc.args...).expect(t, tc.wantExitCode, tc.wantOutput...) })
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

	const skippedEntry = "but 1 revision later in applied.db: " +
		"a member skipped an entry of the log, or applied one twice"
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
			1, "one of them is damaged",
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

// A snapshot file does not record whether its member received a raft snapshot
// from another member, so files that agree may not be independent.
func TestCheckFiles_WarnsThatMajorityMayNotBeIndependent(t *testing.T) {
	t.Parallel()
	runCheckSnapshot(t,
		writeSnapshotFile(t, "a.db", clitest.BaseRecords()),
		writeSnapshotFile(t, "b.db", clitest.BaseRecords()),
		writeSnapshotFile(t, "c.db", corruptRecords()),
	).expect(t, 1, "snapshot transfer")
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
		write("c.db", 30, first), write("d.db", 30, first, second),
	).expect(t, 3, "  /first: ", "  /second: ")
}
