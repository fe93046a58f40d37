package membership

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

const (
	exitDamaged      = 1
	exitInconclusive = 3
	exitRefused      = 3
)

const runbookCommand = "parallax runbook membership"

func (e *environment) endpointsFlag() string {
	return "--endpoints=" + strings.Join(e.Endpoints(), ",")
}

// shell returns a command that runs in the shell that the runbook sets up.
func (e *environment) shell(line string) *exec.Cmd {
	etcdctl, ctlErr := binary.Etcdctl(e.Context())
	etcdutl, utlErr := binary.Etcdutl(e.Context())
	e.must(ctlErr, utlErr)
	path := os.Getenv("PATH")
	for _, program := range []string{etcdctl, etcdutl, harness.ParallaxPath(e.T)} {
		path = filepath.Dir(program) + ":" + path
	}
	ctx, cancel := context.WithTimeout(e.Context(), 3*harness.WaitTimeout)
	e.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, "sh", "-c", "exec "+line+" 2>&1")
	cmd.Dir = e.dir
	cmd.Env = []string{"PATH=" + path, "ALL=" + strings.Join(e.Endpoints(), ","), "KEEP=" + e.Members[0].ClientURL}
	return cmd
}

func (e *environment) run(line string) (output string, exitCode int) {
	e.Helper()
	cmd := e.shell(line)
	out, err := cmd.Output()
	e.Logf("$ %s\n%s(%v)", line, out, err)
	return string(out), cmd.ProcessState.ExitCode()
}

func (e *environment) mustRun(line string) string {
	e.Helper()
	out, code := e.run(line)
	if code != 0 {
		e.Fatalf("the exit code is %d, want 0", code)
	}
	return out
}

// find returns the first match of pattern in text, with the rest of its line.
func (e *environment) find(text, pattern string) string {
	e.Helper()
	match := regexp.MustCompile(pattern + ".*").FindString(text)
	if match == "" {
		e.Fatalf("nothing matches %q in:\n%s", pattern, text)
	}
	return match
}

// fromRunbook returns a command from the runbook's section on member lists.
func (e *environment) fromRunbook(pattern string) string {
	e.Helper()
	text, _ := harness.RunParallax(e.T, strings.Fields(runbookCommand)[1:]...)
	return e.find(text, pattern)
}

// fromCheck returns a command that "parallax check" prints.
func (e *environment) fromCheck(pattern string) string {
	e.Helper()
	text, _ := e.run("parallax check " + e.endpointsFlag())
	return e.find(text, pattern)
}

// check runs "parallax check". It repeats a check that is unexpectedly inconclusive,
// which happens if the machine stalls.
func (e *environment) check(wantExitCode int) *report.Report {
	e.Helper()
	const maxAttempts = 3
	for attempt := 1; ; attempt++ {
		r, code := harness.RunReport(e.T, "check", e.endpointsFlag())
		e.Logf("check: %s: %s\n%v", r.Status, r.Summary, notices(r))
		if code == wantExitCode {
			return r
		}
		if code != exitInconclusive || attempt == maxAttempts {
			e.Fatalf("the exit code of the check is %d, want %d", code, wantExitCode)
		}
	}
}

func notices(r *report.Report) []report.Notice {
	return slices.Concat(r.Damage, r.InconclusiveReasons, r.Warnings)
}

// expectNotice checks that the notices with the code concern exactly the given members.
func (e *environment) expectNotice(list []report.Notice, code report.NoticeCode, wantIDs ...string) {
	e.Helper()
	var ids []string
	for _, n := range list {
		if n.Code == code {
			ids = append(ids, n.MemberIDs...)
		}
	}
	slices.Sort(ids)
	if !slices.Equal(slices.Compact(ids), slices.Sorted(slices.Values(wantIDs))) {
		e.Errorf("want %s for %v, got %v", code, wantIDs, list)
	}
}

// expectDamage checks that "parallax check" blames the given entries of the member list.
func (e *environment) expectDamage(code report.NoticeCode, ids ...string) *report.Report {
	e.Helper()
	r := e.check(exitDamaged)
	if r.Status != "damaged" || r.Cause != "membership" {
		e.Errorf("the status is %q with the cause %q, want a damaged member list", r.Status, r.Cause)
	}
	e.expectNotice(r.Damage, code, ids...)
	return r
}

// expectStaleEntries checks that "parallax check" names them, and leads to the runbook.
func (e *environment) expectStaleEntries() {
	e.Helper()
	r := e.expectDamage("stale_member", e.staleIDs...)
	if len(reporttest.Commands(r, runbookCommand)) == 0 || len(reporttest.Commands(r, " remove ")) > 0 {
		e.Errorf("got the steps %+v, want %q and no removal", r.NextSteps, runbookCommand)
	}
}

