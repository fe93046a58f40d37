package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/host"
)

// newStartMemberCommand returns the "parallax repair start-member" command.
func newStartMemberCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:   "start-member --id ID",
		Short: "On a member's host: copy its data, and start etcd with it",
		Example: `  # Start a member that is down, or undo stop-member.
  sudo parallax repair start-member --id 67668cef63a7a658 --endpoints http://10.0.0.2:2379`,
		Long: `The command first copies the member's data to DATA/copy.ID, because the leader may overwrite it with
a snapshot. It moves back the data that stop-member has moved aside, starts etcd, and waits until
etcd responds or is waiting for a quorum.

Start a member only when "parallax repair next" says so. While a divergent member is the leader, the
started member may receive its data.` + hostExitCodes,
	}, localSystem, stdout)
	c.addMemberFlags()
	c.addConnectionFlags()
	c.addStartTimeoutFlag()
	var o host.StartOptions
	c.cmd.Flags().BoolVar(&o.SkipCorruptCheck, "skip-corrupt-check", false,
		"temporarily disable etcd's initial corruption check; with kubeadm, restore-config enables it again")
	c.cmd.Flags().BoolVar(&o.SkipDataBackup, "skip-copy", false,
		"do not copy the data, because you have copied it yourself")
	return c.build(func(ctx context.Context) error { return c.host.StartMember(ctx, c.memberID, o) })
}
