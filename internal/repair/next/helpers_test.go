package next_test

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/repairtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// kubernetesKey makes a cluster count as the store of a Kubernetes cluster.
const kubernetesKey = "/registry/namespaces/kube-system"

// A fixture runs commands against a simulated cluster.
type fixture struct {
	*repairtest.Cluster
	t *testing.T

	// ctx and input are the context and the terminal of the commands.
	ctx   context.Context
	input io.Reader
	// divergent is the member into which withDivergentMember has injected a
	// fault.
	divergent *simulation.Member
}

func newFixture(t *testing.T, sim *simulation.Cluster) *fixture {
	return &fixture{Cluster: repairtest.New(t, sim), t: t, ctx: t.Context()}
}

// withDivergentMember runs test on a simulated cluster of three members, in
// which the follower m3 has a different value for the key /k.
func withDivergentMember(t *testing.T, test func(*testing.T, *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, simulation.New(1, 3))
		f.put("/k")
		f.divergent = f.Members()[2]
		repairtest.InjectFault(t, f.Cluster.Cluster, repairtest.ChangedRecord, f.divergent)
		f.MoveLeader(f.Members()[0])
		test(t, f)
	})
}

func (f *fixture) put(key string) { repairtest.Put(f.t, f.Cluster.Cluster, key) }

// A result is the outcome of a command.
type result struct {
	stdout, stderr string
	err            error
	// report is nil unless the command printed JSON.
	report *report.Report
}

func (r result) plan() *report.RepairPlan {
	if r.report == nil || r.report.Diagnosis == nil {
		return nil
	}
	return r.report.Diagnosis.Repair
}

// step returns the step that was performed or printed, or the zero value.
func (r result) step() report.RepairStep {
	if r.plan() == nil {
		return report.RepairStep{}
	}
	return r.plan().NextStep
}

func (f *fixture) run(newCommand clitest.Constructor[etcdclient.System], args ...string) result {
	f.t.Helper()
	var stdout, stderr strings.Builder
	cmd := newCommand(f.System(), &stdout, &stderr)
	if f.input != nil {
		cmd.SetIn(f.input)
	}
	endpoints := f.URLs()[:min(2, len(f.Members()))]
	err := clitest.Execute(f.ctx, cmd, append(args, "--endpoints="+strings.Join(endpoints, ","))...)
	res := result{stdout: stdout.String(), stderr: stderr.String(), err: err}
	if strings.HasPrefix(res.stdout, "{") {
		res.report = reporttest.Decode(f.t, res.stdout)
	}
	return res
}

// next runs "repair next" with JSON output.
func (f *fixture) next(args ...string) result {
	f.t.Helper()
	return f.run(command.NewRepairNext, append(args, "--output=json")...)
}

// diagnose runs "diagnose" with JSON output.
func (f *fixture) diagnose() result {
	f.t.Helper()
	return f.run(command.NewDiagnose, "--output=json")
}

// advanceTo carries out the repair until the next step has the given action.
func (f *fixture) advanceTo(action report.RepairAction) {
	f.t.Helper()
	var args []string
	for range 20 {
		if args == nil && f.next("--dry-run").step().Action == action {
			return
		}
		res := f.next(append(args, "--yes")...)
		if res.err != nil {
			f.t.Fatalf("the repair failed: %v\n%s", res.err, res.stdout)
		}
		if res.step().Action == report.ActionDone {
			break
		}
		if args = f.performOnHost(res.step()); len(args) == 0 {
			args = nil
		}
	}
	if action != report.ActionDone {
		f.t.Fatalf("the repair did not reach the step %q", action)
	}
}

// finishRepair carries out the rest of the repair, and checks its result.
func (f *fixture) finishRepair() {
	f.t.Helper()
	f.advanceTo(report.ActionDone)
	f.expect(f.next("--yes"), 0, nil)
	o := simulatedOperator{fixture: f, numMembers: 3}
	if problem := o.remainingProblem(); problem != "" || f.savedState() != nil {
		f.t.Errorf("after the repair: %s\nstate: %s", problem, f.savedState())
	}
}

// expect fails the test unless a command ended with the given exit code and, if
// target is not nil, with that error.
func (f *fixture) expect(res result, exitCode int, target error) {
	f.t.Helper()
	if got := clitest.ExitCode(res.err); got != exitCode || target != nil && !errors.Is(res.err, target) {
		f.t.Fatalf("got exit code %d and error %v, want %d and %v\n%s", got, res.err, exitCode, target, res.stdout)
	}
}

// statePath returns the path of the state file, or "" if there is none.
func (f *fixture) statePath() string {
	paths, _ := filepath.Glob(filepath.Join(f.StateDir, "*", "state.json"))
	return strings.Join(paths, "")
}

func (f *fixture) savedState() []byte {
	content, _ := os.ReadFile(f.statePath())
	return content
}

// files returns the content of everything in the state directory, by path.
func (f *fixture) files() map[string]string {
	files := map[string]string{}
	err := filepath.WalkDir(f.StateDir, func(path string, _ fs.DirEntry, err error) error {
		content, _ := os.ReadFile(path) // empty for a directory
		files[path] = string(content)
		return err
	})
	if err != nil {
		f.t.Fatal(err)
	}
	return files
}

// answerAfter returns a terminal on which the operator calls action and then
// types answer.
func answerAfter(action func(), answer string) io.Reader {
	return io.MultiReader(readerFunc(action), strings.NewReader(answer+"\n"))
}

// A readerFunc is an empty reader that calls a function when it is read.
type readerFunc func()

func (f readerFunc) Read([]byte) (int, error) {
	f()
	return 0, io.EOF
}
