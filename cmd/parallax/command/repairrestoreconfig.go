package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newRestoreConfigCommand returns the "parallax repair restore-config" command.
func newRestoreConfigCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:     "restore-config",
		Short:   "On a member's host: undo the temporary changes to etcd's manifest or unit",
		Example: `  sudo parallax repair restore-config`,
		Long: `With kubeadm, the command puts the original manifest back, which makes the kubelet restart etcd. It
refuses to run while the member is a learner, or if the other voters are not known to be a quorum.

With systemd, it removes Parallax's drop-in without restarting etcd. That is necessary only if
rejoin-member or start-member did not finish.` + hostExitCodes,
	}, localSystem, stdout)
	c.host.AddFlags(c.cmd.Flags())
	c.addConnectionFlags()
	c.addStartTimeoutFlag()
	allowQuorumLoss := c.addAllowQuorumLossFlag()
	return c.build(func(ctx context.Context) error { return c.host.RestoreOriginalConfig(ctx, *allowQuorumLoss) })
}
