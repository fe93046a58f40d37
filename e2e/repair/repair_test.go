// Package repair tests that an operator can repair a damaged cluster of real
// etcd members using only the output of "parallax diagnose". Each command that
// it prints is run on the simulated host that it names, while a client keeps
// writing.
package repair

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// operator simulates a person who repairs a cluster by following the output of
// "parallax diagnose".
type operator struct {
	*testing.T
	*cluster.Cluster
	hosts  []*fakeHost
	writer *backgroundWriter

	// dir is the working directory of all commands.
	dir string
	// diagnoseHost is the host that diagnose runs on. If nil, it runs on a host
	// without a member.
	diagnoseHost *fakeHost
	// printedCommands lists the repair commands that have been printed so far.
	printedCommands []repairCommand
	// afterStep holds functions that run once, after the first step of the
	// given kind.
	afterStep map[report.RepairAction]func()
	// hadSplitBrain is set if a member accepted writes that the others never
	// received.
	hadSplitBrain bool
	// downPermanently is set if the member that is down will never start again.
	downPermanently bool

	// keepFlag and stoppedFlag are the values of --keep and --stopped for the
	// next run of diagnose.
	keepFlag    string
	stoppedFlag string

	// The remaining fields are results for the summary table.
	alarmedMembers []string // members that etcd raised an alarm for
	numSteps       int
	elapsed        time.Duration
	numLostWrites  int
}

// repairCommand is a command that diagnose printed, and the peer URL of the
// member on whose host it is to be run.
type repairCommand struct {
	command string
	peerURL string
}

// repairTimeout must exceed the six minutes after which diagnose gives up on a
// learner that does not start.
const repairTimeout = 20 * time.Minute

// newOperator starts a TLS cluster with some keys and a fake host for each
// member.
func newOperator(t *testing.T, opts cluster.Options) *operator {
	t.Helper()

	// With so short a log, a member that joins or was down for long receives a
	// snapshot from the leader.
	const logEntries = "50"
	catchUpFlag := "--snapshot-catchup-entries="
	if opts.Version != "" && opts.Version < binary.Etcd36 {
		catchUpFlag = "--experimental-snapshot-catchup-entries="
	}
	opts.TLS = true
	opts.ExtraFlags = append(opts.ExtraFlags, "--snapshot-count="+logEntries, catchUpFlag+logEntries)

	op := &operator{
		T: t, Cluster: cluster.StartT(t, opts), dir: t.TempDir(), afterStep: map[report.RepairAction]func(){},
	}
	for _, m := range op.Members {
		op.hosts = append(op.hosts, newFakeHost(t, m))
	}
	for i := range 60 {
		if _, err := op.Put(t.Context(), configMapKey(i), "right"); err != nil {
			t.Fatal(err)
		}
	}
	return op
}

func configMapKey(i int) string { return fmt.Sprintf("/registry/configmaps/default/c%d", i) }

// corruptMember changes the value of the i-th key in the database of m.
func (op *operator) corruptMember(m *cluster.Member, i int) {
	op.Helper()
	harness.EditDB(op.T, op.Cluster, m, func(db string) error {
		return fault.ChangeValue(db, configMapKey(i), "wrong")
	})
}

func (op *operator) must(err error) {
	op.Helper()
	if err != nil {
		op.Fatal(err)
	}
}

// diagnose runs "parallax diagnose" with the extra flags, and returns the
// repair plan and the text that explains it. If there is no plan, it returns
// the zero plan and the complete output.
func (op *operator) diagnose(ctx context.Context, extraFlags ...string) (plan report.RepairPlan, explanation string) {
	op.Helper()
	args := append([]string{"cd", op.dir, "&&", "parallax", "diagnose", "--output=json",
		"--endpoints=" + strings.Join(op.Endpoints()[:2], ",")}, op.ClientFlags()...)
	command := strings.Join(append(args, extraFlags...), " ")

	// Overlay the host's own /etc, so that diagnose finds its manifest.
	if op.diagnoseHost != nil {
		command = fmt.Sprintf("unshare -m bash -c %q",
			"mount -t overlay overlay -olowerdir="+op.diagnoseHost.root+"/etc:/etc /etc && "+command)
	}
	output, err := runShell(ctx, command+" 2>"+op.dir+"/stderr; echo; cat "+op.dir+"/stderr >&2")
	if ctx.Err() != nil {
		return plan, ""
	}
	op.must(err)

	start := strings.Index(output, "{")
	if start < 0 {
		op.Logf("no report:\n%.3000s", output)
		return plan, output
	}
	var raw json.RawMessage
	op.must(json.NewDecoder(strings.NewReader(output[start:])).Decode(&raw))
	r := reporttest.Decode(op.T, raw)
	if r.HasCode(report.CodeRepairEnded) {
		// The member has recovered on its own.
		plan.NextStep = report.RepairStep{Action: report.ActionDone, Reason: r.Summary}
		return plan, output
	}

	diagnosis := cmp.Or(r.Diagnosis, &report.Diagnosis{})
	if diagnosis.Repair == nil {
		op.Logf("no repair plan:\n%.3000s", output)
		_, keep, found := strings.Cut(strings.Join(diagnosis.NextSteps, " "), " --keep=")
		if op.downPermanently && found {
			op.keepFlag, _, _ = strings.Cut(keep, " ")
		}
		return plan, output
	}
	plan = *diagnosis.Repair
	return plan, plan.NextStep.Reason + strings.Join(plan.NextStep.Notes, " ")
}

