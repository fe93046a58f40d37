package repair

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/simhost"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

const (
	// repairTimeout must exceed the six minutes after which Parallax gives up
	// on a learner that does not start.
	repairTimeout = 20 * time.Minute
	// maxRepetitions is how often the operator attempts the same step in a row.
	maxRepetitions = 10
	// retryDelay is how long the operator waits before repeating a step.
	retryDelay = 3 * time.Second

	// These limits apply if one of three members has diverged.
	maxDiagnoseLines = 45
	maxStepLines     = 15
)

// An operator simulates a person who repairs a cluster by running the commands
// that Parallax prints. It decides by the typed fields of the JSON report, and
// checks that the text shows the same commands.
type operator struct {
	*environment
	ctx context.Context // expires after repairTimeout

	// commands lists the distinct commands that the operator has run to change
	// something, in order.
	commands []string
	// actions lists the steps that succeeded, in order.
	actions []report.RepairAction
	// lostKeysCommands holds the latest lost-keys command that was printed for
	// each stopped member, and lostKeys the keys that it listed, by member ID.
	lostKeysCommands map[string]report.LostKeysCommand
	lostKeys         map[string][]string
	// numLines counts the lines of text that the operator had to read.
	numLines int
}

// hooks are the points at which a case interferes with the repair.
type hooks struct {
	// afterStep holds functions that run once, after the first successful step
	// of the given kind.
	afterStep map[report.RepairAction]func()
	// afterDiagnose, if non-nil, receives the first report.
	afterDiagnose func(*operator, *report.Report)
	// beforeStep, if non-nil, receives each plan before its next step is
	// carried out on a host, and the text of that step.
	beforeStep func(op *operator, plan *report.RepairPlan, text string)
	// beforeCommand, if non-nil, receives each command that changes something.
	beforeCommand func(op *operator, host *simhost.Host, command string)
}

// A result is the outcome of a command.
type result struct {
	stdout, stderr string
	exitCode       int
}

func (r result) text() string { return r.stdout + r.stderr }

// command returns a process that runs a shell command on the host. Each one
// gets a new working directory, so no state can be passed on through it.
func (env *environment) command(ctx context.Context, host *simhost.Host, command string) *exec.Cmd {
	return exec.CommandContext(ctx, host.EnterScript(), "bash", "-c", `cd "$(mktemp -d -p /root)" && exec `+command)
}

// run runs a shell command on the host, without a terminal. The command is
// allowed to fail, but not to crash.
func (env *environment) run(ctx context.Context, host *simhost.Host, command string) result {
	env.Helper()
	return env.start(ctx, host, command)()
}

