package repair

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/disk"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

func TestRepair_HandlesUnusualClusters(t *testing.T) {
	runCases(t, []testCase{
		{name: "NOSPACE on the divergent member", run: func(e *environment) {
			e.corrupt(e.m3)
			e.setNoSpace(e.m3, pb.AlarmRequest_ACTIVATE)
			e.suggestedRemove(e.m3).complete()
		}},
		{name: "NOSPACE on a kept member", run: func(e *environment) {
			e.corrupt(e.m3)
			e.setNoSpace(e.m1, pb.AlarmRequest_ACTIVATE)
			e.suggestedRemove(e.m3).expect(0).next().expect(exitRefused, runbook("nospace"))
			e.setNoSpace(e.m1, pb.AlarmRequest_DEACTIVATE)
		}},
		{name: "new machine joins at another address", run: func(e *environment) {
			e.stopAndWrite(e.m3, 1)
			rejoin := e.command("remove", e.m3).expect(0).next()
			e.must(e.Remove(e.Context(), e.m3))
			_, err := e.Add(e.Context(), false)
			e.must(err)
			rejoin.expect(0, "not added again")
		}},
		{name: "standby learner", run: func(e *environment) {
			e.corrupt(e.m3)
			standby, err := e.Add(e.Context(), true)
			e.must(err)
			rejoin := e.command("remove", e.m3).expect(0, "m4 is a learner").next()
			rejoin.expectRefusal("repair-resume") // etcd admits only one learner
			e.assertMembers(2, 1)
			e.must(e.Remove(e.Context(), standby))
			rejoin.expect(0)
		}},
		{name: "plain processes without --manual", run: func(e *environment) {
			args := []string{"repair", "remove", "--dry-run", "--member=m3", "--repair-dir=" + e.repairDir}
			e.newCommand(e.m3, append(args, e.connectionFlags()...)).expectRefusal("repair-manual")
		}},
		{name: "kept members differ in an old revision", run: func(e *environment) {
			e.editDB(e.m1, func(db string) error { return fault.ChangeValue(db, e.key(1), wrongValue) })
			e.put(e.key(1), correctValue)
			e.corrupt(e.m3)
			e.suggestedRemove(e.m3).complete(e.key(3), "lost-writes-")
		}},
		{name: "different auth revision", hasAuth: true, run: func(e *environment) {
			e.editDB(e.m3, fault.IncrementAuthRevision)
			// A write would make the keys differ too.
			e.command("remove", e.m3).complete("auth revision")
		}},
		{name: "too little memory, then --read-keys", run: func(e *environment) {
			const smallLimit = "--max-memory=1MiB"
			e.must(load.KeySet{Prefix: e.key("many-"), Count: 6000}.Populate(e.Context(), e.Client()))
			e.corrupt(e.m3)
			e.command("remove", e.m3, smallLimit).expectNoChange(exitRefused, "--max-memory")

			// A revision offset is proved without a snapshot.
			e.dropRevisions(e.m3)
			e.command("remove", e.m3, smallLimit).
				before(actStop, func() { e.Fatal("m3 is stopped, although the others cannot be compared") }).
				expect(exitRefused, "the data to keep cannot be compared", "--max-memory", "--read-keys")
			e.command("remove", e.m3, smallLimit, "--read-keys").complete("NOT listed")
		}},
		{name: "changed value, --read-keys", run: func(e *environment) {
			e.corrupt(e.m3)
			e.startWriters()
			e.command("remove", e.m3, "--read-keys").complete(e.key(3), "lost-writes-")
		}},
		{name: "one of two wiped", size: 2, run: func(e *environment) {
			e.must(e.WaitApplied(e.Context()), e.m2.Kill(), os.RemoveAll(e.m2.DataDir))
			e.command("remove", e.m2).expectRefusal("quorum-lost")
			e.followQuorumLost()
		}},
		{name: "snapshot transfer within the majority", hasShortLog: true, run: func(e *environment) {
			e.makeLeader(e.m1)
			e.stopAndWrite(e.m2, 300)
			e.must(e.m2.Start(e.Context()))
			e.corrupt(e.m3)
			e.command("remove", e.m3).expectRefusal("sides")
			e.command("remove", e.m3, "--keep=m1").expectRefusal("sides")
			e.suggestedRemove(e.m3, "--keep=m1,m2").complete()
		}},
	})
}

