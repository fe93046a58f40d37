package command

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// newBackUpMemberCommand returns the "parallax repair back-up-member" command.
func newBackUpMemberCommand(localSystem etcdclient.System, stdout io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:     "back-up-member --id ID",
		Short:   "On a member's host: copy the data of a member that is down",
		Example: `  sudo parallax repair back-up-member --id 67668cef63a7a658`,
		Long: `The command copies the member's data to DATA/copy.ID. If the data has not changed since, start-member
does not copy it again, which shortens a write outage.` + hostExitCodes,
	}, localSystem, stdout)
	c.addMemberFlags()
	return c.build(func(ctx context.Context) error { return c.host.BackUpMember(ctx, c.memberID) })
}
