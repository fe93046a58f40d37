package check

import (
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestCheckFiles_ComparesLeasesAuthAndMembership(t *testing.T) {
	leasedKey := etcdtest.KeyValueAt("/leased", "", 12)
	leasedKey.Lease = 7
	records := etcdtest.BaseRecords(leasedKey)

	withoutLease := etcdtest.Database{
		Records:          records,
		MemberIDs:        []string{"1", "2"},
		RemovedMemberIDs: []string{"4"},
	}
	withLeaseTTL := func(seconds byte) etcdtest.Database {
		const leaseKey = "\x00\x00\x00\x00\x00\x00\x00\x07"
		encodedLease := string([]byte{0x08, 7, 0x10, seconds}) // leasepb.Lease{ID: 7, TTL: seconds}
		contents := withoutLease
		contents.ExtraEntries = etcdtest.ConsistentIndexEntries(20)
		contents.ExtraEntries["lease"] = map[string]string{leaseKey: encodedLease}
		return contents
	}
	healthy := withLeaseTTL(60)
	// In this file's member list, member 2 is a learner.
	withConfState := func(clusterVersion, confState string) etcdtest.Database {
		contents := withLeaseTTL(60)
		contents.ExtraEntries["cluster"] = map[string]string{"clusterVersion": clusterVersion}
		contents.ExtraEntries["meta"] = map[string]string{"confState": confState}
		contents.ExtraEntries["members"] = map[string]string{"2": `{"id":2,"name":"m2","isLearner":true}`}
		return contents
	}
	withAuthEnabled := withLeaseTTL(60)
	withAuthEnabled.ExtraEntries["auth"] = map[string]string{"authEnabled": "\x01"}

	skippedWrite := etcdtest.Database{
		Records:      etcdtest.BaseRecords(),
		MemberIDs:    []string{"1", "2"},
		ExtraEntries: etcdtest.ConsistentIndexEntries(20),
	}
	appliedWriteAtIndex := func(index uint64) etcdtest.Database {
		return etcdtest.Database{
			Records:      etcdtest.BaseRecords(etcdtest.KeyValueAt("/k2", "", 12)),
			MemberIDs:    []string{"1", "2"},
			ExtraEntries: etcdtest.ConsistentIndexEntries(index),
		}
	}

	for name, tc := range map[string]struct {
		first, second etcdtest.Database
		wantExitCode  int
		wantFact      string
	}{
		"identical metadata": {
			healthy, healthy, 0, "keys_compared=11",
		},
		"lease has different TTLs": {
			healthy, withLeaseTTL(61), 3,
			"unconfirmed lease_mismatch 7 without majority",
		},
		"key is attached to a missing lease": {
			withoutLease, withoutLease, 3,
			"orphaned_lease_keys",
		},
		"lease expired between the snapshots": {
			healthy,
			etcdtest.Database{
				Records:   append(slices.Clone(records), tombstoneRecord("/leased", 13)),
				MemberIDs: []string{"1"},
			},
			0, "one.db ok",
		},
		"authentication is enabled in only one file": {
			withAuthEnabled, healthy, 3,
			"unconfirmed auth_mismatch setting without majority",
		},
		"voter is listed as a learner": {
			withConfState("3.5.0", `{"voters":[1,2]}`), healthy, 0,
			"voter_recorded_as_learner",
		},
		"removed member is still listed": {
			withConfState("3.6.0", `{"voters":[1]}`), healthy, 1, "stale_member",
		},
		"learner is listed as a learner": {
			withConfState("3.5.0", `{"voters":[1],"learners":[2]}`), healthy, 0, "one.db ok",
		},
		"confState predates a restore with a new token": {
			withConfState("3.5.0", `{"voters":[8,9]}`), healthy, 0, "one.db ok",
		},
		"different revisions at the same consistent index": {
			skippedWrite, appliedWriteAtIndex(20), 3, "unconfirmed missing_key /k2 without majority",
		},
		"different revisions at different consistent indexes": {
			skippedWrite, appliedWriteAtIndex(21), 0, "one.db ok",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			etcdtest.WriteSnapshot(t, "one.db", tc.first)
			etcdtest.WriteSnapshot(t, "other.db", tc.second)

			got := runCheckSnapshot(t, "-ojson", "one.db", "other.db").expectFacts(t, tc.wantExitCode, tc.wantFact)
			if code := report.CodeOrphanedLeaseKeys; got.HasNotice(code) && tc.wantFact != string(code) {
				t.Errorf("unexpected reasons: %v", got.InconclusiveReasons)
			}
		})
	}
}

// The test data is a gzipped snapshot of m1 from the e2e test
// TestCheck_FindsStaleMemberListInFiles, run with etcd 3.5.5. Two learners were
// added to a cluster of three and promoted, and then m3 was removed.
func TestCheckFiles_DetectsVotersListedAsLearnersInRealSnapshot(t *testing.T) {
	const file = "testdata/voters-as-learners.db.gz"
	runCheckSnapshot(t, "-ojson", file).expectFacts(t, 0,
		"voter_recorded_as_learner for 59a2692f5fb18547", "voter_recorded_as_learner for abc1f38c2b4502fb")
}

func TestCheckFiles_MemberMissingFromConfStateIsOnlyAWarning(t *testing.T) {
	for confState, wantWarning := range map[string]bool{
		`{"voters":[1]}`:   true,
		`{"voters":[1,2]}`: false,
		`{"voters":[8,9]}`: false, // The cluster was restored with a new token.
	} {
		suspect := etcdtest.TempSnapshot(t, "suspect.db", etcdtest.Database{
			Records:   etcdtest.BaseRecords(),
			MemberIDs: []string{"1", "2"},
			ExtraEntries: map[string]map[string]string{
				"meta":    {"confState": confState},
				"members": {"2": `{"id":2,"name":"zombie"}`},
			},
		})
		other := etcdtest.TempSnapshot(t, "other.db",
			etcdtest.Database{Records: etcdtest.BaseRecords(), MemberIDs: []string{"1"}})

		run := runCheckSnapshot(t, suspect, other)
		if warned := strings.Contains(run.stdout, "zombie"); run.exitCode != 0 || warned != wantWarning {
			t.Errorf("confState %s: exit code %d and warning %t, want 0 and %t:\n%s",
				confState, run.exitCode, warned, wantWarning, run.stdout)
		}
	}
}
