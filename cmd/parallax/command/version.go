package command

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/server"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// newVersion returns the "parallax version" command.
func newVersion() *cobra.Command {
	var format string
	cmd := &cobra.Command{
		Use:     "version",
		Short:   "Print the version of Parallax",
		Example: "  parallax version\n  parallax version -o json",
		Long:    "The output includes the version of Go. JSON output adds the platform.",
		Args:    rejectArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if format == "json" {
				return escape.WriteJSON(cmd.OutOrStdout(), server.ReadVersion())
			}
			_, err := fmt.Fprintln(cmd.OutOrStdout(), server.ReadVersion())
			return err
		},
	}
	addOutputFlag(cmd, &format, "output format", "text", "json")
	return cmd
}
