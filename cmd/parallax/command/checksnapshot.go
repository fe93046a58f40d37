package command

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// NewCheckSnapshot returns the "parallax check-snapshot" command.
func NewCheckSnapshot(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check-snapshot FILE...",
		Short: "Look for damage in snapshots, or compare them with other copies",
		Example: `  # Verify a backup
  parallax check-snapshot backup.db.gz

  # Compare it with the live cluster, and print the commands that restore it
  parallax check-snapshot backup.db --cluster --restore-commands

  # Compare snapshots of three members with each other, without connecting to
  # the cluster
  parallax check-snapshot m1.db m2.db m3.db

  # Compare the data directory of a stopped member with the running members
  parallax check-snapshot /var/lib/etcd --endpoints http://10.0.0.2:2379`,
		Long: `Each FILE is a snapshot or the data directory of a stopped member. A snapshot
may be compressed with gzip or zstd, or be the only database in a tar, tar.gz,
tar.zst or zip archive. The command verifies its checksum, pages and records. It
never modifies a file, and does not check the WAL of a data directory.

If you pass several files, they are compared with each other. With --cluster or
--endpoints, the command checks the members as "parallax check" does, and
compares a single file with them. Keys that have been written again and
compacted since a snapshot was taken cannot be compared, so they are only
counted.

Exit codes:
  0  Consistent or intact: the files show no damage, and nothing differs.
  1  Divergent: files or members have different data. Damaged: a file or a
     member has a fault that shows without a comparison.
  2  The command line is invalid.
  3  Inconclusive: something could not be compared, or there are no keys to
     compare.`,
	}

	var f checkFlags
	cmd.Flags().BoolVar(&f.PrintRestoreCommands, "restore-commands", false,
		"print the commands that restore the cluster from the snapshot, without running them; implies --cluster")
	f.addTo(cmd, localSystem)

	// addTo has registered --cluster as a hidden flag that is ignored, for compatibility with
	// etcdctl. This command gives it a meaning.
	clusterFlag := cmd.Flags().Lookup("cluster")
	clusterFlag.Usage = `compare the file with the cluster that "parallax check" would use; --endpoints implies this`
	clusterFlag.Hidden = false

	cmd.RunE = f.withMetrics(func(cmd *cobra.Command, paths []string) error {
		if err := cmp.Or(requireExistingFiles(paths), f.parse()); err != nil {
			return err
		}

		// Only the command line can ask for a comparison with the cluster. Endpoints from the
		// environment or the configuration file do not count.
		f.WithCluster = clusterFlag.Value.String() == "true" || f.PrintRestoreCommands ||
			cmd.Flags().Changed("endpoints")
		if f.WithCluster && len(paths) > 1 {
			return cli.UsageErrorf("--cluster, --endpoints and --restore-commands need a single snapshot; " +
				"omit them to compare several with each other")
		}
		return check.RunSnapshots(cmd.Context(), &f.Options, paths, stdout, stderr)
	})
	return cmd
}

// requireExistingFiles returns a usage error if args is empty or names a path that does not exist.
// Other errors, such as a denied permission, are reported when the file is opened.
func requireExistingFiles(args []string) error {
	if len(args) == 0 {
		return cli.UsageErrorf("no snapshot file was specified. Run \"parallax check-snapshot FILE\", " +
			"or use \"parallax check\" to compare the members of a live cluster")
	}
	for _, path := range args {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return cli.UsageErrorf("file %s does not exist; pass the path of a snapshot file or an etcd data directory",
				endpoint.QuoteRedacted(path))
		}
	}
	return nil
}
