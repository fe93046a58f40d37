package diagnose

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/repairtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// diagnoseSimulated runs the command against a simulated cluster. It returns
// the printed plan, or nil if there is none, and all output including the
// error.
func diagnoseSimulated(t *testing.T, sim *simulation.Cluster) (plan *report.RepairPlan, output string) {
	t.Helper()
	var stdout, stderr strings.Builder
	err := clitest.Execute(t.Context(), Command(repairtest.New(t, sim).System(), &stdout, &stderr),
		"--output=json", "--duration=20s", "--verbose", "--endpoints="+strings.Join(sim.URLs()[:2], ","))
	if d := reporttest.Decode(t, stdout.String()).Diagnosis; d != nil {
		plan = d.Repair
	}
	return plan, fmt.Sprint(stdout.String(), stderr.String(), err)
}

// Under revision skew diagnose scans the keys twice. The second scan must not
// repeat a read that crashed a member in the first.
func TestDiagnose_SharesBreakerBetweenScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, 3)
		repairtest.Put(t, sim, "fatal")
		repairtest.InjectFault(t, sim, repairtest.SkippedEntry, sim.Members()[2])
		repairtest.Put(t, sim, "skipped")

		// A supervisor restarts the member whenever it exits.
		victim, crashes := sim.Members()[0], 0
		victim.CrashOnRead([]byte("fatal"))
		done, stopped := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(stopped)
			for running := true; running; {
				select {
				case <-done:
					running = false
				case <-time.After(500 * time.Millisecond):
				}
				if !victim.IsRunning() {
					crashes++
					victim.Start()
				}
			}
		}()
		plan, out := diagnoseSimulated(t, sim)
		close(done)
		<-stopped

		if !strings.Contains(out, "comparing keys again") {
			t.Fatalf("there was no second scan:\n%s", out)
		}
		if plan != nil {
			t.Errorf("diagnose suggests the step %q, which ends with another scan", plan.NextStep.Action)
		}
		if crashes != 1 {
			t.Errorf("the member crashed %d times, want once", crashes)
		}
		if !strings.Contains(out, "m1 disconnected while reading") {
			t.Errorf("the report does not name the member:\n%s", out)
		}
	})
}
