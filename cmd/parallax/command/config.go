package command

import (
	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
)

// newConfig returns the "parallax config" command, whose subcommand
// "print" validates and prints the effective configuration of serve.
func newConfig(environ []string) *cobra.Command {
	cmd := asCommandGroup(&cobra.Command{Use: "config", Short: "Look at the configuration"})
	printCmd := &cobra.Command{
		Use:   "print",
		Short: "Print the configuration that serve would use, as YAML",
		Long: `Print the configuration that "parallax serve" with the same flags, environment and file would use.
What is printed is a YAML file for --config.
Nothing is started, so this also checks a configuration: exit code 2 if it is wrong.`,
		Example: `  parallax config print --config /etc/parallax.yaml`,
		Args:    rejectArgs,
	}
	addServeFlags(printCmd)
	printCmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, err := config.Load(cmd.Flags(), environ)
		if err != nil {
			return err
		}
		for _, warning := range cfg.Warnings {
			cmd.PrintErrln("warning: " + warning)
		}
		return cfg.Print(cmd.OutOrStdout())
	}
	cmd.AddCommand(printCmd)
	return cmd
}
