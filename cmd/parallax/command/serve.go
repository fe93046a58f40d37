package command

import (
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/server"
)

// newServe returns the "parallax serve" command.
func newServe(environ []string, stdout io.Writer, stderr *server.AsyncWriter) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Relay clients to the members, and check what the members hold",
		Long: `Relay clients to the members, and check what the members hold.

Without --listen-client-urls it serves no clients and only observes. Then, without --endpoints and options of TLS, it
takes the etcd that the kube-apiserver of this node uses, or its own, and warns that it did: for a service, write down
what "parallax config print" shows.

CONFIGURATION
  Each flag is also an environment variable (--max-connections is PARALLAX_MAX_CONNECTIONS) and a key of the YAML file
  that --config names (max-connections: 2000). A flag goes before the environment, the environment before the file,
  and the file before the variables of etcdctl (ETCDCTL_ENDPOINTS, …). A variable of Parallax that is set to nothing
  counts as set. Lists are written with commas, in the file also as YAML sequences. Everything that is wrong is listed
  at once, and nothing is started then; an option that does nothing is a warning. "parallax config print" shows what
  holds in the end.

SIGNALS
  SIGHUP             reads the configuration again; a bad one changes nothing,
                     and a change of anything but these needs a restart:
    ` + strings.Join(config.ReloadableOptions(), ", ") + `
  SIGTERM, SIGINT    stop in order: clients within --shutdown-timeout, then the logs within seconds;
                     a second one ends at once

OUTPUT
  stdout   the divergence log, a line of JSON for each change (unless --divergence-log names a file), and nothing else
  stderr   the operational log

EXIT CODES
  0    stopped in order
  1    could not be done, and why is on stderr
  2    the command line or the configuration is wrong`,
		Example: `  parallax serve --listen-client-urls http://127.0.0.1:23790 \
    --endpoints http://10.0.0.1:2379,http://10.0.0.2:2379
  parallax serve --config /etc/parallax.yaml`,
		Args: rejectArgs,
	}
	addServeFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		loadConfig := func() (*config.Config, error) { return config.Load(cmd.Flags(), environ) }
		return server.Run(cmd.Context(), loadConfig, stdout, stderr)
	}
	return cmd
}

// addServeFlags adds the flags of the serve command to cmd. It also sets up
// shell completion for their values.
func addServeFlags(cmd *cobra.Command) {
	config.RegisterFlags(cmd.Flags())
	cmd.Flags().VisitAll(func(flag *pflag.Flag) {
		// The type name of an enum flag lists its values, as in "text|json".
		if values := strings.Split(flag.Value.Type(), "|"); len(values) > 1 {
			// Registration fails only for an unknown flag or a duplicate.
			_ = cmd.RegisterFlagCompletionFunc(flag.Name,
				cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
		}
	})
}