func (e *environment) setNoSpace(m *cluster.Member, action pb.AlarmRequest_AlarmAction) {
	e.retry("the alarm", func(ctx context.Context) error {
		request := &pb.AlarmRequest{Action: action, MemberID: m.ID, Alarm: pb.AlarmType_NOSPACE}
		_, err := pb.NewMaintenanceClient(m.Client().ActiveConnection()).Alarm(ctx, request)
		return err
	})
}

func TestRepair_IsSafe(t *testing.T) {
	runCases(t, []testCase{
		{name: "consent, dry run, healthy member and undo", runsByDefault: true, run: withholdConsent},
		{name: "learner that differs is not promoted", runsByDefault: true, run: func(e *environment) {
			e.corrupt(e.m3)
			e.startLearner(e.m3)
			harness.Eventually(e.T, "the learner's data", func() bool {
				resp, err := e.m3.Get(e.Context(), e.key(3), 0)
				return err == nil && len(resp.Kvs) > 0
			})
			e.must(e.m3.Stop(), fault.ChangeValue(e.m3.DBPath(), e.key(3), wrongValue), e.m3.Start(e.Context()))
			e.command("rejoin", e.m3).expect(exitRefused, runbook("repair"))
			e.assertMembers(2, 1)
			e.replace(e.m3)
		}},
		{name: "kept member fails at each prompt", run: func(e *environment) {
			e.corrupt(e.m3)
			stopM2 := func() { e.must(e.m2.Stop(), e.WaitReady(e.Context())) }
			e.suggestedRemove(e.m3).before(askStop, stopM2).expectRefusal("member-down")
			e.must(e.m2.Start(e.Context()))

			killM2 := func() { e.must(e.m2.Kill()) }
			e.command("remove", e.m3).before(askRemove, killM2).expect(exitRefused, runbook("quorum-lost"))
			e.must(e.m2.Start(e.Context()))
			e.assertMembers(3, 0)

			e.command("remove", e.m3).expect(0).next().before(askProceed, killM2).expectRefusal("quorum-lost")
			e.must(e.m2.Start(e.Context()))
			e.command("rejoin", e.m3).expect(0)
		}},
		{name: "member returns at each prompt", run: func(e *environment) {
			e.corrupt(e.m3)
			e.stopAndWrite(e.m3, 1)
			start := func() { e.must(e.m3.Start(e.Context())) }
			e.command("remove", e.m3).before(askStop, start).expectRefusal("repair")
			e.command("remove", e.m3).before(askRemove, start).expect(exitRefused, "running again")
			e.assertMembers(3, 0)
			e.replace(e.m3)
		}},
		{name: "damaged decision", run: func(e *environment) {
			e.corrupt(e.m3)
			rejoin := e.suggestedRemove(e.m3).expect(0).next()
			path := filepath.Join(e.repairDir, "manual-m3.json")
			e.must(os.Truncate(path, 40))
			rejoin.expectRefusal("repair-resume")
			e.command("remove", e.m3).expectRefusal("repair-resume")
			e.must(os.Rename(path, path+".damaged"))
			e.replace(e.m3, "--peer-urls="+e.m3.PeerURL)
		}},
		{name: "full disk", discardsWrites: true, run: fillDisk},
	})
}

