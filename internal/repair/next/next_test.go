package next_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/term"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
	"github.com/etcd-parallax/parallax/internal/repair/next"
	"github.com/etcd-parallax/parallax/internal/repair/session"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/repairtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// replacementChanges lists the requests that replace one member.
var replacementChanges = []string{
	pb.Cluster_MemberRemove_FullMethodName, pb.Cluster_MemberAdd_FullMethodName,
	pb.Cluster_MemberPromote_FullMethodName,
}

func TestNext_ReplacesDivergentMemberOneStepPerRun(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		for i, want := range []report.RepairAction{
			report.ActionSaveSnapshot, report.ActionStop, report.ActionRemove, report.ActionAddLearner,
			report.ActionStartLearner,
		} {
			res := f.next("--yes")
			f.expect(res, 0, nil)
			if step := res.step(); step.Action != want || step.Number != i+1 {
				t.Fatalf("got step %d (%s), want step %d (%s)", step.Number, step.Action, i+1, want)
			}
			if bytes.Contains(f.savedState(), []byte("/k")) {
				t.Errorf("the state contains a key:\n%s", f.savedState())
			}
			f.performOnHost(res.step())
		}
		f.finishRepair()
		if got := f.Changes(); !slices.Equal(got, replacementChanges) {
			t.Errorf("got the changes %v, want %v", got, replacementChanges)
		}
		for path := range f.files() {
			if info, err := os.Stat(path); path != f.StateDir && (err != nil || info.Mode().Perm()&0o077 != 0) {
				t.Errorf("%s is not private (error: %v)", path, err)
			}
		}
	})
}

// The divergent member loses writes until it is stopped. The times are
// simulated.
func TestNext_ReachesStopStepQuickly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, simulation.New(1, 3))
		f.put("/a")
		repairtest.InjectFault(t, f.Cluster.Cluster, repairtest.SkippedEntry, f.Members()[2])
		f.put("/b")
		f.MoveLeader(f.Members()[0])
		startedAt := time.Now()
		f.expect(f.next("--yes"), 0, nil)
		action, elapsed := f.next().step().Action, time.Since(startedAt)
		t.Logf("the first two steps took %s", elapsed)
		if action != report.ActionStop || elapsed > 15*time.Second {
			t.Errorf("reached the step %q after %s, want the stop within 15s", action, elapsed)
		}
	})
}

func TestNext_DryRunAndDiagnoseChangeNothing(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		var args []string
		for range 20 {
			files, changes := f.files(), f.Changes()
			planned := f.next(append(args, "--dry-run", "--yes")...)
			f.expect(planned, 0, nil)
			f.diagnose()
			if !maps.Equal(files, f.files()) || !slices.Equal(changes, f.Changes()) {
				t.Fatalf("a dry run of %q changed the state directory or the cluster", planned.step().Action)
			}
			res := f.next(append(args, "--yes")...)
			if res.step().Action == report.ActionDone {
				return
			}
			args = f.performOnHost(res.step())
		}
		t.Error("the repair did not finish")
	})
}

func TestNext_RefusesWithoutTerminalOrYes(t *testing.T) {
	t.Parallel()
	if term.IsTerminal(int(os.Stdin.Fd())) {
		t.Skip("standard input is a terminal")
	}
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.expect(f.next(), 2, confirm.ErrNoTerminal)
		if files := f.files(); len(files) != 1 {
			t.Errorf("the refused step created files: %v", slices.Collect(maps.Keys(files)))
		}
		f.advanceTo(report.ActionRemove)
		f.expect(f.next(), 2, confirm.ErrNoTerminal)
		f.input = strings.NewReader("no\n")
		f.expect(f.next(), 2, confirm.ErrDeclined)
		if changes := f.Changes(); changes != nil {
			t.Errorf("unconfirmed steps made the changes %v", changes)
		}
	})
}

// answerFor returns what the operator has to type to confirm the next step.
func (f *fixture) answerFor() string {
	f.input = strings.NewReader("\n")
	if res := f.run(command.NewRepairNext); strings.HasSuffix(res.stdout, "[y/N] ") {
		return "y"
	}
	return f.divergent.Name
}

