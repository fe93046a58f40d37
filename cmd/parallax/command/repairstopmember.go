package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newStopMemberCommand returns the "parallax repair stop-member" command.
func newStopMemberCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:   "stop-member --id ID",
		Short: "On a member's host: stop etcd and move its data aside",
		Example: `  # Show what would change.
  sudo parallax repair stop-member --id 67668cef63a7a658 --dry-run`,
		Long: `The command stops etcd, keeps it stopped across reboots, and renames DATA/member to DATA/member.ID.
A separate WAL directory is renamed in the same way. Nothing is deleted, and start-member undoes the
step.

With kubeadm, etcd's manifest is moved to /etc/kubernetes/parallax-repair, and crictl is required.
With systemd, a drop-in keeps the unit from starting.

The command refuses to run if the data on this host belongs to another member, or if the other
voters are not known to be a quorum.` + hostExitCodes,
	}, localSystem, stdout)
	c.addMemberFlags()
	c.addConnectionFlags()
	allowQuorumLoss := c.addAllowQuorumLossFlag()
	return c.build(func(ctx context.Context) error { return c.host.StopMember(ctx, c.memberID, *allowQuorumLoss) })
}
