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

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/e2e/operator"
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
			e.suggestedRemove(e.m3).Complete()
		}},
		{name: "NOSPACE on a kept member", run: func(e *environment) {
			e.corrupt(e.m3)
			e.setNoSpace(e.m1, pb.AlarmRequest_ACTIVATE)
			e.suggestedRemove(e.m3).Expect(0).Next().Expect(operator.ExitRefused, operator.Runbook("nospace"))
			e.setNoSpace(e.m1, pb.AlarmRequest_DEACTIVATE)
		}},
		{name: "new machine joins at another address", run: func(e *environment) {
			e.stopAndWrite(e.m3, 1)
			rejoin := e.command("remove", e.m3).Expect(0).Next()
			require.NoError(e.T, e.Remove(e.Context(), e.m3))
			_, err := e.Add(e.Context(), false)
			require.NoError(e.T, err)
			rejoin.Expect(0, "not added again")
		}},
		{name: "standby learner", run: func(e *environment) {
			e.corrupt(e.m3)
			standby, err := e.Add(e.Context(), true)
			require.NoError(e.T, err)
			rejoin := e.command("remove", e.m3).Expect(0, "m4 is a learner").Next()
			rejoin.ExpectRefusal("repair-resume") // etcd admits only one learner
			e.AssertMembers(2, 1)
			require.NoError(e.T, e.Remove(e.Context(), standby))
			rejoin.Expect(0)
		}},
		{name: "plain processes without --manual", run: func(e *environment) {
			line := "parallax repair remove --dry-run --member=m3 " + strings.Join(e.connectionFlags(), " ")
			e.Command(e.m3, line).ExpectRefusal("repair-manual")
		}},
		{name: "kept members differ in an old revision", run: func(e *environment) {
			e.EditDB(e.m1, func(db string) error { return fault.ChangeValue(db, e.Key(1), operator.WrongValue) })
			e.put(e.Key(1), operator.CorrectValue)
			e.corrupt(e.m3)
			e.suggestedRemove(e.m3).Complete(e.Key(3), "lost-writes-")
		}},
		{name: "different auth revision", hasAuth: true, run: func(e *environment) {
			e.EditDB(e.m3, fault.IncrementAuthRevision)
			// A write would make the keys differ too.
			e.command("remove", e.m3).Complete("auth revision")
		}},
		{name: "too little memory, then --read-keys", run: func(e *environment) {
			const smallLimit = "--max-memory=1MiB"
			require.NoError(e.T, load.KeySet{Prefix: e.Key("many-"), Count: 6000}.Populate(e.Context(), e.Client()))
			e.corrupt(e.m3)
			e.command("remove", e.m3, smallLimit).ExpectNoChange(operator.ExitRefused, "--max-memory")

			// A revision offset is proved without a snapshot.
			e.dropRevisions(e.m3)
			e.command("remove", e.m3, smallLimit).
				Before(operator.ActStop, func() { e.Fatal("m3 is stopped, although the others cannot be compared") }).
				Expect(operator.ExitRefused, "m3 was left alone", "--max-memory", "--read-keys")
			e.command("remove", e.m3, smallLimit, "--read-keys").Complete("NOT listed")
		}},
		{name: "changed value, --read-keys", run: func(e *environment) {
			e.corrupt(e.m3)
			e.startWriters()
			e.command("remove", e.m3, "--read-keys").Complete(e.Key(3), "lost-writes-")
		}},
		{name: "one of two wiped", size: 2, run: func(e *environment) {
			require.NoError(e.T, e.WaitApplied(e.Context()))
			require.NoError(e.T, e.m2.Kill())
			require.NoError(e.T, os.RemoveAll(e.m2.DataDir))
			e.command("remove", e.m2).ExpectRefusal("quorum-lost")
			e.ForceNewCluster(e.m1)
		}},
		{name: "snapshot transfer within the majority", hasShortLog: true, run: func(e *environment) {
			e.MakeLeader(e.m1)
			e.stopAndWrite(e.m2, 300)
			require.NoError(e.T, e.m2.Start(e.Context()))
			e.corrupt(e.m3)
			e.command("remove", e.m3).ExpectRefusal("sides")
			e.command("remove", e.m3, "--keep=m1").ExpectRefusal("sides")
			e.suggestedRemove(e.m3, "--keep=m1,m2").Complete()
		}},
	})
}