func TestNext_RefusesPlanThatChangedDuringConfirmation(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionRemove)
		f.input = answerAfter(f.Members()[1].Kill, f.answerFor())
		f.expect(f.next(), 3, next.ErrPlanChanged)
		if changes := f.Changes(); changes != nil {
			t.Errorf("the stale step made the changes %v", changes)
		}
		f.finishRepair()
	})
}

// Each run is canceled at its nth request, for increasing n, until it gets past
// its step. A change is also interrupted just after it has taken effect.
func TestNext_SurvivesInterruptAtEveryPoint(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		var args []string
		numInterrupts, limit := 0, int64(0)
		for range 1000 {
			ctx, cancel := context.WithCancel(t.Context())
			var numRequests atomic.Int64
			f.ctx = ctx
			f.Intercept = func(method string, send func() error) error {
				if numRequests.Add(1) > limit {
					cancel()
				}
				err := send()
				if slices.Contains(replacementChanges, method) {
					cancel()
					return status.FromContextError(ctx.Err()).Err()
				}
				return err
			}
			res := f.next(append(args, "--yes")...)
			cancel()
			if res.err != nil {
				f.expect(res, 3, nil)
				numInterrupts++
				limit += 1 + limit/8
				continue
			}
			if res.step().Action == report.ActionDone {
				break
			}
			args, limit = f.performOnHost(res.step()), 0
		}
		t.Logf("%d runs were interrupted", numInterrupts)
		f.ctx, f.Intercept = t.Context(), nil
		if got := f.Changes(); !slices.Equal(got, replacementChanges) {
			t.Errorf("got the changes %v, want %v", got, replacementChanges)
		}
		f.finishRepair()
	})
}

// A process can also be killed, after which it saves nothing more.
func TestNext_SavesStepBeforeActing(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionRemove)
		var stateAtRequest []byte
		f.Intercept = func(method string, send func() error) error {
			if method == pb.Cluster_MemberRemove_FullMethodName {
				stateAtRequest = f.savedState()
			}
			return send()
		}
		f.expect(f.next("--yes", "--keep=m1,m2"), 0, nil)
		if err := os.WriteFile(f.statePath(), stateAtRequest, 0o600); err != nil {
			t.Fatal(err)
		}
		if plan := f.next("--dry-run").plan(); plan.NextStep.Action != report.ActionAddLearner ||
			plan.CompletedSteps[len(plan.CompletedSteps)-1].Action != report.ActionRemove {
			t.Errorf("the removal was forgotten: %+v", plan)
		}
	})
}

func TestNext_RejectsConcurrentRun(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		// Both runs begin the repair, and the second one saves it first.
		other := *f
		f.input = answerAfter(func() { f.expect(other.next("--yes"), 0, nil) }, "y")
		f.expect(f.next(), 3, session.ErrConcurrentRun)

		f.advanceTo(report.ActionRemove)
		f.input = answerAfter(func() {
			if res := other.next("--yes"); !errors.Is(res.err, session.ErrConcurrentRun) {
				t.Errorf("the second run returned %v", res.err)
			}
			if res := other.diagnose(); res.step().Action != report.ActionRemove {
				t.Errorf("diagnose shows no plan during another run: %v", res.err)
			}
		}, f.answerFor())
		f.expect(f.next(), 0, nil)
		if got := f.Changes(); len(got) != 1 {
			t.Errorf("got the changes %v, want one removal", got)
		}
	})
}

