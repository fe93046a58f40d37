package command

import (
	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// newConfig returns the "parallax config" command, whose subcommand
// "print" validates and prints the effective configuration of serve.
func newConfig(environ []string) *cobra.Command {
	const example = `  # Validate a configuration file and print the resulting settings.
  parallax config print --config /etc/parallax.yaml`
	cmd := asCommandGroup(&cobra.Command{
		Use:     "config",
		Short:   `Validate and print the configuration of "parallax serve"`,
		Example: example,
	})

	printCmd := &cobra.Command{
		Use:   "print",
		Short: `Print the configuration that "parallax serve" would use`,
		Example: example + `

  # On a control plane node, save the detected etcd settings to a file.
  sudo parallax config print > parallax.yaml`,
		Long: `This command combines flags, environment variables and the configuration file in
the same way as "parallax serve", but does not connect to etcd. The output is
YAML (or JSON with -o json) that you can pass to --config. Passwords are never
printed.

If the configuration is invalid, the command lists all errors and exits with
code 2.`,
		Args: rejectArgs,
	}

	var format string
	addOutputFlag(printCmd, &format, "output format; text is YAML", "text", "json")
	addServeFlags(printCmd)

	printCmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, err := config.Load(cmd.Flags(), environ)
		if err != nil {
			return err
		}

		// Warnings go to stderr, so that stdout can be saved as a configuration file.
		for _, warning := range cfg.Warnings {
			cmd.PrintErrln("warning: " + warning)
		}
		if cfg.Password != "" {
			cmd.PrintErrln("warning: the password is omitted from the output; " +
				"set password-file to use this configuration on its own")
		}

		if format == "text" {
			return cfg.Print(cmd.OutOrStdout())
		}
		values, err := cfg.OptionValues()
		if err != nil {
			return err
		}
		return escape.WriteJSON(cmd.OutOrStdout(), values)
	}

	cmd.AddCommand(printCmd)
	return cmd
}
