package command

import (
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/next"
)

// NewRepairNext returns the "parallax repair next" command.
func NewRepairNext(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	var o next.Options
	cmd := &cobra.Command{
		Use:   "next",
		Short: "Perform the next step, or print the command to run on a member's host",
		Example: `  # On a Kubernetes control plane node, find etcd and begin or continue its repair.
  sudo parallax repair next

  # Anywhere else, pass one endpoint. Parallax discovers the other members.
  parallax repair next --endpoints https://10.0.0.1:2379 \
    --cacert ca.crt --cert client.crt --key client.key

  # Confirm that you have performed step 3, whose effect Parallax cannot observe.
  sudo parallax repair next --done 3`,
		Long: `Compare the members, and carry out one step of the plan that "parallax diagnose" shows. If the step
uses etcd's API, Parallax describes it, asks for confirmation, checks that the plan has not changed,
performs it, and waits for the result. If the step has to be done on a member's host, Parallax prints
the command to run there. With authentication enabled, the etcd user needs the root role.

Run this command again after each step, on the same host and as the same user, until it reports that
the repair is complete. It is safe to interrupt it at any point.

The progress of the repair is saved in a subdirectory of --state-dir that is named after the cluster
ID. That subdirectory also receives a snapshot, which contains all of the cluster's secrets.

Exit codes:
  0  A step was performed or printed, or there is nothing left to repair.
  2  The command line is invalid, or the step was not confirmed.
  3  The repair is blocked, or the step failed. The output says why.`,
		Args: rejectArgs,
	}
	o.Confirm.AddFlags(cmd.Flags())
	cmd.Flags().IntVar(&o.DoneStepNumber, "done", 0,
		"`number` of the step that you have performed, if Parallax cannot observe its effect; with this flag, "+
			"the command never changes the cluster")
	cmd.Flags().StringSliceVar(&o.StoppedMembers, "stopped", nil,
		"IDs of members that you have confirmed are stopped and will not restart automatically")
	addOutputFlag(cmd, &o.OutputFormat, "output format", "text", "json")
	o.AddFlags(cmd.Flags(), localSystem)
	addForceFlag(cmd, &o.Force)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if cmd.Flags().Changed("done") && o.DoneStepNumber < 1 {
			return cli.UsageErrorf("--done must be the number of a step, but is %d", o.DoneStepNumber)
		}
		if input := cmd.InOrStdin(); input != os.Stdin {
			// A test has replaced standard input. Read confirmations from the
			// replacement.
			o.Confirm.Input = input
		}
		return next.Run(cmd.Context(), &o, stdout, stderr)
	}
	return cmd
}