// After the removal, the other members agree, and only the state shows that the
// repair is unfinished.
func TestNext_RejectsUnusableState(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionAddLearner)
		path, saved := f.statePath(), string(f.savedState())
		edit := func(old, replacement string) string { return strings.Replace(saved, old, replacement, 1) }
		for _, tt := range []struct {
			name, content string
			age           time.Duration
			want          error
		}{
			{"empty", "", 0, session.ErrStateDamaged},
			{"truncated", saved[:len(saved)/2], 0, session.ErrStateDamaged},
			{"other schema", edit("parallax.repair/", "x"), 0, session.ErrStateDamaged},
			{"no members", edit(`"known_members"`, `"x"`), 0, session.ErrStateDamaged},
			{"empty member list", edit(`"last_member_list"`, `"x"`), 0, session.ErrStateDamaged},
			{"other cluster", edit(filepath.Base(filepath.Dir(path)), "abc"), 0, session.ErrStateForeign},
			{"rebuilt cluster", edit(`"raft_index": `, `"raft_index": 99`), 0, session.ErrStateForeign},
			{"outdated", saved, 25 * time.Hour, session.ErrStateOutdated},
		} {
			updatedAt := time.Now().Add(-tt.age)
			err := errors.Join(os.WriteFile(path, []byte(tt.content), 0o600), os.Chtimes(path, updatedAt, updatedAt))
			if err != nil {
				t.Fatal(err)
			}
			res := f.next("--yes")
			if !errors.Is(res.err, tt.want) || !strings.Contains(res.err.Error(), path) ||
				string(f.savedState()) != tt.content || len(f.Changes()) != 1 {
				t.Errorf("%s: got %v, want %v and no change", tt.name, res.err, tt.want)
			}
			if r := f.diagnose().report; r.Status != report.StatusInconclusive ||
				!r.HasNotice(report.CodeRepairBlocked) {
				t.Errorf("%s: diagnose reports %q", tt.name, r.Status)
			}
		}

		// The state is also reported if no member can tell which cluster this is.
		if err := os.WriteFile(path, []byte("{"), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, m := range f.Members() {
			m.Kill()
		}
		if res := f.next(); !strings.Contains(res.stdout, path) {
			t.Errorf("the report does not name %s:\n%s", path, res.stdout)
		}
	})
}

// The same endpoint, such as the local end of a tunnel, can lead to different
// clusters at different times.
func TestNext_IgnoresStateOfOtherCluster(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		saved := f.savedState()
		f.Restore(f.Backup(), simulation.RestoreOptions{NewIDs: true})
		time.Sleep(5 * time.Second)
		res := f.next("--yes")
		f.expect(res, 0, nil)
		if res.step().Action != report.ActionDone || !bytes.Equal(f.savedState(), saved) {
			t.Errorf("got the step %q, want nothing to repair and an unchanged state", res.step().Action)
		}
	})
}

// A single member with a new cluster ID is what a wiped member looks like.
func TestNext_DoesNotMistakeWipedMemberForRepairedCluster(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		f.Restore(f.Backup(), simulation.RestoreOptions{NewIDs: true})
		for _, m := range slices.Clone(f.Members()[1:]) {
			time.Sleep(5 * time.Second) // simulated time
			if !f.Remove(m) {
				t.Fatalf("failed to remove %s", m.Name)
			}
			f.Destroy(m)
		}
		time.Sleep(5 * time.Second)
		f.expect(f.next("--yes"), 3, session.ErrStateForeign)
	})
}

// The state names the endpoints that receive the operator's credentials.
func TestDiagnose_RejectsStateThatOthersCanWrite(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		if err := os.Chmod(f.statePath(), 0o666); err != nil {
			t.Fatal(err)
		}
		if r := f.diagnose().report; !r.HasNotice(report.CodeRepairBlocked) {
			t.Error("diagnose used a state file that any user can write")
		}
	})
}

func TestNext_FinishedRepairDoesNotAffectLaterOne(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.finishRepair()
		f.expect(f.diagnose(), 0, nil)
		repairtest.InjectFault(t, f.Cluster.Cluster, repairtest.ChangedRecord, f.Members()[1])
		if step := f.next("--yes").step(); step.Action != report.ActionSaveSnapshot || step.Number != 1 {
			t.Errorf("the second repair begins with step %d (%s)", step.Number, step.Action)
		}
		if paths, _ := filepath.Glob(f.StateDir + "/*/snapshot-*/*/snapshot.db"); len(paths) != 2 {
			t.Errorf("got the snapshots %v, want one for each repair", paths)
		}
	})
}

func TestNext_EndsRepairWhenDivergentKeyIsOverwritten(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		f.put("/k")
		res := f.next()
		f.expect(res, 0, nil)
		if res.step().Action != report.ActionDone || f.savedState() != nil {
			t.Errorf("the repair has not ended:\n%s", res.stdout)
		}
	})
}

