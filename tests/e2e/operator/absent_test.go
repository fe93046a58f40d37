package operator

import (
	"fmt"
	"os/exec"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// A member whose syncs take three seconds looks either unreachable or lagging, so the actions vary,
// and the case is not in the model's sample.
func TestOperator_FindsSlowDisk(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	t.Parallel()
	o := Start(t, Layout{})
	o.MakeLeader(o.Members[0])
	o.StartClients(busy)
	pids := o.PIDs()

	slow := o.hosts()[2]
	strace := exec.CommandContext(t.Context(), "strace", "-f", "-p", fmt.Sprint(slow.PID()), "-e", "signal=none",
		"-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=3000000")
	require.NoError(o.T, strace.Start())
	t.Cleanup(func() { _ = strace.Wait() })
	slow.fixDisk = func() { require.NoError(o.T, strace.Process.Kill()) }
	slow.awaitLog("slow fdatasync")

	// A check can pass if the member happens to respond between two syncs.
	harness.Eventually(t, "the steps to lead to the disk", func() bool {
		o.Follow(o.Members[0], o.typed("check"))
		return slow.fixDisk == nil
	})
	o.AssertHealthy()
	if !slices.Equal(o.PIDs(), pids) {
		t.Error("a member was restarted")
	}
}

func TestOperator_DropsRepairWithoutSuccessor(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	s := createSituation(t, "3.6 [ok* ok gone-removed]")
	s.gone[0].isUnlisted = true

	s.hostOf[s.here].mustRun("cd " + defaultRepairDir + " && mv manual-m3.json manual-m3.dropped")
	s.Follow(s.here, s.typed("check"))
	if len(s.actions) > 0 {
		t.Errorf("got the actions %q, want none", s.actions)
	}
	s.AssertHealthy()
}

// If the successor joins first, the removal sees four voters, and expects the cluster to have five.
func TestOperator_EndsRepairWhoseSuccessorJoinedFirst(t *testing.T) {
	t.Parallel()
	s := createSituation(t, "3.6 [ok* ok ok gone-removed]")
	s.gone[0].isUnlisted = true

	r, _ := s.Report(s.here, s.typed("check"))
	require.NotEmpty(t, r.NextSteps)
	require.Equal(t, report.IfComplete, r.NextSteps[0].Condition)
	s.hostOf[s.here].mustRun(r.NextSteps[0].Command)

	s.Follow(s.here, s.typed("check"))
	require.Empty(t, s.actions)
	s.AssertMembers(3, 0)
	s.AssertHealthy()
}