func (e *environment) expectClean() {
	e.Helper()
	e.expectNotice(e.check(0).Warnings, "voter_recorded_as_learner")
}

const manualFlags = " --manual --yes --repair-dir=repair"

func (e *environment) removeCommand(member string) string {
	return "parallax repair remove " + e.endpointsFlag() + " --member=" + member
}

// expectRefusal checks that the removal of a member is refused before any change.
func (e *environment) expectRefusal(member string) {
	e.Helper()
	before := fmt.Sprint(e.memberList(e.Members[0]))
	out, code := e.run(e.removeCommand(member) + manualFlags)
	out = strings.Join(strings.Fields(out), " ")
	if code != exitRefused || !strings.Contains(out, runbookCommand) || strings.Contains(out, "ACTION") {
		e.Errorf("the exit code is %d, want a refusal that leads to %q", code, runbookCommand)
	}
	e.must(e.WaitReady(e.Context()))
	if after := fmt.Sprint(e.memberList(e.Members[0])); after != before {
		e.Fatalf("the member list has changed from %s to %s", before, after)
	}
}

// repair runs a remove command for m, and the rejoin command that it prints.
func (e *environment) repair(m *cluster.Member, remove string) {
	e.Helper()
	out := e.runWithActions(m, remove+manualFlags)
	e.runWithActions(m, e.find(out, "parallax repair rejoin --")+" --yes")
	e.must(e.WaitReady(e.Context()))
}

// runWithActions runs a repair command, and stops or starts m when it is asked to.
func (e *environment) runWithActions(m *cluster.Member, command string) string {
	e.Helper()
	cmd := e.shell(command)
	pipe, err := cmd.StdoutPipe()
	e.must(err, cmd.Start())
	var out strings.Builder
	defer func() { e.Logf("$ %s\n%s", command, &out) }()
	for lines := bufio.NewScanner(pipe); lines.Scan(); {
		line := strings.TrimSpace(lines.Text())
		fmt.Fprintln(&out, line)
		if strings.Contains(line, "ACTION: Stop etcd") {
			e.must(m.Stop())
		}
		if strings.HasPrefix(line, "--initial-") {
			m.Flags = append(m.Flags, line)
		}
		if line == "--initial-cluster-state=existing" {
			m.ID = 0
			e.must(os.RemoveAll(m.DataDir), m.Launch(e.Context()))
		}
	}
	e.must(cmd.Wait())
	return out.String()
}

// storeVoters runs the printed command that makes the members store raft's voters.
func (e *environment) storeVoters() {
	e.Helper()
	e.mustRun(e.fromCheck("etcdctl .*member update "))
	e.must(e.WaitApplied(e.Context()))
}

// restartWithLatest35 is the runbook's first step, including its condition.
func (e *environment) restartWithLatest35() {
	e.Helper()
	e.waitForClusterVersion("3.5")
	e.restart(binary.Etcd35, e.Members...)
}

// removeStaleEntries is the runbook's second step. m must list the entries.
func (e *environment) removeStaleEntries(m *cluster.Member) {
	e.Helper()
	command := e.fromRunbook("etcdctl --.* member remove ")
	for _, id := range e.staleIDs {
		// etcd can reject a removal in the first seconds after a restart.
		harness.Eventually(e.T, "the removal of "+id, func() bool {
			e.run(strings.NewReplacer("MEMBER_URL", m.ClientURL, "ID", id).Replace(command))
			return !slices.ContainsFunc(e.memberList(m), func(entry *pb.Member) bool {
				return fmt.Sprintf("%x", entry.ID) == id
			})
		})
	}
}

// restoreNewSnapshot is the runbook's third step.
func (e *environment) restoreNewSnapshot() {
	e.Helper()
	e.mustRun(e.fromRunbook("etcdctl --.* snapshot save "))
	out, _ := e.run(e.fromRunbook("parallax check-snapshot "))
	e.wipe()
	for _, m := range e.Members {
		command := e.find(out, "etcdutl snapshot restore .*--name[ =]"+m.Name+" ")
		e.mustRun(command)
		restored := strings.Fields(e.find(command, "--data-dir "))[1]
		e.mustRun("mv -T " + restored + " " + m.DataDir)
	}
	e.must(e.StartAll(e.Context()))
}

// finishUpgrade checks the cured cluster, and upgrades it to 3.6.
func (e *environment) finishUpgrade() {
	e.Helper()
	e.expectClean()
	e.upgrade(binary.Etcd36)
	e.assertHealthy(binary.Etcd36)
}