// repair follows the steps that diagnose prints until it reports that the
// cluster is consistent, or until it prints wantMessage if that is not empty.
func (op *operator) repair(wantMessage terminalMessage) {
	op.Helper()
	ctx, cancel := context.WithTimeout(op.Context(), repairTimeout)
	defer cancel()

	start := time.Now()
	for ctx.Err() == nil {
		op.recordAlarms()
		plan, explanation := op.diagnose(ctx, op.takePendingFlags()...)
		op.elapsed = time.Since(start)
		if wantMessage != "" && strings.Contains(explanation, string(wantMessage)) {
			return
		}
		if plan.NextStep.Action == "" {
			continue
		}

		op.numSteps++
		op.Logf("%4.1fs %d: %s %s: %s",
			op.elapsed.Seconds(), op.numSteps, plan.NextStep.Action, plan.NextStep.MemberID, plan.NextStep.Reason)
		if plan.NextStep.Action == report.ActionDone {
			return
		}

		output := op.runNextStep(ctx, plan)
		op.makeChoices(plan, output)
		if hook := op.afterStep[plan.NextStep.Action]; hook != nil {
			delete(op.afterStep, plan.NextStep.Action)
			hook()
		}
	}
	op.Fatalf("the repair timed out")
}

// takePendingFlags returns the flags that the operator has chosen for the next
// run of diagnose, and clears them.
func (op *operator) takePendingFlags() (flags []string) {
	if op.keepFlag != "" {
		flags = append(flags, "--keep="+op.keepFlag)
		op.keepFlag = ""
	}
	if op.stoppedFlag != "" {
		flags = append(flags, "--stopped="+op.stoppedFlag)
		op.stoppedFlag = ""
	}
	return flags
}

// runNextStep runs the command of the plan's next step, if it has one, and
// returns its output. If the command reports DONE and the plan already includes
// the command of the following step, that is run too.
func (op *operator) runNextStep(ctx context.Context, plan report.RepairPlan) (output string) {
	if plan.NextStep.Command != "" {
		cmd := repairCommand{plan.NextStep.Command, plan.NextStep.PeerURL}
		op.printedCommands = append(op.printedCommands, cmd)
		output = op.runCommand(ctx, cmd, cmd.peerURL)
	}
	if len(plan.LaterSteps) > 0 && plan.LaterSteps[0].Command != "" && strings.Contains("\n"+output, "\nDONE: ") {
		cmd := repairCommand{plan.LaterSteps[0].Command, plan.LaterSteps[0].PeerURL}
		op.printedCommands = append(op.printedCommands, cmd)
		op.numSteps++
		op.runCommand(ctx, cmd, cmd.peerURL)
	}
	return output
}

// makeChoices selects among the choices that the plan's next step offers, given
// the output of its command, and sets the flags for the next run of diagnose
// accordingly.
func (op *operator) makeChoices(plan report.RepairPlan, output string) {
	if plan.NextStep.Action == report.ActionStart {
		// The choices are for a member that cannot be started, but the operator
		// always starts it.
		return
	}
	for _, choice := range plan.NextStep.Choices {
		if choice.Stopped != "" {
			op.stoppedFlag = op.idIfDataBackedUp(plan.NextStep.PeerURL, choice.Stopped)
			continue
		}

		// A choice that depends on the contents of a file is taken if the
		// command's output confirms it. Any other would be up to the owners of
		// the data, and the test takes the first.
		names, dependsOnFile := strings.CutPrefix(choice.Condition, "the file matches ")
		if dependsOnFile && strings.Contains(output, " matches "+names) || op.keepFlag == "" && !dependsOnFile {
			op.keepFlag = strings.Join(choice.Keep, ",")
		}
	}
}

// idIfDataBackedUp returns id if the data of that member has been moved to a
// backup directory on the host with the given peer URL, and an empty string
// otherwise.
func (op *operator) idIfDataBackedUp(peerURL, id string) string {
	host := op.hosts[slices.IndexFunc(op.hosts, func(h *fakeHost) bool { return h.PeerURL == peerURL })]
	if found, err := filepath.Glob(host.DataDir + "/member." + id + "*"); err != nil || found == nil {
		return ""
	}
	return id
}

