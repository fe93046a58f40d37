package repair

import (
	"io"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// An interruption is a signal that a command receives some time after its first
// output, which comes just before it begins to change something.
type interruption struct {
	signal syscall.Signal
	delay  time.Duration
}

var interruptions = []interruption{
	{syscall.SIGINT, 0},
	{syscall.SIGKILL, 20 * time.Millisecond},
	{syscall.SIGHUP, 200 * time.Millisecond},
}

// makeMistakes makes the operator interrupt each command before running it
// properly, and rerun all earlier commands on every host at several points of
// the repair.
func (env *environment) makeMistakes() {
	env.hooks.beforeCommand = func(op *operator, host *simhost.Host, command string) {
		// An interrupted "repair next" may still complete its step, and the
		// next run performs the following one. A JSON report would be printed
		// only after the step.
		command = strings.Replace(command, " -o json", "", 1)
		for _, i := range interruptions {
			op.runInterrupted(host, command, i)
		}
	}
	isDone := map[report.RepairAction]bool{}
	env.hooks.beforeStep = func(op *operator, plan *report.RepairPlan, _ string) {
		action := plan.NextStep.Action
		if plan.NextStep.Command == "" && action != report.ActionDone || isDone[action] {
			return
		}
		isDone[action] = true
		op.rerunEverywhere(plan.NextStep)
	}
}

// runInterrupted starts a command, and interrupts it unless it exits first.
func (op *operator) runInterrupted(host *simhost.Host, command string, i interruption) {
	op.Helper()
	cmd := op.command(op.ctx, host, command)
	pipe, err := cmd.StdoutPipe()
	op.must(err)
	cmd.Stderr = cmd.Stdout
	op.must(cmd.Start())

	// These calls fail if the command has already exited, and Wait fails
	// because of the signal.
	first, _ := io.ReadAll(io.LimitReader(pipe, 1))
	harness.Sleep(op.ctx, i.delay)
	_ = cmd.Process.Signal(i.signal)
	rest, _ := io.ReadAll(pipe)
	_ = cmd.Wait()

	op.Logf("%s$ %s\n%s%s(%v after %v: %v)", host.Name, command, first, rest, i.signal, i.delay, cmd.ProcessState)
	op.must(testkit.CheckNoCrash(rest))
}

// rerunEverywhere runs every earlier command on every host, and the command of
// the pending step on every host but the right one. No member may be stopped as
// a result.
func (op *operator) rerunEverywhere(pending report.RepairStep) {
	op.Helper()
	for _, host := range op.allHosts() {
		commands := op.commands
		if pending.Host != "" && op.hostNamed(pending.Host) != host {
			commands = append(slices.Clone(commands), pending.Command+" --yes")
		}
		wasRunning := host.Member != nil && host.Member.Running()
		for _, command := range commands {
			op.run(op.ctx, host, command)
			if wasRunning && !host.Member.Running() {
				op.Fatalf("the outdated or misplaced command %q has stopped %s", command, host.Name)
			}
		}
	}
}