// The plan must have a next step even if all members exit. A configuration
// error must not be mistaken for such an outage.
func TestNext_ContinuesWhileMembersAreDown(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		for _, m := range f.Members() {
			m.Kill()
			f.expect(f.next("--dry-run"), 0, nil)
			if f.diagnose().plan() == nil {
				t.Errorf("diagnose shows no plan after %s has exited", m.Name)
			}
		}
		f.expect(f.next("--cacert=/nowhere"), 2, nil)
		f.finishRepair()
	})
}

func TestNext_ChecksPermissionBeforeFirstStep(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.Intercept = func(method string, send func() error) error {
			if method == pb.Maintenance_HashKV_FullMethodName {
				return rpctypes.ErrGRPCPermissionDenied
			}
			return send()
		}
		f.expect(f.next("--yes"), 3, next.ErrPermissionDenied)
		if f.savedState() != nil {
			t.Error("the repair has begun")
		}
	})
}

func TestNext_ChecksRoomForSnapshotBeforeFirstStep(t *testing.T) {
	t.Parallel()
	c, dir := clitest.StartCluster(t, 5), filepath.Join(t.TempDir(), "new", "state")
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.MutateResponse = func(resp any) {
				if status, ok := resp.(*pb.StatusResponse); ok {
					status.DbSize = 1 << 60
				}
			}
		})
	}
	err := clitest.Execute(t.Context(), command.NewRepairNext(etcdclient.System{}, io.Discard, io.Discard),
		"--yes", "--endpoints="+c.URLs()[0], "--state-dir="+dir)
	if _, statErr := os.Stat(dir); !errors.Is(err, next.ErrNoRoomForSnapshot) || statErr == nil {
		t.Errorf("got %v, want an error before the state directory is created", err)
	}
}

func TestNext_PrintsNoStepIfStateCannotBeSaved(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionStop)
		if err := os.Chmod(filepath.Dir(f.statePath()), 0o777); err != nil {
			t.Fatal(err)
		}
		res := f.run(command.NewRepairNext)
		if f.expect(res, 3, nil); res.stdout != "" {
			t.Errorf("a step was printed:\n%s", res.stdout)
		}
	})
}

func TestNext_WaitsWhileEtcdRefusesChange(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionAddLearner)
		numRefusals := 0
		f.Intercept = func(method string, send func() error) error {
			if method == pb.Cluster_MemberAdd_FullMethodName && numRefusals < 10 {
				numRefusals++
				return rpctypes.ErrGRPCUnhealthy
			}
			return send()
		}
		f.expect(f.next("--yes"), 0, nil)
		if got := f.Changes(); !slices.Equal(got, replacementChanges[:2]) {
			t.Errorf("got the changes %v", got)
		}
	})
}

// The learner's data changes while the operator reads the question, so only the
// comparison within the step can notice.
func TestNext_DoesNotPromoteLearnerThatDiffers(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionPromoteLearner)
		learner := f.Member(f.next("--dry-run").step().MemberID)
		f.input = answerAfter(func() {
			repairtest.InjectFault(t, f.Cluster.Cluster, repairtest.ChangedRecord, learner)
		}, "y")
		f.expect(f.next(), 3, next.ErrLearnerDiffers)
		if step := f.next("--yes").step(); step.Action != report.ActionRemove || step.MemberID != learner.ID.String() {
			t.Errorf("got the step %q, want the removal of the learner", step.Action)
		}
		if slices.Contains(f.Changes(), pb.Cluster_MemberPromote_FullMethodName) {
			t.Error("the learner was promoted")
		}
		f.finishRepair()
	})
}

// While m2 responds to clients but is cut off from its peers, stopping m3 would
// lose quorum.
func TestNext_WaitsForVoterThatIsOutOfSync(t *testing.T) {
	t.Parallel()
	for _, partitionAfter := range []time.Duration{-5 * time.Second, 0} {
		withDivergentMember(t, func(t *testing.T, f *fixture) {
			f.advanceTo(report.ActionStop)
			m2 := f.Members()[1]
			m2.SetPartitioned(true)
			time.Sleep(-partitionAfter)
			res := f.next()
			if f.expect(res, 3, nil); res.step().Action == report.ActionStop {
				t.Errorf("the stop step was printed while m2 was cut off")
			}
			time.AfterFunc(30*time.Second, func() { m2.SetPartitioned(false) })
			if res := f.next(); res.step().Action != report.ActionStop {
				t.Errorf("got the step %q (error: %v) after m2 has rejoined", res.step().Action, res.err)
			}
		})
	}
}