func (e *environment) setNoSpace(m *cluster.Member, action pb.AlarmRequest_AlarmAction) {
	e.Retry("the alarm", func(ctx context.Context) error {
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
				resp, err := e.m3.Get(e.Context(), e.Key(3), 0)
				return err == nil && len(resp.Kvs) > 0
			})
			require.NoError(e.T, e.m3.Stop())
			require.NoError(e.T, fault.ChangeValue(e.m3.DBPath(), e.Key(3), operator.WrongValue))
			require.NoError(e.T, e.m3.Start(e.Context()))
			e.command("rejoin", e.m3).Expect(operator.ExitRefused, operator.Runbook("repair"))
			e.AssertMembers(2, 1)
			e.replace(e.m3)
		}},
		{name: "kept member fails at each prompt", run: func(e *environment) {
			e.corrupt(e.m3)
			stopM2 := func() {
				require.NoError(e.T, e.m2.Stop())
				require.NoError(e.T, e.WaitReady(e.Context()))
			}
			e.suggestedRemove(e.m3).Before(operator.AskStop, stopM2).ExpectRefusal("member-down")
			require.NoError(e.T, e.m2.Start(e.Context()))

			killM2 := func() { require.NoError(e.T, e.m2.Kill()) }
			e.command("remove", e.m3).Before(operator.AskRemove, killM2).
				Expect(operator.ExitRefused, operator.Runbook("quorum-lost"))
			require.NoError(e.T, e.m2.Start(e.Context()))
			e.AssertMembers(3, 0)

			e.command("remove", e.m3).Expect(0).Next().Before(operator.AskProceed, killM2).ExpectRefusal("quorum-lost")
			require.NoError(e.T, e.m2.Start(e.Context()))
			e.command("rejoin", e.m3).Expect(0)
		}},
		{name: "member returns at each prompt", run: func(e *environment) {
			e.corrupt(e.m3)
			e.stopAndWrite(e.m3, 1)
			start := func() { require.NoError(e.T, e.m3.Start(e.Context())) }
			e.command("remove", e.m3).Before(operator.AskStop, start).ExpectRefusal("repair")
			e.command("remove", e.m3).Before(operator.AskRemove, start).Expect(operator.ExitRefused, "running again")
			e.AssertMembers(3, 0)
			e.replace(e.m3)
		}},
		{name: "damaged decision", run: func(e *environment) {
			e.corrupt(e.m3)
			rejoin := e.suggestedRemove(e.m3).Expect(0).Next()
			path := filepath.Join(e.RepairDir, "manual-m3.json")
			require.NoError(e.T, os.Truncate(path, 40))
			rejoin.ExpectRefusal("repair-resume")
			e.command("remove", e.m3).ExpectRefusal("repair-resume")
			require.NoError(e.T, os.Rename(path, path+".damaged"))
			e.replace(e.m3, "--peer-urls="+e.m3.PeerURL)
		}},
		{name: "full disk", discardsWrites: true, run: fillDisk},
	})
}

