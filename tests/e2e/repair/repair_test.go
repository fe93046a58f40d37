package repair

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// TestRepair checks that each failure is either repaired, or refused with the
// name of a runbook section that leads to a healthy cluster.
func TestRepair(t *testing.T) { runCases(t, failures) }

var failures = []testCase{
	{name: "one member diverged", run: func(e *environment) {
		e.corrupt(e.m3)
		e.suggestedRemove(e.m3).Complete()
	}},
	{name: "revision gap, clients lose writes", discardsWrites: true, hasShortLog: true,
		run: func(e *environment) { repairRevisionGap(e, e.m3) }},
	{name: "revision gap", discardsWrites: true, run: func(e *environment) { repairRevisionGap(e, e.m1) }},
	{name: "no Kubernetes data, leader has a revision gap", runsByDefault: true, prefix: "/service/config/",
		discardsWrites: true, run: func(e *environment) {
			e.dropRevisions(e.m3)
			e.MakeLeader(e.m3)
			e.suggestedRemove(e.m3).Complete()
		}},
	{name: "authentication, revision gap", hasAuth: true, discardsWrites: true,
		run: func(e *environment) { repairRevisionGap(e, e.m3) }},
	{name: "etcd issue 18667 and a retry", discardsWrites: true, run: retryAfterIssue18667},
	{name: "etcd issue 18667 and a compaction", version: binary.Etcd36, run: func(e *environment) {
		e.put(e.Key("twice"), operator.Private+"-1")
		e.put(e.Key("twice"), operator.Private+"-2")
		require.NoError(e.T, fault.ReproduceIssue18667(e.Context(), e.m3.Client(), e.Key(0), e.Key("skipped"), "v"))
		resp, err := e.m1.Client().Get(e.Context(), e.Key("skipped"))
		require.NoError(e.T, err)
		_, err = e.m1.Client().Compact(e.Context(), resp.Header.Revision, clientv3.WithCompactPhysical())
		require.NoError(e.T, err)
		e.command("remove", e.m3).Complete("Not counted: ", "NO LOST WRITES")
	}},
	{name: "only the divergent member applies a failed write", run: listFailedWrite},
	{name: "operator follows the hint for lost keys", discardsWrites: true, run: func(e *environment) {
		e.EditDB(e.m3, func(db string) error { return fault.AddPhantomKey(db, e.Key("sole"), operator.WrongValue) })
		e.Acknowledge(e.m3.Client(), e.Key("sole"), operator.WrongValue)
		e.suggestedRemove(e.m3).Complete(e.Key("sole"), "lost-writes-")
	}},
	{name: "leader diverged, follower down and 16,000 writes behind", hasShortLog: true,
		run: func(e *environment) { repairWithFollowerDown(e, 16_000) }},
	{name: "leader diverged, follower down and fails to start", run: func(e *environment) {
		corruptLeaderAndStopFollower(e, 20)
		e.StopDivergent(e.m3, e.m2)
		e.command("remove", e.m3).ExpectRefusal("quorum-lost")
		e.ForceNewCluster(e.m1)
	}},
	{name: "leader diverged, alarm blames healthy members", run: func(e *environment) { repairWithAlarm(e, e.m3) }},
	{name: "leader diverged, alarm", run: func(e *environment) { repairWithAlarm(e, e.m1) }},
	{name: "two of five diverged", size: 5, discardsWrites: true,
		run: func(e *environment) { repairTwoOfFive(e, func() {}) }},
	{name: "two of five diverged, leader changes on join", size: 5, discardsWrites: true, run: func(e *environment) {
		repairTwoOfFive(e, func() {
			e.MakeLeader(e.m1)
			e.MakeLeader(e.m2)
		})
	}},
	{name: "one of three diverged, the other two crash", run: func(e *environment) { crashAtPrompt(e, e.m1, e.m2) }},
	{name: "one of five diverged, three others crash", size: 5,
		run: func(e *environment) { crashAtPrompt(e, e.m2, e.Members[3], e.Members[4]) }},
	{name: "one of two diverged", size: 2, run: func(e *environment) {
		e.corrupt(e.m2)
		e.check()
		e.command("remove", e.m2).ExpectRefusal("quorum-lost")
		e.ForceNewCluster(e.m1)
	}},
	{name: "wiped member accepts writes", discardsWrites: true, run: func(e *environment) {
		e.m3.Flags = []string{"--initial-cluster-token=new"}
		repairSplitMember(e, e.m3, "")
	}},
	{name: "wiped first member accepts writes under its old ID", discardsWrites: true,
		run: func(e *environment) { repairSplitMember(e, e.m1, "") }},
	{name: "one diverged, operator makes mistakes", discardsWrites: true, run: makeMistakes},
	{name: "learner crashes before promotion", run: func(e *environment) {
		e.corrupt(e.m3)
		e.startLearner(e.m3)
		require.NoError(e.T, e.m3.Kill())
		e.command("rejoin", e.m3).Expect(0, "Repair complete")
	}},
	{name: "learner crashes before promotion and fails to restart", run: func(e *environment) {
		e.corrupt(e.m3)
		e.startLearner(e.m3)
		require.NoError(e.T, e.m3.Kill())
		rejoin := e.command("rejoin", e.m3, "--timeout=2s")
		delete(rejoin.Reactions, operator.ActStart)
		delete(rejoin.Reactions, operator.ActJoin)
		rejoin.Expect(operator.ExitRefused, operator.Runbook("repair-resume"))
		e.AssertMembers(2, 1)
		e.replace(e.m3)
	}},
	{name: "one diverged, snap directory moved as etcd.io advises", hasShortLog: true, run: func(e *environment) {
		e.putMany(120) // the member cannot start once its log refers to a snapshot
		e.corrupt(e.m3)
		require.NoError(e.T, e.m3.Stop())
		require.NoError(e.T, os.Rename(filepath.Dir(e.m3.DBPath()), e.m3.DataDir+"/snap.old"))
		e.startWriters()
		e.command("remove", e.m3).Complete("NOT listed")
	}},
	{name: "one diverged and removed manually", run: func(e *environment) {
		e.corrupt(e.m3)
		e.suggestedRemove(e.m3).Before(operator.AskStop, func() {
			require.NoError(e.T, e.m3.Stop())
			e.Retry("the removal", func(ctx context.Context) error {
				_, err := e.m1.Client().MemberRemove(ctx, e.m3.ID)
				return err
			})
		}).Expect(operator.ExitRefused, "the member list has changed")
		e.command("remove", e.m3).ExpectRefusal("repair-manual")
		e.replace(e.m3, "--peer-urls="+e.m3.PeerURL)
	}},
	{name: "leader diverged, follower down", hasShortLog: true,
		run: func(e *environment) { repairWithFollowerDown(e, 200) }},
	{name: "separate WAL directory, leader diverged, follower down", hasShortLog: true, hasSeparateWAL: true,
		run: func(e *environment) { repairWithFollowerDown(e, 200) }},
	{name: "disk lost, no divergence", run: func(e *environment) {
		e.stopAndWrite(e.m3, 20)
		require.NoError(e.T, os.RemoveAll(e.m3.DataDir))
		e.startWriters()
		e.command("remove", e.m3).Complete("NOT listed")
	}},
	{name: "one diverged, restarts without its data and crashes", runsByDefault: true, run: repairEmptiedMember},
	{name: "failing disk, member stopped permanently", runsByDefault: true, run: func(e *environment) {
		e.stopAndWrite(e.m3, 20)
		e.replace(e.m3)
	}},
	{name: "reader of the output exits", runsByDefault: true, run: removeWithClosedOutput},
	{name: "one diverged, one down, both lose their disks", run: func(e *environment) {
		e.corrupt(e.m3)
		e.MakeLeader(e.m1) // a follower may not know that the last write was committed
		e.stopAndWrite(e.m2, 20)
		e.check()
		require.NoError(e.T, e.m3.Kill())
		require.NoError(e.T, os.RemoveAll(e.m2.DataDir))
		require.NoError(e.T, os.RemoveAll(e.m3.DataDir))
		e.command("remove", e.m3).ExpectRefusal("quorum-lost")
		e.ForceNewCluster(e.m1)
	}},
	{name: "one restored alone while the others run", discardsWrites: true,
		run: func(e *environment) { repairSplitMember(e, e.m1, e.Snapshot(e.m1)) }},
	{name: "members restored from different snapshots", discardsWrites: true, run: restoreFromDifferentSnapshots},
}

