package autorepair

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// etcdPhases has the beginnings of the titles of the phases that replace a running member.
var etcdPhases = []string{
	"Save a snapshot of a kept", "Test that the data fits", "Stop m1", "Compare all keys on m", "List the writes",
	"Remove m1", "Compare all keys on the voters", "Add m1", "Start m1", "Compare all keys again", "Restore etcd",
}

const (
	stopAPIServer  = "Stop this node's kube-apiserver"
	startAPIServer = "Start this node's kube-apiserver"
)

func TestRepair_EndsIfKilledInEveryPhaseUnderSystemd(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	e := startUnderSystemd(t)
	e.diverge(t)

	e.followChecks(t, etcdPhases...)
	e.assertRepaired(t)
}

func TestRepair_EndsIfKilledInEveryPhaseUnderKubelet(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	e, assertNodeRestored := startUnderKubelet(t)
	e.diverge(t)

	e.followChecks(t, append([]string{stopAPIServer, startAPIServer}, etcdPhases...)...)
	assertNodeRestored()
	e.assertRepaired(t)
}

// The node's etcd is down before the repair begins, so a check without flags reaches no member until
// the repair has recorded the other endpoints.
func TestRepair_EndsIfKilledWithMemberDownUnderKubelet(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	e, assertNodeRestored := startUnderKubelet(t)
	e.diverge(t)
	e.WaitFor(t, "grep -q "+lostKey+" /var/lib/etcd/member/snap/db")
	e.breakStaticPod(t)

	// --endpoints turns off the detection of the node's certificates.
	remove := "parallax repair remove --endpoints=" + e.clientURL(2)
	out := e.runInTerminal(t, remove+"; test $? = 3")
	require.NotContains(t, out, "quorum-lost")
	flags := regexp.MustCompile(`--cacert=.*`).FindString(out)
	require.NotEmpty(t, flags, "the error names no certificates")
	require.Empty(t, e.runUntilKilled(t, remove+" "+flags, []string{stopAPIServer}), "phases that were not reached")

	e.followChecks(t, "List the writes", "Start m1")
	assertNodeRestored()
	e.assertRepaired(t)
}

// followChecks runs only the commands that "parallax check" prints, until the check passes. It kills
// the repair once at the start of each of the given phases.
func (e *environment) followChecks(t *testing.T, phases ...string) {
	// One command is killed for each phase, and then one removal and one rejoin may run to the end.
	for range len(phases) + 2 {
		command := e.nextRepairCommand(t)
		if command == "" {
			break
		}
		phases = e.runUntilKilled(t, command, phases)
	}
	require.Empty(t, phases, "phases that were not reached")
	require.Empty(t, e.nextRepairCommand(t), "the steps lead in a circle")
}

// nextRepairCommand returns the repair command to which a check without flags leads, or "" if that
// check passes with nothing left to do. It repeats the check until either is the case, because a
// member may still be starting.
func (e *environment) nextRepairCommand(t *testing.T) (command string) {
	harness.Eventually(t, "a check to pass or to continue the repair", func() bool {
		r := e.check(t, "parallax check")
		if r.Status.IsPass() && len(r.NextSteps) == 0 {
			return true
		}
		if len(r.NextSteps) > 0 && r.NextSteps[0].Action == report.ActionCheck {
			r = e.check(t, r.NextSteps[0].Command)
		}

		// The step that moves the leadership is optional, because the repair does that too.
		for _, step := range r.NextSteps {
			if step.Condition == "" && (step.Action == report.ActionRepair || step.Action == report.ActionRejoin) {
				command = step.Command
				return true
			}
		}
		return false
	})
	return command
}

// check runs a "parallax check" command, which must not offer to recover the quorum.
func (e *environment) check(t *testing.T, command string) *report.Report {
	raftTerm := func() uint64 { return read(t, e.clients[1], "/none").Header.RaftTerm }
	termBefore := raftTerm()
	r := reporttest.Decode(t, e.Run(t, command+" --output=json 2>/dev/null || true"))
	steps := strings.Join(report.StepLines(r.NextSteps, 0), "\n")
	t.Logf("$ %s\n%s: %s\n%s", command, r.Status, r.Summary, steps)

	// On an overloaded machine, m2 and m3 can really be without a leader for a while, which a new term shows.
	if !r.HasNotice(report.CodeNoQuorum) || raftTerm() == termBefore {
		require.NotContains(t, steps, "quorum-lost")
	}
	return r
}

// killScript runs a command, and kills it when a line of its output matches a regular expression. It
// fails if the command fails by itself.
const killScript = `exec 3< <(exec %s 2>&1)
pid=$! pattern="%s"
while IFS= read -r line <&3; do
	echo "$line"
	if [[ $line =~ $pattern ]]; then kill -KILL $pid; fi
done
wait $pid || test $? = 137`

// runUntilKilled runs a repair command, and kills it when it begins any of the given phases. It
// returns the phases that the command has not reached. The command may pass several of them before
// the signal arrives.
func (e *environment) runUntilKilled(t *testing.T, command string, phases []string) (remaining []string) {
	answers := []string{"y"}
	if strings.Contains(command, "repair remove") {
		answers = []string{"m1", "y"}
	}
	if len(phases) > 0 {
		command = fmt.Sprintf(killScript, command, "] ("+strings.Join(phases, "|")+")")
	}
	out := e.runInTerminal(t, command, answers...)
	return slices.DeleteFunc(slices.Clone(phases), func(phase string) bool { return strings.Contains(out, "] "+phase) })
}
