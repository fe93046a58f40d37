package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newRejoinMemberCommand returns the "parallax repair rejoin-member" command.
func newRejoinMemberCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:   "rejoin-member --id ID",
		Short: "On a member's host: start etcd as a learner with an empty data directory",
		Example: `  # Start the learner that "parallax repair next" has added.
  sudo parallax repair rejoin-member --id 8211f1d0f64f3269 --endpoints http://10.0.0.2:2379`,
		Long: `The command starts etcd with the settings that make it join the existing cluster, and waits until it
responds. Data that a removed member has left behind is moved aside first. The data of a current
member is never moved.

The settings are temporary. With systemd, the command removes them as soon as etcd runs. With
kubeadm, run restore-config after the learner has been promoted. If a script starts etcd, the
command prints the settings for you to make.` + hostExitCodes,
	}, localSystem, stdout)
	c.addMemberFlags()
	c.addConnectionFlags()
	c.addStartTimeoutFlag()
	keepConfig := c.cmd.Flags().Bool("keep-config", false,
		"start etcd with its settings as they are, because you have configured it to join the cluster")
	return c.build(func(ctx context.Context) error { return c.host.RejoinMember(ctx, c.memberID, *keepConfig) })
}
