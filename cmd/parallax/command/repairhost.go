package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/host"
)

// hostExitCodes ends the help of the commands that change a member's host.
const hostExitCodes = `

Exit codes:
  0  The step was performed, or had already been performed.
  2  The command line is invalid, or the step was not confirmed.
  3  The step was refused or failed. The output says why.`

// A hostSubcommandBuilder builds one of the repair commands that run on a
// member's host.
type hostSubcommandBuilder struct {
	cmd         *cobra.Command
	localSystem etcdclient.System
	host        host.Host

	// memberIDFlag and clusterTarget are nil if the command does not have those
	// flags.
	memberIDFlag  *string
	clusterTarget *etcdclient.Target

	// memberID is the parsed value of --id.
	memberID quorum.MemberID
}

// newHostSubcommandBuilder adds the confirmation flags to cmd.
func newHostSubcommandBuilder(
	cmd *cobra.Command, localSystem etcdclient.System, stdout io.Writer,
) *hostSubcommandBuilder {
	c := &hostSubcommandBuilder{
		cmd:         cmd,
		localSystem: localSystem,
		host:        host.Host{OS: host.LocalOS{RootDir: localSystem.RootDir}, Out: stdout},
	}
	c.host.ConfirmOptions.AddFlags(cmd.Flags())
	cmd.Args = rejectArgs
	return c
}

// addMemberFlags adds --id, and the flags that locate etcd on the host.
func (c *hostSubcommandBuilder) addMemberFlags() {
	c.memberIDFlag = c.cmd.Flags().String("id", "",
		"hexadecimal `ID` of the member, as printed by \"parallax repair next\"")
	c.host.AddFlags(c.cmd.Flags())
}

func (c *hostSubcommandBuilder) addConnectionFlags() {
	c.clusterTarget = &etcdclient.Target{}
	c.clusterTarget.AddFlags(c.cmd.Flags(), c.localSystem)
	c.host.Cluster = host.ClusterStatusClient{Target: c.clusterTarget}
}

func (c *hostSubcommandBuilder) addStartTimeoutFlag() {
	c.cmd.Flags().DurationVar(&c.host.StartTimeout, "start-timeout", host.DefaultStartTimeout,
		"how long to wait for etcd to serve requests after it has been started")
}

func (c *hostSubcommandBuilder) addAllowQuorumLossFlag() *bool {
	return c.cmd.Flags().Bool("allow-quorum-loss", false,
		"proceed even if the other voters are not known to be a quorum, so that the cluster may stop accepting writes")
}

// build returns the command, which validates its flags and then calls run.
func (c *hostSubcommandBuilder) build(run func(context.Context) error) *cobra.Command {
	c.cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := requireLinux(cmd, "run it on the host that the repair step names"); err != nil {
			return err
		}
		if c.memberIDFlag != nil && *c.memberIDFlag == "" {
			return cli.UsageErrorf(`--id is required; run "parallax repair next" to get the complete command`)
		}
		if c.memberIDFlag != nil && (c.memberID.UnmarshalText([]byte(*c.memberIDFlag)) != nil || c.memberID == 0) {
			return cli.UsageErrorf("--id: %s is not a member ID; pass the hexadecimal ID, not the name",
				endpoint.QuoteRedacted(*c.memberIDFlag))
		}
		if c.clusterTarget != nil {
			if err := c.clusterTarget.LoadConnectionSettings(); err != nil {
				return err
			}
		}
		return run(cmd.Context())
	}
	return c.cmd
}