// The limits include progress messages, and the lines that a terminal wraps in
// the output of diagnose.
func TestOutput_FitsOnOneScreen(t *testing.T) {
	t.Parallel()
	const maxDiagnoseLines, maxStepLines, columns = 45, 15, 110
	check := func(t *testing.T, res result, limit int) {
		t.Helper()
		n := 0
		for line := range strings.Lines(res.stderr + res.stdout) {
			n++
			if limit > maxStepLines { // The paths in a step are longer in a test.
				n += (len(line) - 2) / columns
			}
		}
		t.Logf("%d lines:\n%s%s", n, res.stderr, res.stdout)
		if n > limit {
			t.Errorf("got %d lines, want at most %d", n, limit)
		}
	}
	for _, fault := range []string{repairtest.ChangedRecord, repairtest.SkippedEntry} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, simulation.New(1, 3))
			f.put(kubernetesKey)
			f.put("/registry/pods/default/web")
			repairtest.InjectFault(t, f.Cluster.Cluster, fault, f.Members()[2])
			for i := range 30 {
				f.put(fmt.Sprint("/registry/leases/kube-node-lease/node", i))
			}
			f.MoveLeader(f.Members()[2])
			// On a control plane node, one more line names the detected installation.
			check(t, f.run(command.NewDiagnose), maxDiagnoseLines-1)

			var args []string
			for range 20 {
				step := f.next(append(args, "--dry-run")...).step()
				res := f.run(command.NewRepairNext, append(args, "--yes")...)
				f.expect(res, 0, nil)
				check(t, res, maxStepLines)
				if f.savedState() == nil {
					return
				}
				args = f.performOnHost(step)
			}
			t.Error("the repair did not finish")
		})
	}
}

// A divergent member may crash whenever its corrupt keys are read. That must
// not block the repair, because replacing the member is the fix.
func TestNext_RepairsMemberThatCrashesOnRead(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		writer := f.ConnectClient(f.URLs()[0])
		for i := range 2000 {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "/k/%05d", i)}
			if err := writer.Invoke(t.Context(), pb.KV_Put_FullMethodName, put, &pb.PutResponse{}); err != nil {
				t.Fatal(err)
			}
		}
		f.divergent.CrashOnRead([]byte("/k/01900"))
		for range 2 {
			f.divergent.Start() // systemd would restart the member.
			time.Sleep(10 * time.Second)
			f.expect(f.next("--yes"), 0, nil)
		}
		f.finishRepair()
	})
}

func TestNext_RepeatsHostStepUntilItIsDone(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.put(kubernetesKey)
		f.advanceTo(report.ActionStop)
		first, second := f.next("--yes").step(), f.next("--yes").step()
		if first.Number != second.Number || first.Command != second.Command || f.Changes() != nil {
			t.Fatalf("got %+v and then %+v, with the changes %v", first, second, f.Changes())
		}
		f.expect(f.next("--yes", fmt.Sprint("--done=", first.Number)), 2, nil) // A stop has to be observed.

		f.performOnHost(first)
		controllers := f.next("--yes").step()
		if controllers.Action != report.ActionStopControllers {
			t.Fatalf("got the step %q, want the controllers to be stopped", controllers.Action)
		}
		// The confirmation counts although the following step is not confirmed,
		// and repeating it does no harm.
		done := f.performOnHost(controllers)
		for _, args := range [][]string{done, nil, done} {
			f.input = strings.NewReader("\n")
			if res := f.next(args...); res.step().Action != report.ActionRemove {
				t.Errorf("%v: got the step %q (error: %v), want the removal", args, res.step().Action, res.err)
			}
		}
	})
}

