package command

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/server"
)

// newVersion returns the "parallax version" command.
func newVersion() *cobra.Command {
	var format string
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Print the version of Parallax and of Go",
		Args:  rejectArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if format == "json" {
				return cli.NewJSONEncoder(cmd.OutOrStdout(), "  ").Encode(server.ReadVersion())
			}
			_, err := fmt.Fprintln(cmd.OutOrStdout(), server.ReadVersion())
			return err
		},
	}
	addOutputFlag(cmd, &format, "form of the version", "text", "json")
	return cmd
}