func removeWithClosedOutput(e *environment) {
	e.stopAndWrite(e.m3, 1)
	reader, writer, err := os.Pipe()
	require.NoError(e.T, err)
	require.NoError(e.T, reader.Close())
	defer writer.Close()
	var stderr strings.Builder
	// A comparison is incomplete if the machine stalls.
	harness.Eventually(e.T, "a complete comparison", func() bool {
		stderr.Reset()
		args := strings.Fields(e.command("remove", e.m3, "--yes").Line)[1:]
		cmd := exec.CommandContext(e.Context(), harness.ParallaxPath(e.T), args...)
		cmd.Stdout, cmd.Stderr = writer, &stderr
		err = cmd.Run()
		return !strings.Contains(stderr.String(), operator.Runbook("unverified"))
	})
	require.NoError(e.T, err, "%s", &stderr)
	e.AssertMembers(2, 0)
	e.command("rejoin", e.m3).Expect(0, "Then delete these files", "Repair complete")
}

func repairRevisionGap(e *environment, m *cluster.Member) {
	e.dropRevisions(m)
	e.suggestedRemove(m).Complete()
}

// retryAfterIssue18667 has m3 reject a transaction that the others apply, and
// then apply the client's retry alone. The revisions are then equal, and only the
// minority has the value that was acknowledged.
func retryAfterIssue18667(e *environment) {
	key, rejected, acknowledged := e.Key("sole"), operator.Private+"-1", operator.Private+"-2"
	if binary.IsBefore(e.m3.Version, "3.7.0") {
		require.NoError(e.T, fault.ReproduceIssue18667(e.Context(), e.m3.Client(), e.Key(0), key, rejected))
		require.NoError(e.T, load.CompareAndSwap(e.Context(), e.m3.Client(), key, acknowledged))
	} else {
		// The bug is fixed, so the same state has to be forged.
		e.put(key, rejected)
		e.EditDB(e.m3, func(db string) error { return fault.ChangeValue(db, key, acknowledged) })
	}
	e.Acknowledge(e.m3.Client(), key, acknowledged)
	// The databases look the same as after damage to the value, so the summary must allow for both.
	e.suggestedRemove(e.m3).Complete(key, "DIFFERENT VALUE", "also skipped a write")
}