func TestNext_MovesLeaderAndDisarmsAlarm(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.MoveLeader(f.divergent)
		for _, m := range f.Members() {
			m.SetAlarms("memberID:0 alarm:CORRUPT ")
		}
		f.finishRepair()
		if got := f.Changes(); !slices.Contains(got, pb.Maintenance_Alarm_FullMethodName) ||
			got[0] != pb.Maintenance_MoveLeader_FullMethodName {
			t.Errorf("got the changes %v, want a leadership transfer first, and a disarmed alarm", got)
		}
	})
}

func TestNext_DoesNotMistakeSlowMemberForStoppedOne(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionPromoteLearner)
		learner := f.Member(f.next("--dry-run").step().MemberID)
		learner.SetBlackholed(true)
		time.AfterFunc(4500*time.Millisecond, func() { learner.SetBlackholed(false) })
		if got := f.next("--dry-run").step().Action; got != report.ActionPromoteLearner {
			t.Errorf("got the step %q, want the promotion", got)
		}
	})
}

func TestNext_RestoresConfigOnlyIfMemberMayBeStaticPod(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		key, platform string
		want          bool
	}{
		{"/other", "auto", false},
		{"/other", "kubeadm", true},
		{kubernetesKey, "auto", true},
		{kubernetesKey, "systemd", false},
	} {
		withDivergentMember(t, func(t *testing.T, f *fixture) {
			f.put(tt.key)
			f.advanceTo(report.ActionStartLearner)
			// The flag takes effect even after the learner's command was printed.
			f.expect(f.next(), 0, nil)
			f.expect(f.next("--platform="+tt.platform), 0, nil)
			got := slices.ContainsFunc(f.diagnose().plan().LaterSteps, func(step report.RepairStep) bool {
				return step.Action == report.ActionRestoreConfig
			})
			if got != tt.want {
				t.Errorf("%+v: the plan restores the configuration: %t", tt, got)
			}
		})
	}
}

func TestNext_PerformsNoStepWhenConfirmingPreviousOne(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.put(kubernetesKey)
		f.advanceTo(report.ActionStopControllers)
		f.expect(f.next("--yes", fmt.Sprint("--done=", f.next().step().Number)), 0, nil)
		if changes := f.Changes(); len(changes) != 0 {
			t.Errorf("--done changed the cluster: %v", changes)
		}
		if step := f.next("--dry-run").step(); step.Action != report.ActionRemove {
			t.Errorf("after --done, the next step is %q, want %q", step.Action, report.ActionRemove)
		}
	})
}

func TestNext_ContinuesFromCopyOfState(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		f.advanceTo(report.ActionAddLearner)
		path := f.statePath()
		for _, damage := range []func(string) error{os.Remove, func(p string) error { return os.Truncate(p, 9) }} {
			if err := damage(path); err != nil {
				t.Fatal(err)
			}
			if status := f.diagnose().report.Status; status != report.StatusInconclusive {
				t.Errorf("diagnose reports %q although a member is missing", status)
			}
			if err := f.next("--yes").err; err == nil || !strings.Contains(err.Error(), path+".bak") {
				t.Fatalf("got %v, want an error that names the copy", err)
			}
			content, err := os.ReadFile(path + ".bak")
			if err := errors.Join(err, os.WriteFile(path, content, 0o600)); err != nil {
				t.Fatal(err)
			}
		}
		f.finishRepair()
		if got := f.Changes(); !slices.Equal(got, replacementChanges) {
			t.Errorf("got the changes %v, want %v", got, replacementChanges)
		}
	})
}

// A command that restores the cluster from the divergent member's data would
// spread its corruption to all members.
func TestOutput_NeverOffersToRestoreFromDivergentMember(t *testing.T) {
	t.Parallel()
	withDivergentMember(t, func(t *testing.T, f *fixture) {
		var args []string
		for range 20 {
			step := f.next(append(args, "--dry-run")...).step()
			for _, res := range []result{
				f.run(command.NewDiagnose, "--verbose"), f.diagnose(), f.next(append(args, "--dry-run")...),
				f.run(command.NewRepairNext, append(args, "--yes")...),
			} {
				reporttest.ExpectNoRestoreCommand(t, res.stdout+res.stderr)
			}
			if f.savedState() == nil {
				return
			}
			args = f.performOnHost(step)
		}
		t.Error("the repair did not finish")
	})
}
