package check

import (
	"compress/gzip"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

func TestCheckFiles_ComparesLeasesAuthAndMembership(t *testing.T) {
	leasedKey := clitest.KeyValueAt("/leased", "", 12)
	leasedKey.Lease = 7
	records := clitest.BaseRecords(leasedKey)

	withoutLease := snapshottest.Contents{
		Records:          records,
		MemberIDs:        []string{"1", "2"},
		RemovedMemberIDs: []string{"4"},
	}
	withLeaseTTL := func(seconds byte) snapshottest.Contents {
		const leaseKey = "\x00\x00\x00\x00\x00\x00\x00\x07"
		encodedLease := string([]byte{0x08, 7, 0x10, seconds}) // leasepb.Lease{ID: 7, TTL: seconds}
		contents := withoutLease
		contents.ExtraEntries = map[string]map[string]string{"lease": {leaseKey: encodedLease}}
		return contents
	}
	healthy := withLeaseTTL(60)
	// In this file's member list, member 2 is a learner.
	withConfState := func(clusterVersion, confState string) snapshottest.Contents {
		contents := withLeaseTTL(60)
		contents.ExtraEntries["cluster"] = map[string]string{"clusterVersion": clusterVersion}
		contents.ExtraEntries["meta"] = map[string]string{"confState": confState}
		contents.ExtraEntries["members"] = map[string]string{"2": `{"id":2,"name":"m2","isLearner":true}`}
		return contents
	}
	withAuthEnabled := withLeaseTTL(60)
	withAuthEnabled.ExtraEntries["auth"] = map[string]string{"authEnabled": "\x01"}

	skippedWrite := snapshottest.Contents{
		Records:      clitest.BaseRecords(),
		MemberIDs:    []string{"1", "2"},
		ExtraEntries: snapshottest.ConsistentIndexEntries(20),
	}
	appliedWriteAtIndex := func(index uint64) snapshottest.Contents {
		return snapshottest.Contents{
			Records:      clitest.BaseRecords(clitest.KeyValueAt("/k2", "", 12)),
			MemberIDs:    []string{"1", "2"},
			ExtraEntries: snapshottest.ConsistentIndexEntries(index),
		}
	}

	for name, tc := range map[string]struct {
		first, second snapshottest.Contents
		wantExitCode  int
		wantOutput    string
	}{
		"identical metadata": {
			healthy, healthy, 0, "CONSISTENT: 11 keys compared on 2 files at revision 12, and none differs",
		},
		"lease has different TTLs": {
			healthy, withLeaseTTL(61), 3,
			"  leases: 7\n      one.db: granted for 60 s\n      other.db: granted for 61 s\n",
		},
		"key is attached to a missing lease": {
			withoutLease, withoutLease, 3,
			"  - /leased in one.db: written with a lease that is gone, so nothing removes it\n",
		},
		"lease expired between the snapshots": {
			healthy,
			snapshottest.Contents{
				Records:   append(slices.Clone(records), tombstoneRecord("/leased", 13)),
				MemberIDs: []string{"1"},
			},
			3, "written after revision 12",
		},
		"authentication is enabled in only one file": {
			withAuthEnabled, healthy, 3,
			"  authentication\n      one.db: on\n      other.db: off: whoever reaches the member is let in\n",
		},
		"voter is listed as a learner": {
			withConfState("3.5.0", `{"voters":[1,2]}`), healthy, 3,
			"has voters as learners: m2. etcd 3.6 goes by this list: bring all members to 3.5.26 or later before 3.6 " +
				"(etcd 19557, 20967)\n",
		},
		"removed member is still listed": {
			withConfState("3.6.0", `{"voters":[1]}`), healthy, 3, "has removed members: m2\n",
		},
		"learner is listed as a learner": {
			withConfState("3.5.0", `{"voters":[1],"learners":[2]}`), healthy, 0, "CONSISTENT",
		},
		"confState predates a restore with a new token": {
			withConfState("3.5.0", `{"voters":[8,9]}`), healthy, 0, "CONSISTENT",
		},
		"different revisions at the same consistent index": {
			skippedWrite, appliedWriteAtIndex(20), 3, "  /k2: on other.db, and not on one.db\n",
		},
		"different revisions at different consistent indexes": {
			skippedWrite, appliedWriteAtIndex(21), 3, "written after revision 11, can be compared with no other file",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			snapshottest.Write(t, "one.db", tc.first)
			snapshottest.Write(t, "other.db", tc.second)

			run := runCheckSnapshot(t, "one.db", "other.db")
			run.expect(t, tc.wantExitCode, tc.wantOutput)
			if !strings.Contains(tc.wantOutput, " gone") {
				run.expectNotInOutput(t, " gone")
			}
		})
	}
}

// The test data is a gzipped snapshot of m1 from the e2e test
// TestCheck_FindsStaleMemberListInFiles, run with etcd 3.5.5. Two learners were
// added to a cluster of three and promoted, and then m3 was removed.
func TestCheckFiles_DetectsVotersListedAsLearnersInRealSnapshot(t *testing.T) {
	compressed, err := os.Open("testdata/voters-as-learners.db.gz")
	if err != nil {
		t.Fatal(err)
	}
	defer compressed.Close()
	reader, err := gzip.NewReader(compressed)
	if err != nil {
		t.Fatal(err)
	}
	content, err := io.ReadAll(reader)
	if err != nil {
		t.Fatal(err)
	}
	file := clitest.WriteFile(t, "m1.db", string(content))

	runCheckSnapshot(t, file, file).expect(t, 3, file+" has voters as learners: 59a2692f5fb18547, abc1f38c2b4502fb. "+
		"etcd 3.6 goes by this list: bring all members to 3.5.26")
}

func TestCheckFiles_MemberMissingFromConfStateIsOnlyAWarning(t *testing.T) {
	for confState, wantWarning := range map[string]bool{
		`{"voters":[1]}`:                true,
		`{"voters":[1,2]}`:              false,
		`{"voters":[1],"learners":[2]}`: false,
		`{"voters":[8,9]}`:              false, // The cluster was restored with a new token.
	} {
		suspect := clitest.WriteSnapshot(t, "suspect.db", snapshottest.Contents{
			Records:   clitest.BaseRecords(),
			MemberIDs: []string{"1", "2"},
			ExtraEntries: map[string]map[string]string{
				"meta":    {"confState": confState},
				"members": {"2": `{"id":2,"name":"zombie"}`},
			},
		})
		other := clitest.WriteSnapshot(t, "other.db",
			snapshottest.Contents{Records: clitest.BaseRecords(), MemberIDs: []string{"1"}})

		run := runCheckSnapshot(t, suspect, other)
		if warned := strings.Contains(run.stdout, "zombie"); run.exitCode != 0 || warned != wantWarning {
			t.Errorf("confState %s: exit code %d and warning %t, want 0 and %t:\n%s",
				confState, run.exitCode, warned, wantWarning, run.stdout)
		}
	}
}
