package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/snapshottest"
)

// A memberSetup configures a fake member before the test starts.
type memberSetup = func(*membertest.Member)

func threeIdenticalMembers(setup memberSetup) []memberSetup {
	return []memberSetup{setup, setup, setup}
}

// withoutLeader extends setup so that the member has no leader, and so cannot
// serve linearizable reads.
func withoutLeader(setup memberSetup) memberSetup {
	return func(m *membertest.Member) {
		setup(m)
		m.LeaderID = 0
	}
}

func TestCheckBackup_ComparesSnapshotWithCluster(t *testing.T) {
	t.Parallel()
	put, serve := clitest.KeyValueAt, clitest.ServeRecords
	base := clitest.BaseRecords()
	backup := snapshottest.Contents{Records: base}
	corruptBackup := snapshottest.Contents{Records: corruptRecords()}

	// Since the backup, one key was changed, one created and one deleted.
	current := clitest.BaseRecords(put("/k/1", "new", 12), put("/new", "new", 13), tombstoneRecord("/k/2", 14))
	// The cluster was restored from an older snapshot at revision 9.
	rolledBack := clitest.BaseRecords()[:8]
	rolledBackMember := serve(9, 9, rolledBack...)
	leaderlessMember := withoutLeader(rolledBackMember)
	differentlyCorrupt := clitest.BaseRecords()
	differentlyCorrupt[4] = put("/k/4", "a third secret", 6)

	healthyAt11, corruptAt11 := serve(11, 11, base...), serve(11, 11, corruptRecords()...)
	newKey := put("/new", "", 12)
	healthyAt12 := serve(12, 12, clitest.BaseRecords(newKey)...)
	corruptAt12 := serve(12, 12, append(corruptRecords(), newKey)...)
	extraKey := put("/ghost", "", 11)
	extraKeyAt12 := serve(12, 12, clitest.BaseRecords(extraKey, newKey)...)
	const bumpedRevision = 1_000_000_011
	bumpedMember := serve(bumpedRevision+1, 0, clitest.BaseRecords(put("/new", "", bumpedRevision+1))...)

	for name, tc := range map[string]struct {
		file         snapshottest.Contents
		members      []memberSetup
		wantExitCode int
		wantOutput   []string
	}{
		"keys changed since the snapshot": {
			file:    backup,
			members: threeIdenticalMembers(serve(14, 0, current...)),
			wantOutput: []string{
				"CONSISTENT: 8 of 10 keys in ",
				" are still in the cluster, and all are alike; " +
					"the others were changed since, and were alike at revision 11",
				"now would undo 3 changes (--changes",
				"--data-dir DATA_DIR --bump-revision 1000000003 --mark-compacted\n",
				"go on above 14, ",
			},
		},
		"keys changed and the snapshot revision is compacted": {
			file:       backup,
			members:    threeIdenticalMembers(serve(14, 14, current...)),
			wantOutput: []string{"; the others were changed since ("},
		},
		"no key changed": {
			file:       backup,
			members:    threeIdenticalMembers(serve(11, 0, base...)),
			wantOutput: []string{"CONSISTENT: all 10 keys in "},
		},
		"cluster has one member": {
			file:       backup,
			members:    []memberSetup{serve(14, 0, current...)},
			wantOutput: []string{"CONSISTENT: 8 of 10 keys in "},
		},
		"file has a different value than all members": {
			file:         corruptBackup,
			members:      threeIdenticalMembers(serve(14, 14, current...)),
			wantExitCode: 1,
			wantOutput:   []string{"  /k/4: other value on ", "DIVERGENT: 1 key differs between "},
		},
		"file comes from the divergent member": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantOutput: []string{
				"  /k/4: other value on A\n",
				"DIVERGENT: 1 key differs of 10 compared on 3 members, each on A (",
				"was made from A, which differs from the others\n",
			},
		},
		"file comes from the majority": {
			file:         backup,
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantOutput:   []string{"holds the same as B, C, and not the same as A\n"},
		},
		"file comes from the divergent member at an earlier revision": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt12, healthyAt12, healthyAt12},
			wantExitCode: 1,
			wantOutput:   []string{"was made from A, which differs from the others\n"},
		},
		"file comes from a member that has an extra key": {
			file:         snapshottest.Contents{Records: clitest.BaseRecords(extraKey)},
			members:      []memberSetup{extraKeyAt12, healthyAt12, healthyAt12},
			wantExitCode: 1,
			wantOutput:   []string{" holds the same as A, and may have been made from there\n"},
		},
		"file matches one of two members": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt11, healthyAt11},
			wantExitCode: 1,
			wantOutput:   []string{"holds the same as A, and not the same as B\n"},
		},
		"file matches neither the majority nor the divergent member": {
			file:         snapshottest.Contents{Records: differentlyCorrupt},
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantOutput:   []string{"\n1 key differs between "},
		},
		"cluster was restored from an older snapshot and written to": {
			file:         backup,
			members:      threeIdenticalMembers(serve(12, 9, recordsAfterRestore()...)),
			wantExitCode: 3,
			wantOutput: []string{
				"INCONCLUSIVE: the cluster has left the history of ",
				" after revision 9: ",
				"it may be the only copy of what was lost",
			},
		},
		"cluster was rolled back below the snapshot revision": {
			file:         backup,
			members:      threeIdenticalMembers(rolledBackMember),
			wantExitCode: 3,
			wantOutput:   []string{" after revision 9: "},
		},
		"only a minority confirms the lower revision": {
			file:         backup,
			members:      []memberSetup{rolledBackMember, leaderlessMember, leaderlessMember},
			wantExitCode: 3,
			wantOutput:   []string{"perhaps they lag"},
		},
		"no member confirms the lower revision": {
			file:         backup,
			members:      threeIdenticalMembers(leaderlessMember),
			wantExitCode: 3,
			wantOutput:   []string{"perhaps they lag"},
		},
		"file is a database without a checksum": {
			file:         snapshottest.Contents{Records: base, OmitChecksum: true},
			members:      []memberSetup{serve(11, 0, base...), serve(11, 0, base...)},
			wantExitCode: 3,
			wantOutput:   []string{"INCONCLUSIVE: all 10 keys ", "it counts only if etcd was stopped"},
		},
		"database of a stopped member breaks a tie": {
			file:         snapshottest.Contents{Records: base, OmitChecksum: true},
			members:      []memberSetup{corruptAt12, healthyAt12},
			wantExitCode: 1,
			wantOutput: []string{
				"holds the same as B, and not the same as A\n",
				"Start and restore nothing yet: the list of parallax diagnose says how to go on from this answer\n",
			},
		},
		"database of a stopped member predates the divergence": {
			file:         snapshottest.Contents{Records: base[:3], OmitChecksum: true},
			members:      []memberSetup{corruptAt11, healthyAt11},
			wantExitCode: 1,
			wantOutput: []string{
				"are in the cluster, and alike\n" +
					"It holds nothing on which members differ, so it does not tell who is right\n",
			},
		},
		"file was taken after a revision bump": {
			file: snapshottest.Contents{
				Records:         clitest.BaseRecords(&mvccpb.KeyValue{ModRevision: bumpedRevision}),
				CompactRevision: bumpedRevision,
			},
			members:    []memberSetup{bumpedMember, bumpedMember},
			wantOutput: []string{"all 10 keys in ", "undo 1 change ("},
		},
		"file comes from an unrelated cluster": {
			file: snapshottest.Contents{
				Records: []*mvccpb.KeyValue{put("/a", "", 2), put("/k/3", "", 5), put("/k/4", "", 9)},
			},
			members:      []memberSetup{healthyAt11, healthyAt11},
			wantExitCode: 3,
			wantOutput:   []string{"have not one write in common", "of another cluster?"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run := runCheckSnapshot(t, "--endpoints", clitest.StartClusterWith(t, tc.members...),
				"--rate", "0", "--wait", "20s", clitest.WriteSnapshot(t, "backup.db", tc.file))
			run.expect(t, tc.wantExitCode, append(tc.wantOutput, "backup.db: ")...)
			// The values contain this word, and must never be printed.
			run.expectNotInOutput(t, "secret")

			// Never suggest restoring a divergent member's snapshot, or a database
			// that was only being inspected.
			isFromDivergentMember := strings.Contains(run.stdout, "was made from A") ||
				strings.Contains(run.stdout, "may have been made")
			if isFromDivergentMember || tc.file.OmitChecksum {
				run.expectNotInOutput(t, "etcdutl snapshot restore")
			}
		})
	}

	t.Run("with a prefix the number of undone changes is a lower bound", func(t *testing.T) {
		endpoint := clitest.StartClusterWith(t, serve(14, 0, current...))
		file := writeSnapshotFile(t, "backup.db", base)
		runCheckSnapshot(t, "--endpoints", endpoint, "--rate", "0", "--prefix", "/k/1", file).
			expect(t, 0, "now would undo at least 1 change (")
	})
	t.Run("changes are listed on request", func(t *testing.T) {
		endpoint := clitest.StartClusterWith(t, serve(14, 0, current...))
		runCheckSnapshot(t, "--endpoints", endpoint, "--rate", "0", "--changes", writeSnapshotFile(t, "backup.db", base)).
			expect(t, 0, "  /k/1: changed since\n  /k/2: deleted since\n  /new: created since\n")
	})
	t.Run("changes are determined by the majority", func(t *testing.T) {
		// The member that is read first is missing both the new key and a key that
		// was never deleted.
		divergent := serve(12, 0, slices.Concat(base[:4], base[5:])...)
		healthy := serve(12, 0, clitest.BaseRecords(put("/new", "new", 12))...)
		run := runCheckSnapshot(t, "--endpoints", clitest.StartClusterWith(t, divergent, healthy, healthy), "--rate", "0",
			"--changes", writeSnapshotFile(t, "backup.db", base))
		run.expect(t, 1, "  /new: created since\n", " would undo 1 change.")
		if got := strings.Count(run.stdout, " since\n"); got != 1 {
			t.Errorf("%d changes are listed, want 1:\n%s", got, run.stdout)
		}
	})
}

