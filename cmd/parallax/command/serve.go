package command

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server"
)

// newServe returns the "parallax serve" command.
func newServe(environ []string, stdout io.Writer, stderr *server.AsyncWriter) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Monitor a cluster continuously, optionally as a proxy",
		Example: `  # Monitor a cluster without handling any client traffic.
  parallax serve --endpoints http://10.0.0.1:2379

  # Also act as a proxy, and protect its clients from a divergent member.
  parallax serve --listen-client-urls http://127.0.0.1:23790 \
    --endpoints http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379

  # Read the settings from a file.
  parallax serve --config /etc/parallax/parallax.yaml`,
		Long: `Parallax compares the members in the background and reports the results on its
status page (http://127.0.0.1:23791 by default), in metrics and in the
divergence log. It writes the divergence log to stdout as one JSON object per
line, and all other log messages to stderr. On a terminal, it prints both as
log messages.

With --listen-client-urls, Parallax also relays client connections to etcd, and
holds each response until a majority of the members confirms it. List every
member in --endpoints, or set --failover-to-discovered. Otherwise, clients reach
the other members only if a listed member diverges. A member on the same host is
preferred.

Authentication:
  --user and --password-file are used only for Parallax's own requests. They are
  never applied to clients, which log in to etcd with their own credentials.
  However, etcd sees the certificate in --cert on all relayed connections,
  instead of the client's certificate.

Configuration:
  You can also set a flag such as --max-connections with an environment variable
  (PARALLAX_MAX_CONNECTIONS) or in the --config file (max-connections: 2000).
  Flags take precedence, followed by PARALLAX_ variables, the file, and
  etcdctl's ETCDCTL_ variables. Run "parallax config print" to see the result.
  Certificate files are reloaded when they change.

Signals:
  SIGTERM, SIGINT  Shut down gracefully. A second signal stops Parallax at once.
  SIGHUP           Reload the configuration and reopen the divergence log. These
                   options take effect, and all others require a restart:
                     ` + strings.Join(config.ReloadableOptions(), "\n                     ") + `

Exit codes:
  0  Parallax shut down gracefully.
  1  Parallax failed to start or to keep running, for the reason on stderr.
  2  The command line or the configuration is invalid.`,
		Args: rejectArgs,
	}

	addServeFlags(cmd)

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := requireLinux(cmd, `run it on a Linux host or in a container, or use "parallax check"`); err != nil {
			return err
		}

		// Pass a function, because the server loads the configuration again on SIGHUP.
		loadConfig := func() (*config.Config, error) { return config.Load(cmd.Flags(), environ) }
		return server.Run(cmd.Context(), loadConfig, stdout, stderr)
	}
	return cmd
}

// addServeFlags adds the flags of the serve command to cmd. It also sets up
// their help, and shell completion for their values.
func addServeFlags(cmd *cobra.Command) {
	config.RegisterFlags(cmd.Flags())
	cmd.SetUsageFunc(printGroupedUsage)
	cmd.Flags().VisitAll(func(flag *pflag.Flag) {
		// The type name of an enum flag lists its values, as in "text|json".
		if values := strings.Split(flag.Value.Type(), "|"); len(values) > 1 {
			// Registration fails only for an unknown flag or a duplicate.
			_ = cmd.RegisterFlagCompletionFunc(flag.Name,
				cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
		}
	})
}

// commonServeFlags names the flags that most installations set.
var commonServeFlags = []string{
	"endpoints", "cacert", "cert", "key",
	"listen-client-urls", "cert-file", "key-file", "trusted-ca-file", "client-cert-allowed-cn",
	"state-dir", "config",
}

// printGroupedUsage prints the usage of a command that has the flags of serve. It starts with the
// common flags, and groups the rest as the configuration reference does.
func printGroupedUsage(cmd *cobra.Command) error {
	var b strings.Builder
	isListed := make(map[string]bool)
	list := func(flag *pflag.Flag) {
		if !flag.Hidden && !isListed[flag.Name] {
			isListed[flag.Name] = true
			b.WriteString(describeFlag(flag))
		}
	}

	fmt.Fprintf(&b, "Usage:\n  %s\n\nExamples:\n%s\n\nCommon flags:\n", cmd.UseLine(), cmd.Example)
	for _, name := range commonServeFlags {
		list(cmd.Flags().Lookup(name))
	}
	for _, section := range config.Default().FlagSections() {
		fmt.Fprintf(&b, "\n%s:\n", section.Name())
		section.VisitAll(list)
	}

	// Flags such as --help and --output are not configuration options, so they have no section.
	b.WriteString("\nOther flags:\n")
	cmd.Flags().VisitAll(list)

	_, err := io.WriteString(cmd.OutOrStderr(), b.String())
	return err
}

// describeFlag returns the help for a flag, with the description below the name. Beside names as
// long as --insecure-skip-tls-verify, pflag's layout would leave only a narrow column.
func describeFlag(flag *pflag.Flag) string {
	valueName, usage := pflag.UnquoteUsage(flag)
	heading := "--" + flag.Name
	if flag.Shorthand != "" {
		heading = "-" + flag.Shorthand + ", " + heading
	}
	if flag.Value.Type() != "bool" {
		heading += " " + valueName
	}
	if !slices.Contains([]string{"", "false", "[]"}, flag.DefValue) {
		heading += " (default: " + flag.DefValue + ")"
	}

	const indent = "      "
	text := heading + "\n" + report.WrapSentences(usage, helpWidth-len(indent))
	return "  " + strings.ReplaceAll(text, "\n", "\n"+indent) + "\n"
}