// withholdConsent has no writers, so that it can also check that a repair writes
// no key. The divergent key is a Secret.
func withholdConsent(e *environment) {
	e.put(secretKey, correctValue)
	e.editDB(e.m3, func(db string) error { return fault.ChangeValue(db, secretKey, wrongValue) })
	revision := func() int64 {
		e.must(e.WaitApplied(e.Context()))
		resp, err := e.m1.Get(e.Context(), secretKey, 0)
		e.must(err)
		return resp.Header.Revision
	}
	before := revision()

	e.command("remove", e.m1).expectRefusal("replace")
	e.command("remove", e.m3, "--dry-run", "--yes").expectNoChange(0, "1. Save a snapshot")
	if out, code := harness.RunParallax(e.T, e.command("remove", e.m3).args...); code != exitDeclined {
		e.Fatalf("without a terminal, the exit code is %d:\n%s", code, out)
	}
	e.command("remove", e.m3).declineAt(askStop).expectNoChange(exitDeclined)
	e.command("remove", e.m3).declineAt(askRemove).expect(exitDeclined, "repair undo")
	e.command("undo", e.m3).declineAt(askProceed).expectNoChange(exitDeclined)
	e.command("undo", e.m3).expect(0, "NOT been repaired")
	e.assertMembers(3, 0)
	if e.readAll(e.m3)[secretKey] != wrongValue {
		e.Error("m3 does not have its old data")
	}

	e.command("remove", e.m3, "--yes").declineAt(askStop).declineAt(askRemove).expect(0)
	e.assertMembers(2, 0) // waits until m1 has applied the removal, which m2 may have acknowledged
	e.command("rejoin", e.m3, "--dry-run").expectNoChange(0, "as a learner")
	e.command("rejoin", e.m3).declineAt(askProceed).expectNoChange(exitDeclined)
	e.command("rejoin", e.m3).expect(0)
	if after := revision(); after != before {
		e.Errorf("the revision has changed from %d to %d", before, after)
	}
	if e.lostWrites()[secretKey] != wrongValue {
		e.Error("the Secret is not among the lost writes")
	}
}

// fillDisk leaves no space for the new member, then none for the decision, and then none for the lost writes.
func fillDisk(e *environment) {
	d, err := disk.New("size=128m")
	if errors.Is(err, disk.ErrUnsupported) {
		testutil.MissingPrerequisite(e.T, "%v", err)
	}
	e.must(err)
	e.Cleanup(func() { e.must(d.Close()) })
	e.dropRevisions(e.m3)
	e.must(d.Fill())
	e.command("remove", e.m3, "--data-dir="+d.Path).expectNoChange(exitRefused, "Free another")
	e.must(d.Free())

	e.repairDir = filepath.Join(d.Path, "repair")
	for _, line := range []string{askStop, actStop} {
		e.suggestedRemove(e.m3).before(line, func() { e.must(d.Fill()) }).expect(exitRefused, "no space left")
		e.assertMembers(3, 0)
		e.must(d.Free())
	}
	e.replace(e.m3)
}

// TestRepair_SurvivesSIGKILL kills each of the two commands 25 times.
func TestRepair_SurvivesSIGKILL(t *testing.T) {
	const numClusters, killsPerCluster = 5, 5
	var cases []testCase
	for i := range numClusters {
		cases = append(cases, testCase{name: fmt.Sprint("cluster ", i+1), discardsWrites: true,
			run: func(e *environment) {
				removeKills, rejoinKills := killsPerCluster, killsPerCluster
				for removeKills+rejoinKills > 0 {
					e.dropRevisions(e.m3)
					remove := e.suggestedRemove(e.m3)
					removeKills -= remove.runWithKills(removeKills)
					rejoinKills -= remove.next().runWithKills(rejoinKills)
					e.assertHealthy()
				}
			}})
	}
	runCases(t, cases)
}

// runWithKills repeats the command until it succeeds, and kills it at most limit
// times, each shortly after the start of a random phase.
func (c *command) runWithKills(limit int) (numKills int) {
	c.args = append(c.args, "--yes")
	c.reactions["] "] = func() {
		if process := c.process; numKills < limit && rand.N(3) == 0 {
			// Some phases take milliseconds, and others seconds.
			delay := rand.N(time.Second) >> rand.N(8)
			time.AfterFunc(delay, func() { _ = process.Kill() }) // it may have exited
		}
	}
	for c.run(); c.exitCode == exitKilled; c.run() {
		numKills++
	}
	wasKilledAtEnd := numKills > 0 && strings.Contains(c.output, "no repair is in progress")
	if c.exitCode != 0 && !wasKilledAtEnd {
		c.e.Fatalf("the exit code is %d after %d kills", c.exitCode, numKills)
	}
	return numKills
}