// One member stops serving reads before the scan reaches the file's corrupt
// key. It has no conflict with the file, but must not be reported as its
// source.
func TestCheckBackup_IgnoresPartlyComparedMemberAsSource(t *testing.T) {
	t.Parallel()
	var records []*mvccpb.KeyValue
	for i := range int64(1000) {
		records = append(records, clitest.KeyValueAt(fmt.Sprintf("/k/%04d", i), "a secret", 2+i))
	}
	fileRecords := slices.Clone(records)
	fileRecords[900] = clitest.KeyValueAt("/k/0900", "another secret", 902)

	healthy := clitest.ServeRecords(1001, 1001, records...)
	failsPartway := func(m *membertest.Member) {
		healthy(m)
		serve := m.RangeFunc
		m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if string(req.GetKey()) > "/k/0100" {
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return serve(ctx, req)
		}
	}

	run := runCheckSnapshot(t, "--endpoints", clitest.StartClusterWith(t, failsPartway, healthy, healthy),
		"--rate", "0", "--wait", "1s", writeSnapshotFile(t, "backup.db", fileRecords))
	run.expect(t, 1, "DIVERGENT: 1 key differs between ")
	run.expectNotInOutput(t, "was made from")
}

// --rate also applies when a snapshot file is compared. It allows an initial
// burst of one second's worth of bytes.
func TestCheckBackup_RespectsRateLimit(t *testing.T) {
	t.Parallel()
	const bytesPerSecond, numKeys = 256 << 10, 1000
	var records []*mvccpb.KeyValue
	for i := range int64(numKeys) {
		records = append(records, clitest.KeyValueAt(fmt.Sprintf("/k/%04d", i), strings.Repeat("v", 500), 2+i))
	}

	endpoint := clitest.StartClusterWith(t, func(m *membertest.Member) {
		clitest.ServeRecords(numKeys+1, 0, records...)(m)
		serve := m.RangeFunc
		var (
			firstReadAt time.Time
			bytesRead   int
		)
		m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			m.Lock()
			defer m.Unlock()
			if firstReadAt.IsZero() {
				firstReadAt = time.Now()
			}
			if elapsed := time.Since(firstReadAt); float64(bytesRead) > bytesPerSecond*(1+elapsed.Seconds()) {
				t.Errorf("%d bytes were read in %v, which exceeds the rate limit", bytesRead, elapsed)
			}
			resp, err := serve(ctx, req)
			bytesRead += proto.Size(resp)
			return resp, err
		}
	})
	runCheckSnapshot(t, "--endpoints", endpoint, "--rate", "256KiB", writeSnapshotFile(t, "backup.db", records)).
		expect(t, 0, "all 1,000 keys in ")
}

