package autorepair

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRepair_RunsAsPrintedByDailyCheck pastes the repair from the journal of the shipped unit. That
// unit runs in a sandbox, and passes flags to "parallax check" that a repair does not have.
func TestRepair_RunsAsPrintedByDailyCheck(t *testing.T) {
	t.Parallel()
	e := startUnderSystemd(t)
	unit, err := os.ReadFile("../../../deploy/systemd/parallax-check.service")
	require.NoError(t, err)
	e.WriteFile(t, "/etc/systemd/system/parallax-check.service", string(unit))
	e.Install(t, "../../../deploy/systemd/parallax.yaml", "/etc/parallax/parallax.yaml")
	e.diverge(t)

	if _, err := e.Try(t, "systemctl start parallax-check"); err == nil {
		t.Fatal("the daily check passed, although m1 has diverged")
	}
	remove := e.WaitFor(t, "journalctl --identifier=parallax --output=cat | grep -o 'parallax repair remove.*'")

	rejoin := rejoinCommand.FindString(e.runInTerminal(t, remove, "m1", "y"))
	e.runInTerminal(t, rejoin, "y")
	e.assertRepaired(t)
}
