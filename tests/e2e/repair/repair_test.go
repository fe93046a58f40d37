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

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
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
		e.suggestedRemove(e.m3).complete()
	}},
	{name: "revision gap, clients lose writes", discardsWrites: true, hasShortLog: true,
		run: func(e *environment) { repairRevisionGap(e, e.m3) }},
	{name: "revision gap", discardsWrites: true, run: func(e *environment) { repairRevisionGap(e, e.m1) }},
	{name: "no Kubernetes data, leader has a revision gap", runsByDefault: true, prefix: "/service/config/",
		discardsWrites: true, run: func(e *environment) {
			e.dropRevisions(e.m3)
			e.makeLeader(e.m3)
			e.suggestedRemove(e.m3).complete()
		}},
	{name: "authentication, revision gap", hasAuth: true, discardsWrites: true,
		run: func(e *environment) { repairRevisionGap(e, e.m3) }},
	{name: "etcd issue 18667 and a retry", discardsWrites: true, run: retryAfterIssue18667},
	{name: "only the divergent member applies a failed write", run: listFailedWrite},
	{name: "operator follows the hint for lost keys", discardsWrites: true, run: func(e *environment) {
		e.editDB(e.m3, func(db string) error { return fault.AddPhantomKey(db, e.key("sole"), wrongValue) })
		e.acknowledged.Store(e.key("sole"), wrongValue)
		e.suggestedRemove(e.m3).complete(e.key("sole"), "lost-writes-")
	}},
	{name: "leader diverged, follower down and 16,000 writes behind", hasShortLog: true,
		run: func(e *environment) { repairWithFollowerDown(e, 16_000) }},
	{name: "leader diverged, follower down and fails to start", run: func(e *environment) {
		corruptLeaderAndStopFollower(e, 20)
		e.beginMemberDown(e.m3, e.m2)
		e.command("remove", e.m3).expectRefusal("quorum-lost")
		e.followQuorumLost()
	}},
	{name: "leader diverged, alarm blames healthy members", run: func(e *environment) { repairWithAlarm(e, e.m3) }},
	{name: "leader diverged, alarm", run: func(e *environment) { repairWithAlarm(e, e.m1) }},
	{name: "two of five diverged", size: 5, discardsWrites: true,
		run: func(e *environment) { repairTwoOfFive(e, func() {}) }},
	{name: "two of five diverged, leader changes on join", size: 5, discardsWrites: true, run: func(e *environment) {
		repairTwoOfFive(e, func() {
			e.makeLeader(e.m1)
			e.makeLeader(e.m2)
		})
	}},
	{name: "one of three diverged, the other two crash", run: func(e *environment) { crashAtPrompt(e, e.m1, e.m2) }},
	{name: "one of five diverged, three others crash", size: 5,
		run: func(e *environment) { crashAtPrompt(e, e.m2, e.Members[3], e.Members[4]) }},
	{name: "one of two diverged", size: 2, run: func(e *environment) {
		e.corrupt(e.m2)
		e.check()
		e.command("remove", e.m2).expectRefusal("quorum-lost")
		e.followQuorumLost()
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
		e.must(e.m3.Kill())
		e.command("rejoin", e.m3).expect(0, "Repair complete")
	}},
	{name: "learner crashes before promotion and fails to restart", run: func(e *environment) {
		e.corrupt(e.m3)
		e.startLearner(e.m3)
		e.must(e.m3.Kill())
		rejoin := e.command("rejoin", e.m3, "--timeout=2s")
		delete(rejoin.reactions, actStart)
		delete(rejoin.reactions, actJoin)
		rejoin.expect(exitRefused, runbook("repair-resume"))
		e.assertMembers(2, 1)
		e.replace(e.m3)
	}},
	{name: "one diverged, snap directory moved as etcd.io advises", hasShortLog: true, run: func(e *environment) {
		e.putMany(120) // the member cannot start once its log refers to a snapshot
		e.corrupt(e.m3)
		e.must(e.m3.Stop(), os.Rename(filepath.Dir(e.m3.DBPath()), e.m3.DataDir+"/snap.old"))
		e.startWriters()
		e.command("remove", e.m3).complete("NOT listed")
	}},
	{name: "one diverged and removed manually", run: func(e *environment) {
		e.corrupt(e.m3)
		e.suggestedRemove(e.m3).before(askStop, func() {
			e.must(e.m3.Stop())
			e.retry("the removal", func(ctx context.Context) error {
				_, err := e.m1.Client().MemberRemove(ctx, e.m3.ID)
				return err
			})
		}).expect(exitRefused, "the member list has changed")
		e.command("remove", e.m3).expectRefusal("repair-manual")
		e.replace(e.m3, "--peer-urls="+e.m3.PeerURL)
	}},
	{name: "leader diverged, follower down", hasShortLog: true,
		run: func(e *environment) { repairWithFollowerDown(e, 200) }},
	{name: "separate WAL directory, leader diverged, follower down", hasShortLog: true, hasSeparateWAL: true,
		run: func(e *environment) { repairWithFollowerDown(e, 200) }},
	{name: "disk lost, no divergence", run: func(e *environment) {
		e.stopAndWrite(e.m3, 20)
		e.must(os.RemoveAll(e.m3.DataDir))
		e.startWriters()
		e.command("remove", e.m3).complete("NOT listed")
	}},
	{name: "failing disk, member stopped permanently", runsByDefault: true, run: func(e *environment) {
		e.stopAndWrite(e.m3, 20)
		e.replace(e.m3)
	}},
	{name: "reader of the output exits", runsByDefault: true, run: removeWithClosedOutput},
	{name: "one diverged, one down, both lose their disks", run: func(e *environment) {
		e.corrupt(e.m3)
		e.makeLeader(e.m1) // a follower may not know that the last write was committed
		e.stopAndWrite(e.m2, 20)
		e.check()
		e.must(e.m3.Kill(), os.RemoveAll(e.m2.DataDir), os.RemoveAll(e.m3.DataDir))
		e.command("remove", e.m3).expectRefusal("quorum-lost")
		e.followQuorumLost()
	}},
	{name: "one restored alone while the others run", discardsWrites: true,
		run: func(e *environment) { repairSplitMember(e, e.m1, e.snapshot(e.m1)) }},
	{name: "members restored from different snapshots", discardsWrites: true, run: restoreFromDifferentSnapshots},
}