// The headline must never count more divergent keys than compared keys.
func TestCheck_DivergentKeyCountNeverExceedsComparedCount(t *testing.T) {
	t.Parallel()
	clusterRecords, fileRecords := clitest.BaseRecords(), clitest.BaseRecords()
	for i := range int64(30) {
		clusterRecords = append(clusterRecords, clitest.KeyValueAt(fmt.Sprintf("/later/%02d", i), "v", 12+i))
		fileRecords = append(fileRecords, clitest.KeyValueAt(fmt.Sprintf("/other/%02d", i), "v", 12+i))
	}
	// All members have applied the same raft log entries.
	member := func(revision int64, records []*mvccpb.KeyValue) memberSetup {
		return func(m *membertest.Member) {
			clitest.ServeRecords(revision, 0, records...)(m)
			m.RaftIndex, m.AppliedIndex = 50, 50
		}
	}

	t.Run("a member is missing most keys", func(t *testing.T) {
		healthy := member(41, clusterRecords)
		endpoint := clitest.StartClusterWith(t, healthy, member(11, clitest.BaseRecords()), healthy)
		runCheck(t, "--endpoints", endpoint).
			expect(t, 1, "DIVERGENT: 30 keys differ of 40 compared on 3 members, each on B")
	})
	t.Run("the snapshot file has many other keys", func(t *testing.T) {
		healthy := member(41, clitest.BaseRecords())
		endpoint := clitest.StartClusterWith(t, healthy, member(41, corruptRecords()), healthy)
		runCheckSnapshot(t, "--endpoints", endpoint, writeSnapshotFile(t, "backup.db", fileRecords)).
			expect(t, 1, "DIVERGENT: 1 key differs of 10 compared on 3 members, each on B")
	})
}