// listFailedWrite has m3 apply a transaction whose client, on m1, sees it fail.
func listFailedWrite(e *environment) {
	e.corrupt(e.m3)
	key := e.Key("failed")
	e.Retry("the transaction", func(ctx context.Context) error {
		resp, err := e.m1.Client().Txn(ctx).
			If(clientv3.Compare(clientv3.Value(e.Key(3)), "=", operator.WrongValue)).
			Then(clientv3.OpPut(key, operator.WrongValue)).
			Commit()
		if err == nil && resp.Succeeded {
			e.Fatal("the transaction succeeded on m1")
		}
		return err
	})
	e.suggestedRemove(e.m3).Complete(key, "ONLY THIS MEMBER HAS", "may have been told that its write failed")
}

// repairEmptiedMember renames the data of a member that has the only copy of a write. etcd then creates an
// empty database under the member's old ID, and crashes.
func repairEmptiedMember(e *environment) {
	e.corrupt(e.m3)
	// A new leader would not know how long m3's log was, and would send it the data instead.
	e.MakeLeader(e.m1)
	key := e.Key("sole")
	e.Retry("m3 to write alone", func(ctx context.Context) error {
		isWrong := clientv3.Compare(clientv3.Value(e.Key(3)), "=", operator.WrongValue)
		_, err := e.m3.Client().Txn(ctx).If(isWrong).Then(clientv3.OpPut(key, operator.WrongValue)).Commit()
		return err
	})
	require.NoError(e.T, e.m3.Stop())
	oldData := e.m3.DataDir + "/member.old"
	require.NoError(e.T, os.Rename(e.m3.DataDir+"/member", oldData))
	e.m3.Flags = []string{"--initial-cluster-state=existing"}
	require.NoError(e.T, e.m3.Launch(e.Context()))
	harness.Eventually(e.T, "m3 to crash", func() bool { return !e.m3.Running() })
	require.NoError(e.T, e.m3.Kill()) // marks the exit as expected

	remove := e.command("remove", e.m3).Expect(0, "The lost writes were NOT listed", "is new")
	rejoin := remove.Next().Expect(0, "may hold the only copy", "Repair complete")
	require.NotRegexp(e.T, `NO LOST WRITES|[Dd]elete\s`, remove.Output+rejoin.Output)

	list := "parallax repair lost-writes --keep=" + e.m1.Name + " " + strings.Join(e.connectionFlags(), " ")
	e.Command(e.m3, list+" --file="+oldData).Expect(1, key)
}

func corruptLeaderAndStopFollower(e *environment, numMissedWrites int) {
	e.stopAndWrite(e.m2, numMissedWrites)
	// The damage comes last, so that no raft snapshot can spread or heal it.
	e.corrupt(e.m3)
	e.MakeLeader(e.m3)
	e.check()
	e.command("remove", e.m3).ExpectRefusal("member-down")
}

func repairWithFollowerDown(e *environment, numMissedWrites int) {
	corruptLeaderAndStopFollower(e, numMissedWrites)
	e.StopDivergent(e.m3, e.m2)
	require.NoError(e.T, e.m2.Start(e.Context()))
	e.replace(e.m3)
}