func removeWithClosedOutput(e *environment) {
	e.stopAndWrite(e.m3, 1)
	reader, writer, err := os.Pipe()
	e.must(err, reader.Close())
	defer writer.Close()
	var stderr strings.Builder
	// A comparison is incomplete if the machine stalls.
	harness.Eventually(e.T, "a complete comparison", func() bool {
		stderr.Reset()
		cmd := exec.CommandContext(e.Context(), e.parallaxPath, e.command("remove", e.m3, "--yes").args...)
		cmd.Stdout, cmd.Stderr = writer, &stderr
		err = cmd.Run()
		return !strings.Contains(stderr.String(), runbook("unverified"))
	})
	if err != nil {
		e.Fatalf("%v: %s", err, &stderr)
	}
	e.assertMembers(2, 0)
	e.command("rejoin", e.m3).expect(0, "the list of lost writes", "Repair complete")
}

func repairRevisionGap(e *environment, m *cluster.Member) {
	e.dropRevisions(m)
	e.suggestedRemove(m).complete()
}

// retryAfterIssue18667 has m3 reject a transaction that the others apply, and
// then apply the client's retry alone. The revisions are then equal, and only the
// minority has the value that was acknowledged.
func retryAfterIssue18667(e *environment) {
	key, rejected, acknowledged := e.key("sole"), private+"-1", private+"-2"
	if e.m3.Version < binary.Etcd37 {
		e.must(fault.ReproduceIssue18667(e.Context(), e.m3.Client(), e.key(0), key, rejected))
		e.must(load.CompareAndSwap(e.Context(), e.m3.Client(), key, acknowledged))
	} else {
		// The bug is fixed, so the same state has to be forged.
		e.put(key, rejected)
		e.editDB(e.m3, func(db string) error { return fault.ChangeValue(db, key, acknowledged) })
	}
	e.acknowledged.Store(key, acknowledged)
	e.suggestedRemove(e.m3).complete(key)
}

// listFailedWrite has m3 apply a transaction whose client, on m1, sees it fail.
func listFailedWrite(e *environment) {
	e.corrupt(e.m3)
	key := e.key("failed")
	e.retry("the transaction", func(ctx context.Context) error {
		resp, err := e.m1.Client().Txn(ctx).
			If(clientv3.Compare(clientv3.Value(e.key(3)), "=", wrongValue)).
			Then(clientv3.OpPut(key, wrongValue)).
			Commit()
		if err == nil && resp.Succeeded {
			e.Fatal("the transaction succeeded on m1")
		}
		return err
	})
	e.suggestedRemove(e.m3).complete(key, "ONLY THIS MEMBER HAS", "may have been told that its write failed")
}

func corruptLeaderAndStopFollower(e *environment, numMissedWrites int) {
	e.stopAndWrite(e.m2, numMissedWrites)
	// The damage comes last, so that no raft snapshot can spread or heal it.
	e.corrupt(e.m3)
	e.makeLeader(e.m3)
}