// start is like run, but returns a function that waits for the result.
func (env *environment) start(ctx context.Context, host *simhost.Host, command string) (wait func() result) {
	env.Helper()
	var stdout, stderr bytes.Buffer
	cmd := env.command(ctx, host, command)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	startedAt := time.Now()
	env.must(cmd.Start())

	return func() result {
		env.Helper()
		_ = cmd.Wait() // the exit code is part of the result
		r := result{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
		shown := r.text()
		if strings.HasPrefix(r.stdout, "{") {
			shown = r.stderr
		}
		env.Logf("%s$ %s\n%.5000s(exit code %d after %.1fs)", host.Name, command, shown, r.exitCode,
			time.Since(startedAt).Seconds())
		env.must(errors.Join(ctx.Err(), testkit.CheckNoCrash([]byte(r.text()))))
		return r
	}
}

// runReport runs a command with JSON output, and returns its report.
func (env *environment) runReport(ctx context.Context, host *simhost.Host, command string) *report.Report {
	env.Helper()
	return reporttest.Decode(env.T, env.run(ctx, host, command+" -o json").stdout)
}

// confirm runs a command that changes something, with --yes.
func (op *operator) confirm(host *simhost.Host, command string) result {
	op.Helper()
	command += " --yes"
	if op.hooks.beforeCommand != nil {
		op.hooks.beforeCommand(op, host, command)
	}
	if !slices.Contains(op.commands, command) {
		op.commands = append(op.commands, command)
	}
	r := op.run(op.ctx, host, command)
	op.trackDataDirs()
	return r
}

// read counts the lines that a command printed, and checks their number if the
// case has limits. The limits do not cover the progress messages on stderr.
func (op *operator) read(out result, maxLines int) {
	op.Helper()
	op.numLines += strings.Count(out.text(), "\n")
	if n := strings.Count(out.stdout, "\n"); op.testCase.isOneOfThree && n > maxLines {
		op.Errorf("the output above has %d lines, want at most %d", n, maxLines)
	}
}

// planOf returns the repair plan in r, or nil if there is none.
func planOf(r *report.Report) *report.RepairPlan {
	return cmp.Or(r.Diagnosis, &report.Diagnosis{}).Repair
}

// repair runs "parallax diagnose" and then the printed commands, until the
// repair is complete or has reached the end that the case expects.
func (op *operator) repair() {
	op.Helper()
	var cancel context.CancelFunc
	op.ctx, cancel = context.WithTimeout(op.Context(), repairTimeout)
	defer cancel()

	next := op.diagnose()
	if next == "" {
		return
	}
	var previous report.RepairStep
	for repetitions := 0; repetitions < cmp.Or(op.testCase.maxRepetitions, maxRepetitions); repetitions++ {
		r, out := op.runNext(next)
		plan := planOf(r)
		switch {
		case op.testCase.isFinal != nil && op.testCase.isFinal(r):
			return
		case plan == nil && out.exitCode == 0:
			return // the member has recovered on its own
		case plan == nil:
			op.Logf("there is no plan: %s", r.Summary)
			harness.Sleep(op.ctx, retryDelay)
			continue
		}

		step := plan.NextStep
		if step.PerformedByParallax && strings.Contains(next, " --done") {
			next = plan.ContinueCommand // this run only recorded the previous step
			continue
		}
		op.Logf("step %d: %s %s", step.Number, step.Action, step.MemberName)
		if op.hooks.beforeStep != nil {
			op.hooks.beforeStep(op, plan, out.text())
		}
		for _, c := range plan.LostKeysCommands {
			if c.RunOnHost != "" {
				op.lostKeysCommands[c.ReplacedMemberID] = c
			}
		}
		if step.Action == report.ActionDone {
			op.listLostKeys()
			return
		}
		if step.Action == previous.Action && step.MemberID == previous.MemberID {
			harness.Sleep(op.ctx, retryDelay)
		} else {
			repetitions = 0
		}
		previous = step
		next = op.performStep(plan, out)
	}
	op.Fatalf("the repair makes no progress at step %d (%s)", previous.Number, previous.Action)
}

// replacementCommand matches the command that diagnose offers for a member that
// is down, which has no field in the report because there is no plan yet.
var replacementCommand = regexp.MustCompile(`parallax repair next .*--keep[= ]\S+.*`)

// diagnose runs "parallax diagnose", and returns the command that starts the
// repair. It returns "" if the case expects that there is none.
func (op *operator) diagnose() (next string) {
	op.Helper()
	command := strings.Join(append([]string{"parallax diagnose"}, op.connectionFlags...), " ")
	for range maxRepetitions {
		// diagnose changes nothing, so both formats can run at the same time.
		waitForText := op.start(op.ctx, op.console, command)
		r := op.runReport(op.ctx, op.console, command)
		out := waitForText()
		if r.HasNotice(report.CodeNoSpareVoter) {
			command += " --force" // as the report suggests
			continue
		}
		plan := planOf(r)
		isFinal := op.testCase.isFinal != nil && op.testCase.isFinal(r)
		if plan != nil {
			next = plan.ContinueCommand
		} else if r.Diagnosis != nil && op.testCase.isDownPermanently {
			next = replacementCommand.FindString(strings.Join(r.Diagnosis.NextSteps, "\n"))
		}
		if next == "" && !isFinal {
			op.Logf("there is no plan: %s", r.Summary)
			continue
		}

		op.read(out, maxDiagnoseLines)
		if !strings.Contains(out.stdout, next) {
			op.Errorf("the text of diagnose does not show %q", next)
		}
		if written, err := os.ReadDir(op.console.Path("/var/lib/parallax-repair")); err == nil {
			op.Errorf("diagnose has created the state directory, with %v", written)
		}
		if op.hooks.afterDiagnose != nil {
			op.hooks.afterDiagnose(op, r)
		}
		if isFinal {
			return ""
		}
		return next
	}
	op.Fatal("diagnose offers no repair")
	return ""
}

// runNext runs a "repair next" command, and returns the report that describes
// the step that it performed or printed.
func (op *operator) runNext(command string) (*report.Report, result) {
	op.Helper()
	if !op.testCase.readsText {
		out := op.confirm(op.console, command+" -o json")
		r := reporttest.Decode(op.T, out.stdout)
		if plan := planOf(r); plan != nil && plan.ProgressSummary != "" {
			out.stdout = repairtext.FormatNextStep(plan)
			op.Log(out.stdout)
			op.read(out, maxStepLines)
			if missing := missingCommands(plan, out.stdout); len(missing) > 0 {
				op.Errorf("the text does not show %q", missing)
			}
		}
		return r, out
	}

	r := op.runReport(op.ctx, op.console, command+" --dry-run")
	out := op.confirm(op.console, command)
	op.read(out, maxStepLines)
	if out.exitCode != 0 || len(missingCommands(planOf(r), out.text())) == 0 {
		return r, out
	}

	// The cluster may have changed between the two runs, in which case the step
	// is attempted again. A lasting mismatch exceeds maxRepetitions.
	r = op.runReport(op.ctx, op.console, command+" --dry-run")
	if missing := missingCommands(planOf(r), out.text()); len(missing) > 0 {
		op.Logf("the text does not show %q", missing)
		return &report.Report{Summary: "the text and the JSON report show different commands"}, result{exitCode: 1}
	}
	return r, out
}

// missingCommands returns the commands of the plan's next step that are not in
// text.
func missingCommands(plan *report.RepairPlan, text string) []string {
	if plan == nil {
		return nil
	}
	step := plan.NextStep
	commands := []string{step.Command, step.LostKeysCommand}
	if !step.PerformedByParallax {
		commands = append(commands, step.FollowUpCommand)
	}
	if len(plan.LaterSteps) > 0 {
		commands = append(commands, plan.LaterSteps[0].Command)
	}
	for _, c := range plan.LostKeysCommands {
		if step.Action == report.ActionDone {
			commands = append(commands, c.Command)
		}
	}
	for _, choice := range step.CommandsByOutcome {
		commands = append(commands, choice.Command)
	}
	return slices.DeleteFunc(commands, func(command string) bool { return strings.Contains(text, command) })
}

// performStep does what a run of "repair next" has left to the operator, and
// returns the next such command.
func (op *operator) performStep(plan *report.RepairPlan, out result) (next string) {
	op.Helper()
	step := plan.NextStep
	if out.exitCode != 0 {
		return plan.ContinueCommand
	}

	switch step.Action {
	case report.ActionInspectDataDir:
		next = op.inspect(step)
	case report.ActionChooseSurvivors:
		next = op.decide(step)
	default:
		if !op.runOnHosts(step) {
			return cmp.Or(op.giveUpOnStart(step), plan.ContinueCommand)
		}
		next = step.FollowUpCommand
	}
	op.completeStep(step)

	// The step that ends a write outage is printed ahead, so that it can follow
	// at once.
	if len(plan.LaterSteps) > 0 && plan.LaterSteps[0].Command != "" && op.runOnHosts(plan.LaterSteps[0]) {
		op.completeStep(plan.LaterSteps[0])
	}
	return cmp.Or(next, plan.ContinueCommand)
}

// giveUpOnStart returns the command for a member that can never be started, or
// "" if the operator should try again.
func (op *operator) giveUpOnStart(step report.RepairStep) (next string) {
	for _, choice := range step.CommandsByOutcome {
		if choice.Outcome == report.OutcomeStartFailed && op.testCase.hasLostDisks {
			return choice.Command
		}
	}
	return ""
}

// runOnHosts runs the step's command, if it has one, on the host that it names,
// or else on every member's host. It reports whether the command succeeded.
func (op *operator) runOnHosts(step report.RepairStep) bool {
	op.Helper()
	if step.Command == "" {
		return true
	}
	hosts := op.hosts
	if step.Host != "" {
		hosts = []*simhost.Host{op.hostNamed(step.Host)}
	}
	for _, host := range hosts {
		out := op.confirm(host, step.Command)
		op.read(out, maxStepLines)
		if out.exitCode != 0 {
			return false
		}
	}
	return true
}

func (op *operator) completeStep(step report.RepairStep) {
	if step.Number != 0 {
		op.actions = append(op.actions, step.Action)
	}
	if hook := op.hooks.afterStep[step.Action]; hook != nil {
		delete(op.hooks.afterStep, step.Action)
		hook()
	}
}

// inspect runs the command that compares a stopped member's database with the
// running members, and returns the command of the choice that applies.
func (op *operator) inspect(step report.RepairStep) (next string) {
	op.Helper()
	out := op.confirm(op.hostNamed(step.Host), step.Command+" -o json")
	var matchingIDs []string
	if r, err := reporttest.Parse([]byte(out.stdout)); err == nil {
		for _, file := range r.Snapshots {
			if file.Comparison != nil {
				matchingIDs = file.Comparison.MatchingMemberIDs
			}
		}
	}
	for _, choice := range step.CommandsByOutcome {
		isMatch := func(id string) bool { return slices.Contains(matchingIDs, id) }
		if choice.Outcome == report.OutcomeFileMatches && slices.ContainsFunc(choice.AgreeingMemberIDs, isMatch) {
			return choice.Command
		}
	}
	if !op.testCase.hasLostDisks {
		op.Fatalf("the file matches no member:\n%s", out.stdout)
	}
	return op.decide(step)
}

// decide makes a choice that is up to the owners of the data, and returns its
// command. In the cases that need one, the first member is correct.
func (op *operator) decide(step report.RepairStep) (next string) {
	op.Helper()
	for _, choice := range step.CommandsByOutcome {
		if choice.Outcome == report.OutcomeMembersCorrect &&
			slices.Contains(choice.AgreeingMemberIDs, op.Members[0].HexID()) {
			return choice.Command
		}
	}
	op.Fatalf("no choice keeps %s: %+v", op.Members[0].Name, step.CommandsByOutcome)
	return ""
}

// listLostKeys runs op.lostKeysCommands, and records their results.
func (op *operator) listLostKeys() {
	op.Helper()
	for _, c := range op.lostKeysCommands {
		host := op.hostNamed(c.RunOnHost)
		waitForText := op.start(op.ctx, host, c.Command)
		op.lostKeys[c.ReplacedMemberID] = op.finalLostKeys(op.ctx, host, c.Command)
		op.read(waitForText(), maxDiagnoseLines)
	}
}

// finalLostKeys runs a lost-keys command for a stopped member, and returns the
// keys that it lists.
func (env *environment) finalLostKeys(ctx context.Context, host *simhost.Host, command string) []string {
	env.Helper()
	r := env.runReport(ctx, host, command)
	if r.LostKeys == nil || !r.LostKeys.IsListFinal {
		env.Logf("lost-keys gave no final list: %s", r.Summary)
	}
	return keysOf(r)
}

// keysOf returns the keys in a report of lost-keys.
func keysOf(r *report.Report) (keys []string) {
	for _, key := range cmp.Or(r.LostKeys, &report.LostKeysResult{}).Keys {
		keys = append(keys, key.Key)
	}
	return keys
}

// assertStepOrder checks that nothing delayed the first stop, and that there
// were steps for the controllers if and only if the cluster needs them.
func (op *operator) assertStepOrder() {
	op.Helper()
	if op.testCase.isOneOfThree || op.testCase.hasHealthyMajority {
		firstStop := slices.Index(op.actions, report.ActionStop)
		isLater := func(action report.RepairAction) bool {
			return action != report.ActionSaveSnapshot && action != report.ActionMoveLeader
		}
		if firstStop < 0 || slices.ContainsFunc(op.actions[:firstStop], isLater) {
			op.Errorf("the steps were %v, want only a snapshot and a leadership transfer before the stop", op.actions)
		}
	}
	if op.testCase.hasNoKubernetesData && slices.Contains(op.actions, report.ActionStopControllers) {
		op.Errorf("the steps were %v, but the cluster has no Kubernetes data", op.actions)
	}
	if op.testCase.platform == simhost.Kubeadm {
		for _, host := range op.hosts {
			if host.Restarts("kube-apiserver") == 0 {
				op.Errorf("kube-apiserver was not restarted on %s", host.Name)
			}
		}
	}
}

// assertLostKeyListed checks that the final lost-keys listed the key that the
// case has changed on one member only.
func (op *operator) assertLostKeyListed() {
	op.Helper()
	if op.testCase.lostKey == "" {
		return
	}
	for _, keys := range op.lostKeys {
		if slices.Contains(keys, op.testCase.lostKey) {
			return
		}
	}
	op.Errorf("lost-keys listed %v, want %s", op.lostKeys, op.testCase.lostKey)
}