// recordAlarms adds the members for which etcd has raised an alarm to
// op.alarmedMembers.
func (op *operator) recordAlarms() {
	ctx, cancel := context.WithTimeout(op.Context(), time.Second)
	defer cancel()
	resp, err := op.Client().AlarmList(ctx)
	if err != nil {
		return // the cluster is unavailable
	}
	for _, a := range resp.Alarms {
		name := "unknown member"
		for _, m := range op.Members {
			if m.ID == a.MemberID {
				name = m.Name
			}
		}
		if !slices.Contains(op.alarmedMembers, name) {
			op.alarmedMembers = append(op.alarmedMembers, name)
		}
	}
	slices.Sort(op.alarmedMembers)
}

// summaryRow formats the operator's results as cells of the summary table.
func (op *operator) summaryRow(wantMessage terminalMessage) string {
	lost := fmt.Sprint(op.numLostWrites)
	if wantMessage != "" {
		lost = fmt.Sprintf("ended with %q", wantMessage)
	}
	return fmt.Sprintf("%s | %d | %.1f | %d of %d | %s", cmp.Or(strings.Join(op.alarmedMembers, ", "), "no alarm"),
		op.numSteps, op.elapsed.Minutes(),
		op.writer.numFailed, op.writer.numFailed+len(op.writer.acknowledged), lost)
}

// runCommand runs a repair command on the host with the given peer URL, or on
// the first host if none matches, and returns its output. The command is
// allowed to fail.
func (op *operator) runCommand(ctx context.Context, cmd repairCommand, peerURL string) (output string) {
	i := slices.IndexFunc(op.hosts, func(h *fakeHost) bool { return h.PeerURL == peerURL })
	host := op.hosts[max(0, i)]
	output, err := host.runCommand(ctx, "cd "+op.dir+"\n"+cmd.command)
	var exitErr *exec.ExitError
	if err != nil && !errors.As(err, &exitErr) {
		op.Fatal(err)
	}
	if op.diagnoseHost != nil {
		op.must(host.syncStaticPod())
	}
	op.Logf("%s$ %s\n%.1500s%v", host.Name, cmd.command, output, err)
	return output
}

// assertRepaired stops the writer and checks that the cluster has its original
// size, no learners, the correct values, and every acknowledged write. After a
// split brain, a write may be in a backup of a data directory instead.
func (op *operator) assertRepaired() {
	op.Helper()
	op.writer.stop()
	resp, err := op.Client().MemberList(op.Context())
	op.must(err)
	if len(resp.Members) != len(op.Members) ||
		slices.ContainsFunc(resp.Members, func(m *etcdserverpb.Member) bool { return m.IsLearner }) {
		op.Errorf("unexpected member list: %v", resp.Members)
	}

	var backups []byte // the contents of all backed-up databases
	for _, m := range op.Members {
		paths, err := filepath.Glob(m.DataDir + "/member.*/snap/db")
		op.must(err)
		for _, path := range paths {
			db, err := os.ReadFile(path)
			op.must(err)
			backups = append(backups, db...)
		}
	}

	_, err = op.Put(op.Context(), "/after", "v")
	op.must(err)
	for _, m := range op.Members {
		for i := range 60 {
			if got, err := m.Client().Get(op.Context(), configMapKey(i)); err != nil || len(got.Kvs) != 1 ||
				string(got.Kvs[0].Value) != "right" {
				op.Errorf("%s returned %v, %v; want the correct value", m.Name, got, err)
			}
		}

		got, err := m.Client().Get(op.Context(), "/written/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		op.must(err)
		stored := map[string]bool{}
		for _, kv := range got.Kvs {
			stored[string(kv.Key)] = true
		}
		lost, onlyInBackup := 0, 0
		for _, k := range op.writer.acknowledged {
			switch {
			case stored[k]:
			case bytes.Contains(backups, []byte(k)):
				onlyInBackup++
			default:
				lost++
			}
		}
		op.numLostWrites = max(op.numLostWrites, lost)
		if lost > 0 || onlyInBackup > 0 && !op.hadSplitBrain {
			op.Errorf("%s lost %d of %d acknowledged writes, and %d more are only in a backup",
				m.Name, lost, len(op.writer.acknowledged), onlyInBackup)
		}
	}
	op.Logf("%d writes were acknowledged, %d were not; the longest pause was %s: %v",
		len(op.writer.acknowledged), op.writer.numFailed,
		op.writer.longestPause.Round(10*time.Millisecond), op.writer.errorCounts)
}