// withholdConsent has no writers, so that it can also check that a repair writes
// no key. The divergent key is a Secret.
func withholdConsent(e *environment) {
	e.Write(secretKey, operator.CorrectValue)
	e.EditDB(e.m3, func(db string) error { return fault.ChangeValue(db, secretKey, operator.WrongValue) })
	revision := func() int64 {
		require.NoError(e.T, e.WaitApplied(e.Context()))
		resp, err := e.m1.Get(e.Context(), secretKey, 0)
		require.NoError(e.T, err)
		return resp.Header.Revision
	}
	before := revision()

	e.command("remove", e.m1).ExpectRefusal("replace")
	e.command("remove", e.m3, "--dry-run", "--yes").ExpectNoChange(0, "1. Save a snapshot")
	e.command("remove", e.m3, "</dev/null").ExpectNoChange(operator.ExitDeclined) // without a terminal
	e.command("remove", e.m3).DeclineAt(operator.AskStop).ExpectNoChange(operator.ExitDeclined)
	e.command("remove", e.m3).DeclineAt(operator.AskRemove).Expect(operator.ExitDeclined, "repair undo")
	e.command("undo", e.m3).DeclineAt(operator.AskProceed).ExpectNoChange(operator.ExitDeclined)
	e.command("undo", e.m3).Expect(0, "NOT been repaired").Next().Expect(1, "DIVERGENT")
	e.AssertMembers(3, 0)
	if e.ReadAll(e.m3)[secretKey] != operator.WrongValue {
		e.Error("m3 does not have its old data")
	}

	e.expectFewDownloads(e.command("remove", e.m3, "--yes").DeclineAt(operator.AskStop).DeclineAt(operator.AskRemove))
	e.AssertMembers(2, 0) // waits until m1 has applied the removal, which m2 may have acknowledged
	e.command("rejoin", e.m3, "--dry-run").ExpectNoChange(0, "as a learner")
	e.command("rejoin", e.m3).DeclineAt(operator.AskProceed).ExpectNoChange(operator.ExitDeclined)
	e.command("rejoin", e.m3).Expect(0, "Repair complete")
	if after := revision(); after != before {
		e.Errorf("the revision has changed from %d to %d", before, after)
	}
	if e.LostWrites()[secretKey] != operator.WrongValue {
		e.Error("the Secret is not among the lost writes")
	}
}

// fillDisk leaves no space for the new member, then none for the decision, and then none for the lost writes.
func fillDisk(e *environment) {
	d, err := disk.New("size=128m")
	if errors.Is(err, disk.ErrUnsupported) {
		testutil.MissingPrerequisite(e.T, "%v", err)
	}
	require.NoError(e.T, err)
	e.Cleanup(func() { require.NoError(e.T, d.Close()) })
	e.dropRevisions(e.m3)
	require.NoError(e.T, d.Fill())
	e.command("remove", e.m3, "--data-dir="+d.Path).ExpectNoChange(operator.ExitRefused, "Free another")
	require.NoError(e.T, d.Free())

	e.RepairDir = filepath.Join(d.Path, "repair")
	for _, line := range []string{operator.AskStop, operator.ActStop} {
		e.suggestedRemove(e.m3).Before(line, func() {
			require.NoError(e.T, d.Fill())
		}).Expect(operator.ExitRefused, "no space left")
		e.AssertMembers(3, 0)
		require.NoError(e.T, d.Free())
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
					removeKills -= e.runWithKills(remove, removeKills)
					rejoinKills -= e.runWithKills(remove.Next(), rejoinKills)
					e.assertHealthy()
				}
			}})
	}
	runCases(t, cases)
}

// runWithKills repeats the command until it succeeds, and kills it at most limit
// times, each shortly after the start of a random phase.
func (e *environment) runWithKills(c *operator.Command, limit int) (numKills int) {
	c.Line += " --yes"
	c.Reactions["] "] = func() {
		if process := c.Process; numKills < limit && rand.N(3) == 0 {
			// Some phases take milliseconds, and others seconds.
			delay := rand.N(time.Second) >> rand.N(8)
			time.AfterFunc(delay, func() { _ = process.Kill() }) // it may have exited
		}
	}
	for c.Run(); c.ExitCode == operator.ExitKilled; c.Run() {
		numKills++
	}
	wasKilledAtEnd := numKills > 0 && strings.Contains(c.Output, "no repair is in progress")
	if c.ExitCode != 0 && !wasKilledAtEnd {
		e.Fatalf("the exit code is %d after %d kills", c.ExitCode, numKills)
	}
	return numKills
}
