package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// NewRepair returns the "parallax repair" command with its subcommands.
func NewRepair(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	cmd := asCommandGroup(&cobra.Command{
		Use:   "repair",
		Short: "Carry out the repair plan, one confirmed step at a time",
		Example: `  # Show the finding and the repair plan. This changes nothing.
  sudo parallax diagnose

  # Perform the next step, or print the command to run on a member's host.
  sudo parallax repair next`,
		Long: `A repair replaces each divergent member with a new one that copies its data from the leader. Run
"parallax repair next" repeatedly, always on the same host. It tells you when to run one of the
other commands, and on which host.

Each step describes what it will change, the risk and the rollback, and then asks for confirmation.
It is safe to interrupt a step or to run it again. No step deletes a data directory.`,
	})
	cmd.AddCommand(
		NewRepairNext(localSystem, stdout, stderr),
		newStopMemberCommand(localSystem, stdout),
		newRejoinMemberCommand(localSystem, stdout),
		newStartMemberCommand(localSystem, stdout),
		newBackUpMemberCommand(localSystem, stdout),
		newInspectMemberCommand(localSystem, stdout, stderr),
		newRestoreConfigCommand(localSystem, stdout),
		newStopKubeControllersCommand(localSystem, stdout),
		newStartKubeControllersCommand(localSystem, stdout),
		NewLostKeys(localSystem, stdout, stderr),
	)
	return cmd
}
