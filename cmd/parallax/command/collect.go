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
func NewCollect(system etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	opts := collect.Options{BytesPerSecond: collect.DefaultBytesPerSecond}
	cmd := &cobra.Command{
		Use:   "collect DIR",
		Short: "Keep what every member holds, before anything is repaired",
		Long: `Keep what every member holds in a folder, before anything is repaired: what is lost first comes first.

  1. of each member its status with its alarms, its own member list, leases, version and metrics: some seconds
  2. the incident, with --admin: the divergence log of a Parallax, and the keys that differ
  3. of each member a snapshot of its database, one after the other, at --rate. Until it is through,
     that member cannot use freed space again
  4. a check of all keys, as by "parallax check"

manifest.json has a checksum of each file, and why one is missing. "parallax check-snapshot DIR" compares the snapshots with
each other: offline, and on any machine. What was taken is never taken again. So the same command goes on where it was
cut off, and fetches a member that was away. Once all is there, it begins anew in DIR-2. Use a folder for each
incident: a snapshot that is older than the damage does not show it.

The folder holds ALL SECRETS of the cluster: its files are for their owner alone, and a folder of another user is
refused. A snapshot is taken only where as much again stays free on the disk. The members are only read; with --user,
a login appends an entry to the raft log. Snapshots want the root role where etcd's authentication is on.

ENVIRONMENT
  What is not given as a flag is taken from ETCDCTL_ENDPOINTS and its like, as by "parallax check".

EXIT CODES
  0  all of it is there
  2  the command line is wrong
  3  something is missing: the last line says what`,
		Example: `  parallax collect --endpoints https://10.0.0.1:2379 --cacert ca.crt \
    --cert client.crt --key client.key /var/tmp/evidence-monday
  parallax check-snapshot /var/tmp/evidence-monday`,
	}
	cmd.Flags().Var(config.ByteSizeValue(&opts.BytesPerSecond, 0), "rate",
		"how much is read from a member in a second at most; 0: as much as it sends")
	cmd.Flags().StringSliceVar(&opts.AdminURLs, "admin", nil,
		"admin address of a Parallax that has the incident, http://127.0.0.1:PORT or unix:///PATH; of several the "+
			"first that answers")
	opts.AddFlags(cmd.Flags(), system)

	cmd.Args = func(_ *cobra.Command, args []string) error {
		if len(args) != 1 || args[0] == "" {
			return cli.UsageErrorf("name one folder for the evidence: parallax collect DIR")
		}
		return nil
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return collect.Run(cmd.Context(), &opts, args[0], stdout, stderr)
	}
	return cmd
}
