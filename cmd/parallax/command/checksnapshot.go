package command

import (
	"errors"
	"io"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// NewCheckSnapshot returns the "parallax check-snapshot" command.
func NewCheckSnapshot(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check-snapshot FILE...",
		Short: "Verify snapshot files, or compare them with each other or with a cluster",
		Example: `  # Verify a backup and compare it with the live cluster
  parallax check-snapshot backup.db

  # List the changes that restoring the backup would undo, and print the restore commands
  parallax check-snapshot backup.db --changes --restore-commands

  # Compare snapshots of three members with each other, without connecting to the cluster
  parallax check-snapshot m1.db m2.db m3.db

  # Compare the data directory of a stopped member with the running members
  parallax check-snapshot /var/lib/etcd --force`,
		Long: `The command verifies the checksum and structure of each file, and then compares the keys. The files
are never modified.

Each FILE is a snapshot or the data directory of a stopped member. Extract or decrypt archived
backups first.

A single file is compared with the live cluster. Keys that have changed since the snapshot was taken
are compared at the snapshot's revision, unless the cluster has compacted that revision. The
cluster's keys are read only while it can spare a voter, unless you pass --force.

Several files are compared with each other, without connecting to a cluster. Each pair is compared
at the latest revision that both contain. If the files come from different clusters, only their
current values are compared.

You can also pass a directory written by "parallax collect". It records that the snapshots were
taken together, so Parallax can confirm differences that a restore between two snapshots might
otherwise explain.

Exit codes:
  0  Consistent: the files are intact, and nothing differs.
  1  Divergent: files or members have different data, or a file is damaged.
  2  The command line is invalid.
  3  Inconclusive: something could not be compared, or there are no keys to compare.`,
	}
	var f checkFlags
	cmd.Flags().BoolVar(&f.ListChanges, "changes", false,
		"list the keys that have changed in the cluster since the snapshot was taken, up to --limit")
	cmd.Flags().BoolVar(&f.PrintRestoreCommands, "restore-commands", false,
		"print the commands that restore the cluster from the snapshot, without running them")
	f.addTo(cmd, localSystem)
	addForceFlag(cmd, &f.Force)

	cmd.Args = requireExistingFiles
	cmd.RunE = func(cmd *cobra.Command, paths []string) error {
		if err := f.parse(); err != nil {
			return err
		}
		return check.RunSnapshots(cmd.Context(), &f.Options, paths, stdout, stderr)
	}
	return cmd
}

// requireExistingFiles requires one or more arguments that all exist as files or
// directories.
func requireExistingFiles(_ *cobra.Command, args []string) error {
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
