package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/check/collect"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// NewCollect returns the "parallax collect" command.
func NewCollect(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	opts := collect.Options{BytesPerSecond: collect.DefaultBytesPerSecond}
	cmd := &cobra.Command{
		Use:   "collect DIR",
		Short: "Save snapshots and diagnostics from every member",
		Example: `  # On a Kubernetes control plane node, save a bundle before you repair the cluster.
  sudo parallax collect /var/tmp/etcd-incident

  # Anywhere else, pass one endpoint. Parallax discovers the other members.
  parallax collect --endpoints https://10.0.0.1:2379 \
    --cacert ca.crt --cert client.crt --key client.key /var/tmp/etcd-incident

  # Compare the saved snapshots later, on any host.
  parallax check-snapshot /var/tmp/etcd-incident`,
		Long: `Save a diagnostic bundle in DIR, so that you can investigate an incident after the repair.
The most short-lived data is saved first:

  1. Each member's status, alarms, member list, leases, version and metrics.
  2. The divergence log and the divergent keys of a running Parallax instance, if --admin is set.
  3. A snapshot of each member. A member's database may grow while it sends the snapshot.
  4. The result of comparing all keys, as "parallax check" does (check.json). Keys are read only
     while the cluster can spare a voter, unless you pass --force.

The bundle contains every secret in the cluster, so only its owner can read it. A snapshot is
saved only if the free disk space is at least twice its size. This command never modifies your
data. If etcd has authentication enabled, snapshots require the root role.

Run the same command again to resume an interrupted collection, or to add a member that was
unreachable. Files that are already saved are kept, so use a new directory for each incident.
If DIR already holds a complete bundle, the new one is saved in DIR-2. The file manifest.json
lists each file with its checksum, or with the reason why it is missing.

The exit code shows only whether the bundle is complete. The status in the output is the result
in check.json, except that an incomplete bundle is never reported as consistent.

Exit codes:
  0  The bundle is complete, whether or not the members are consistent.
  2  The command line is invalid, or DIR cannot be used.
  3  The bundle is incomplete, or the cluster is unreachable.`,
	}
	cmd.Flags().Var(config.ByteSizeValue(&opts.BytesPerSecond, 0), "rate",
		"maximum amount of data to read from a member per second, or 0 for no limit")
	cmd.Flags().StringSliceVar(&opts.AdminURLs, "admin", nil,
		"admin URL of a running Parallax instance whose divergence log is added to the bundle "+
			"(http://HOST:PORT or unix:///PATH); if you list several, the first that responds is used")
	addOutputFlag(cmd, &opts.OutputFormat, "output format", "text", "json")
	opts.AddFlags(cmd.Flags(), localSystem)
	addForceFlag(cmd, &opts.Force)

	cmd.Args = func(_ *cobra.Command, args []string) error {
		if len(args) != 1 || args[0] == "" {
			return cli.UsageErrorf("expected exactly one directory to save the bundle in: parallax collect DIR")
		}
		return nil
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return collect.Run(cmd.Context(), &opts, args[0], stdout, stderr)
	}
	return cmd
}