func repairWithAlarm(e *environment, m *cluster.Member) {
	m.Flags = []string{cluster.CorruptCheckFlag(m.Version, time.Second)}
	e.corrupt(m)
	e.MakeLeader(m)
	harness.Eventually(e.T, "the alarm", func() bool {
		_, err := e.m2.Client().Put(e.Context(), e.Key("probe"), operator.CorrectValue)
		return errors.Is(err, rpctypes.ErrCorrupt)
	})
	e.suggestedRemove(m).Expect(0).Next().Expect(0, "Disarmed a CORRUPT alarm", "Repair complete")
}

func repairTwoOfFive(e *environment, onJoin func()) {
	m4, m5 := e.Members[3], e.Members[4]
	e.corrupt(m4)
	e.dropRevisions(m5)
	e.suggestedRemove(m4).Expect(0).Next().ExpectRefusal("repair") // m5 could send its data to m4
	e.suggestedRemove(m5).Expect(0)
	for _, m := range []*cluster.Member{m4, m5} {
		e.command("rejoin", m).Before(operator.ActJoin, onJoin).Expect(0, "Repair complete")
	}
}

func crashAtPrompt(e *environment, victims ...*cluster.Member) {
	e.corrupt(e.m3)
	e.suggestedRemove(e.m3).
		Before(operator.AskStop, func() {
			for _, m := range victims {
				require.NoError(e.T, m.Kill())
			}
		}).
		Before(operator.ActStop, func() { e.Fatal("the repair has continued without a quorum") }).
		Expect(operator.ExitRefused, operator.Runbook("quorum-lost"))

	// The runbook has the divergent member stopped before the others start.
	require.NoError(e.T, e.m3.Stop())
	for _, m := range victims {
		require.NoError(e.T, m.Launch(e.Context()))
	}
	require.NoError(e.T, e.WaitReady(e.Context()))
	e.AssertMembers(e.size, 0)
	e.replace(e.m3)
}

// repairSplitMember makes m a cluster of its own, optionally from a snapshot.
func repairSplitMember(e *environment, m *cluster.Member, snapshotPath string) {
	require.NoError(e.T, m.BootstrapNewCluster(e.Context(), snapshotPath))
	e.check()
	e.replace(m)
}

// makeMistakes interrupts and repeats the commands, and runs them out of order.
func makeMistakes(e *environment) {
	e.dropRevisions(e.m3)
	e.command("rejoin", e.m3).ExpectRefusal("repair-resume")
	e.suggestedRemove(e.m3).SignalAt(operator.ActStop, os.Interrupt).Expect(operator.ExitRefused, "interrupted")
	e.command("rejoin", e.m3).ExpectRefusal("repair-resume")
	e.command("remove", e.m3).Before(operator.AskRemove, func() {
		e.command("remove", e.m3).ExpectNoChange(operator.ExitRefused, "another repair command")
	}).Expect(0)
	e.command("remove", e.m3).Expect(0)
	e.command("remove", e.m1).ExpectRefusal("quorum-lost")
	e.command("undo", e.m3).ExpectRefusal("repair")
	e.command("rejoin", e.m3).SignalAt(operator.ActJoin, os.Interrupt).Expect(operator.ExitRefused, "interrupted")
	e.command("rejoin", e.m3).Before(operator.ActJoin, func() {
		require.NoError(e.T, e.m1.Restart(e.Context()))
	}).Expect(0)
	e.command("rejoin", e.m3).ExpectRefusal("repair-resume")
	e.command("remove", e.m3).ExpectRefusal("replace")
}

func restoreFromDifferentSnapshots(e *environment) {
	var snapshots, peers []string
	for _, m := range e.Members {
		e.putMany(100)
		snapshots, peers = append(snapshots, e.Snapshot(m)), append(peers, m.Name+"="+m.PeerURL)
	}
	etcdutl, err := binary.Etcdutl(e.Context())
	require.NoError(e.T, err)
	for i, m := range e.Members {
		m.ID = 0
		require.NoError(e.T, m.Kill())
		require.NoError(e.T, os.RemoveAll(m.DataDir))
		err := exec.CommandContext(e.Context(), etcdutl, "snapshot", "restore", snapshots[i], "--name="+m.Name,
			"--data-dir="+m.DataDir, "--initial-cluster="+strings.Join(peers, ","),
			"--initial-advertise-peer-urls="+m.PeerURL).Run()
		require.NoError(e.T, err)
	}
	require.NoError(e.T, e.StartAll(e.Context()))
	if next := reporttest.Commands(e.check(), ""); !slices.Equal(next, []string{"parallax runbook no-majority"}) {
		e.Errorf("check suggests %q", next)
	}
	e.command("remove", e.m1).ExpectRefusal("no-majority")
	e.RestoreFrom(e.m3)
}