func repairWithFollowerDown(e *environment, numMissedWrites int) {
	corruptLeaderAndStopFollower(e, numMissedWrites)
	e.beginMemberDown(e.m3, e.m2)
	e.must(e.m2.Start(e.Context()))
	e.replace(e.m3)
}

func repairWithAlarm(e *environment, m *cluster.Member) {
	m.Flags = []string{cluster.CorruptCheckFlag(m.Version, time.Second)}
	e.corrupt(m)
	e.makeLeader(m)
	harness.Eventually(e.T, "the alarm", func() bool {
		_, err := e.m2.Client().Put(e.Context(), e.key("probe"), correctValue)
		return errors.Is(err, rpctypes.ErrCorrupt)
	})
	e.suggestedRemove(m).expect(0).next().expect(0, "Disarmed a CORRUPT alarm", "Repair complete")
}

func repairTwoOfFive(e *environment, onJoin func()) {
	m4, m5 := e.Members[3], e.Members[4]
	e.corrupt(m4)
	e.dropRevisions(m5)
	e.suggestedRemove(m4).expect(0).next().expectRefusal("repair") // m5 could send its data to m4
	e.suggestedRemove(m5).expect(0)
	for _, m := range []*cluster.Member{m4, m5} {
		e.command("rejoin", m).before(actJoin, onJoin).expect(0, "Repair complete")
	}
}

func crashAtPrompt(e *environment, victims ...*cluster.Member) {
	e.corrupt(e.m3)
	e.suggestedRemove(e.m3).
		before(askStop, func() {
			for _, m := range victims {
				e.must(m.Kill())
			}
		}).
		before(actStop, func() { e.Fatal("the repair has continued without a quorum") }).
		expect(exitRefused, runbook("quorum-lost"))

	// The runbook has the divergent member stopped before the others start.
	e.must(e.m3.Stop())
	for _, m := range victims {
		e.must(m.Launch(e.Context()))
	}
	e.must(e.WaitReady(e.Context()))
	e.assertMembers(e.size, 0)
	e.replace(e.m3)
}

// repairSplitMember makes m a cluster of its own, optionally from a snapshot.
func repairSplitMember(e *environment, m *cluster.Member, snapshotPath string) {
	e.must(m.BootstrapNewCluster(e.Context(), snapshotPath))
	e.check()
	e.replace(m)
}

// makeMistakes interrupts and repeats the commands, and runs them out of order.
func makeMistakes(e *environment) {
	e.dropRevisions(e.m3)
	e.command("rejoin", e.m3).expectRefusal("repair-resume")
	e.suggestedRemove(e.m3).signalAt(actStop, os.Interrupt).expect(exitRefused, "interrupted")
	e.command("rejoin", e.m3).expectRefusal("repair-resume")
	e.command("remove", e.m3).before(askRemove, func() {
		e.command("remove", e.m3).expectNoChange(exitRefused, "another repair command")
	}).expect(0)
	e.command("remove", e.m3).expect(0)
	e.command("remove", e.m1).expectRefusal("quorum-lost")
	e.command("undo", e.m3).expectRefusal("repair")
	e.command("rejoin", e.m3).signalAt(actJoin, os.Interrupt).expect(exitRefused, "interrupted")
	e.command("rejoin", e.m3).before(actJoin, func() { e.must(e.m1.Restart(e.Context())) }).expect(0)
	e.command("rejoin", e.m3).expectRefusal("repair-resume")
	e.command("remove", e.m3).expectRefusal("replace")
}

func restoreFromDifferentSnapshots(e *environment) {
	var snapshots, peers []string
	for _, m := range e.Members {
		e.putMany(100)
		snapshots, peers = append(snapshots, e.snapshot(m)), append(peers, m.Name+"="+m.PeerURL)
	}
	etcdutl, err := binary.Etcdutl(e.Context())
	e.must(err)
	for i, m := range e.Members {
		m.ID = 0
		e.must(m.Kill(), os.RemoveAll(m.DataDir))
		e.must(exec.CommandContext(e.Context(), etcdutl, "snapshot", "restore", snapshots[i], "--name="+m.Name,
			"--data-dir="+m.DataDir, "--initial-cluster="+strings.Join(peers, ","),
			"--initial-advertise-peer-urls="+m.PeerURL).Run())
	}
	e.must(e.StartAll(e.Context()))
	if next := reporttest.Commands(e.check(), ""); !slices.Equal(next, []string{"parallax runbook no-majority"}) {
		e.Errorf("check suggests %q", next)
	}
	e.command("remove", e.m1).expectRefusal("no-majority")
	e.followNoMajority(e.m3)
}
