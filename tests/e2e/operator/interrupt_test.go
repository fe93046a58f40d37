package operator

import (
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestOperator_EndsRepairThatIsKilledInEveryPhase kills the repair at the start of each phase, and
// then runs only what a check on the member's host prints. The operator has forgotten the earlier
// commands, including the rejoin that the removal prints.
func TestOperator_EndsRepairThatIsKilledInEveryPhase(t *testing.T) {
	t.Parallel()
	phases := []string{
		"Save a snapshot of a kept", "Test that the data fits", "Save a snapshot of m3", "Wait for you to stop",
		"Compare all keys on m", "List the writes", "Remove m3", "Compare all keys on the voters", "Add m3",
		"Wait for you to start", "Compare all keys again",
	}
	for name, description := range map[string]string{
		"with the snapshot warning": "3.6 [ok* ok divergent] grown",
		"without the warning":       "3.6 [ok* ok divergent]",
	} {
		t.Run(name, func(t *testing.T) {
			hasWarning := strings.HasSuffix(description, "grown")
			if !hasWarning {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			s := createSituation(t, description)
			s.knowsNoFault = true
			target := s.hosts()[2]

			var output string
			for _, phase := range phases {
				switch {
				case phase == "Save a snapshot of m3" && !hasWarning:
				case strings.Contains(output, "] "+phase):
					t.Logf("The last command had reached %q before the signal arrived.", phase)
				default:
					output = s.continueUntilKilled(target, "] "+phase)
				}
			}
			s.Follow(target.Member, s.typed("check"))
			s.AssertHealthy()
		})
	}
}

// continueUntilKilled follows the steps of a check on h, and kills the repair when it prints line. A
// removal that ends without printing line is followed by another check. It returns the output that
// the command printed after line.
func (o *Operator) continueUntilKilled(h *host, line string) string {
	for range 2 {
		r, _ := o.Report(h.Member, o.typed("check"))
		v := &visit{Operator: o, here: h, report: r}
		for _, step := range r.NextSteps {
			switch {
			case !v.holds(step) || (step.Action == "" && step.Command == ""):
			case step.Action == report.ActionRepair || step.Action == report.ActionRejoin:
				c := o.Command(h.Member, step.Command)
				if step.Action == report.ActionRepair && !strings.Contains(c.Line, "--data-dir") {
					c.Line += " --data-dir=" + h.DataDir // as the step asks
				}

				// The command may print its next instruction before the signal arrives. The operator
				// no longer reacts to it.
				c.Reactions[line] = func() {
					require.NoError(o.T, c.Process.Signal(syscall.SIGKILL))
					clear(c.Reactions)
				}
				if _, rest, found := strings.Cut(c.Run().Output, line); found {
					return rest
				}
				require.Zero(o.T, c.ExitCode, "the exit code of a command that a check has printed")
			case step.Action == report.ActionMoveClients || step.Action == report.ActionMoveLeader:
				v.take(step)
			default:
				o.Fatalf("the repair does not continue, because of the step %+v", step)
			}
		}
	}
	o.Fatalf("no command has printed %q", line)
	return ""
}

// A check that lists only the member under repair must lead to the rejoin, and not to a recovery of
// the quorum.
func TestOperator_FindsRejoinFromStoppedMember(t *testing.T) {
	t.Parallel()
	s := createSituation(t, "3.6 [ok* ok divergent]")
	target := s.hosts()[2]
	r, _ := s.Report(target.Member, s.typed("check"))
	s.remove(target, s.StepWith(r, report.ActionRepair).Command)
	s.toRejoin = nil

	s.Follow(target.Member, "parallax check --endpoints="+target.ClientURL+" "+strings.Join(s.tlsFlags(), " "))
	require.NotContains(t, s.actions, string(report.ActionRecoverQuorum))
	s.AssertHealthy()
}
