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

	"github.com/etcd-parallax/parallax/internal/report"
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
		wantFacts    []string
	}{
		"keys changed since the snapshot": {
			file:    backup,
			members: threeIdenticalMembers(serve(14, 0, current...)),
			wantFacts: []string{
				"backup.db result=matches",
				"backup.db unchanged=8 modified=2 verified=2",
				"backup.db affected_by_restore=3",
				"restore_commands=3",
			},
		},
		"keys changed and the snapshot revision is compacted": {
			file:      backup,
			members:   threeIdenticalMembers(serve(14, 14, current...)),
			wantFacts: []string{"backup.db unchanged=8 modified=2 verified=0"},
		},
		"no key changed": {
			file:      backup,
			members:   threeIdenticalMembers(serve(11, 0, base...)),
			wantFacts: []string{"backup.db ok", "backup.db unchanged=10 modified=0 verified=0"},
		},
		"cluster has one member": {
			file:      backup,
			members:   []memberSetup{serve(14, 0, current...)},
			wantFacts: []string{"backup.db unchanged=8 modified=2 verified=2"},
		},
		"file has a different value than all members": {
			file:         corruptBackup,
			members:      threeIdenticalMembers(serve(14, 14, current...)),
			wantExitCode: 1,
			wantFacts:    []string{"changed_key /k/4 on backup.db", "backup.db result=conflicts", "A ok"},
		},
		"file comes from the divergent member": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantFacts: []string{
				"changed_key /k/4 on A",
				"divergent_keys=1",
				"backup.db result=matches_divergent_member",
				"backup.db matching=A",
			},
		},
		"file comes from the majority": {
			file:         backup,
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=matches_some_members", "backup.db matching=B,C"},
		},
		"file comes from the divergent member at an earlier revision": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt12, healthyAt12, healthyAt12},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=matches_divergent_member", "backup.db matching=A"},
		},
		"file comes from a member that has an extra key": {
			file:         snapshottest.Contents{Records: clitest.BaseRecords(extraKey)},
			members:      []memberSetup{extraKeyAt12, healthyAt12, healthyAt12},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=matches_divergent_member"},
		},
		"file matches one of two members": {
			file:         corruptBackup,
			members:      []memberSetup{corruptAt11, healthyAt11},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=matches_some_members", "backup.db matching=A"},
		},
		"file matches neither the majority nor the divergent member": {
			file:         snapshottest.Contents{Records: differentlyCorrupt},
			members:      []memberSetup{corruptAt11, healthyAt11, healthyAt11},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=conflicts", "A divergent"},
		},
		"cluster was restored from an older snapshot and written to": {
			file:         backup,
			members:      threeIdenticalMembers(serve(12, 9, recordsAfterRestore()...)),
			wantExitCode: 3,
			wantFacts:    []string{"history_forked", "backup.db result=forked", "backup.db fork_revision=9"},
		},
		"cluster was rolled back below the snapshot revision": {
			file:         backup,
			members:      threeIdenticalMembers(rolledBackMember),
			wantExitCode: 3,
			wantFacts:    []string{"backup.db fork_revision=9"},
		},
		"only a minority confirms the lower revision": {
			file:         backup,
			members:      []memberSetup{rolledBackMember, leaderlessMember, leaderlessMember},
			wantExitCode: 3,
			wantFacts:    []string{"member_lagging"},
		},
		"no member confirms the lower revision": {
			file:         backup,
			members:      threeIdenticalMembers(leaderlessMember),
			wantExitCode: 3,
			wantFacts:    []string{"member_lagging"},
		},
		"file is a database without a checksum": {
			file:         snapshottest.Contents{Records: base, OmitChecksum: true},
			members:      []memberSetup{serve(11, 0, base...), serve(11, 0, base...)},
			wantExitCode: 3,
			wantFacts:    []string{"backup.db result=matches", "snapshot_no_checksum"},
		},
		"database of a stopped member breaks a tie": {
			file:         snapshottest.Contents{Records: base, OmitChecksum: true},
			members:      []memberSetup{corruptAt12, healthyAt12},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db matching=B", "restore_commands=0"},
		},
		"database of a stopped member predates the divergence": {
			file:         snapshottest.Contents{Records: base[:3], OmitChecksum: true},
			members:      []memberSetup{corruptAt11, healthyAt11},
			wantExitCode: 1,
			wantFacts:    []string{"backup.db result=matches", "backup.db matching=A,B", "restore_commands=0"},
		},
		"file was taken after a revision bump": {
			file: snapshottest.Contents{
				Records:         clitest.BaseRecords(&mvccpb.KeyValue{ModRevision: bumpedRevision}),
				CompactRevision: bumpedRevision,
			},
			members: []memberSetup{bumpedMember, bumpedMember},
			wantFacts: []string{
				"backup.db unchanged=10 modified=0 verified=0", "backup.db affected_by_restore=1",
			},
		},
		"file comes from an unrelated cluster": {
			file: snapshottest.Contents{
				Records: []*mvccpb.KeyValue{put("/a", "", 2), put("/k/3", "", 5), put("/k/4", "", 9)},
			},
			members:      []memberSetup{healthyAt11, healthyAt11},
			wantExitCode: 3,
			wantFacts:    []string{"backup.db result=other_cluster", "different_clusters", "restore_commands=0"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			run := runCheckSnapshot(t, "--endpoints", clitest.StartClusterWith(t, tc.members...),
				"--rate", "0", "--wait", "20s", "-ojson", "--restore-commands",
				clitest.WriteSnapshot(t, "backup.db", tc.file))
			got := run.expectFacts(t, tc.wantExitCode, tc.wantFacts...)
			// The values contain this word, and must never be printed.
			run.expectNotInOutput(t, "secret")

			// Never suggest restoring a divergent member's snapshot.
			if got.Snapshots[0].Comparison.Result == report.ComparisonMatchesDivergentMember {
				run.expectFacts(t, 1, "restore_commands=0")
			}
		})
	}

	t.Run("with a prefix the number of undone changes is a lower bound", func(t *testing.T) {
		endpoint := clitest.StartClusterWith(t, serve(14, 0, current...))
		file := writeSnapshotFile(t, "backup.db", base)
		runCheckSnapshot(t, "--endpoints", endpoint, "--rate", "0", "--prefix", "/k/1", file).
			expect(t, 0, "would undo changes to at least 1 key ")
	})
	t.Run("changes are listed on request", func(t *testing.T) {
		endpoint := clitest.StartClusterWith(t, serve(14, 0, current...))
		file := writeSnapshotFile(t, "backup.db", base)
		runCheckSnapshot(t, "--endpoints", endpoint, "--rate", "0", "--changes", file).
			expect(t, 0, "updated         /k/1\ndeleted         /k/2\ncreated         /new\n")
	})
	t.Run("restore commands are printed only on request", func(t *testing.T) {
		endpoint := clitest.StartClusterWith(t, serve(14, 0, current...))
		args := []string{"--endpoints", endpoint, writeSnapshotFile(t, "backup.db", base)}
		runCheckSnapshot(t, args...).expectNotInOutput(t, "etcdutl")
		runCheckSnapshot(t, append(args, "--restore-commands")...).expect(t, 0, "\n    etcdutl snapshot restore ",
			"--data-dir DATA_DIR --bump-revision 1000000003 --mark-compacted\n", "above revision 14.")
	})
	t.Run("changes are determined by the majority", func(t *testing.T) {
		// The member that is read first is missing both the new key and a key that
		// was never deleted.
		divergent := serve(12, 0, slices.Concat(base[:4], base[5:])...)
		healthy := serve(12, 0, clitest.BaseRecords(put("/new", "new", 12))...)
		run := runCheckSnapshot(t, "--endpoints", clitest.StartClusterWith(t, divergent, healthy, healthy), "--rate",
			"0",
			"--changes", "-ojson", writeSnapshotFile(t, "backup.db", base))
		got := run.expectFacts(t, 1, "backup.db affected_by_restore=1").Snapshots[0].Comparison.ChangesSinceSnapshot
		if want := (report.KeyChange{Key: "/new", Type: report.KeyCreated}); len(got) != 1 || got[0] != want {
			t.Errorf("changes = %v, want only %v", got, want)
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
		"--rate", "0", "--wait", "1s", "-ojson", writeSnapshotFile(t, "backup.db", fileRecords))
	run.expectFacts(t, 1, "divergent_keys=1", "backup.db result=conflicts", "backup.db matching=")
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
		expect(t, 0, "(1,000 keys compared)")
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
			expect(t, 1, "DIVERGENT: B differs from the majority (A, C) in 30 of 40 keys")
	})
	t.Run("the snapshot file has many other keys", func(t *testing.T) {
		healthy := member(41, clitest.BaseRecords())
		endpoint := clitest.StartClusterWith(t, healthy, member(41, corruptRecords()), healthy)
		runCheckSnapshot(t, "--endpoints", endpoint, writeSnapshotFile(t, "backup.db", fileRecords)).
			expect(t, 1, "DIVERGENT: B differs from the majority (A, C) in 1 of 10 keys")
	})
}
