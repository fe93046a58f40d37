package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/lostwrites"
)

// NewLostWrites returns the "parallax repair lost-writes" command.
func NewLostWrites(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	opts := lostwrites.Options{MaxReadBytesPerSecond: database.DefaultBytesPerSecond}
	cmd := &cobra.Command{
		Use:   "lost-writes",
		Short: "List the writes that only the replaced member had",
		Example: `  # Compare a copy of a member's data directory with the member m1, and save the
  # lost values.
  parallax repair lost-writes --file /backup/etcd --keep m1 \
    --save-values lost.jsonl`,
		Long: `A divergent member can acknowledge writes that the other members reject. This
command lists every value and deletion in that member's history that is not in
the history of the kept members, even if a later write has overwritten it.
Revision numbers are ignored. The command never modifies your data: only the
owner of a key can decide whether a lost value is still needed. A listed
write was not necessarily acknowledged: its client may have been told that it
failed.

"parallax repair remove" lists these writes itself if it can read the old data.
Use this command if that data is on another host, or to list the keys again.
After a restore, pass the file that you restored as --snapshot.

Run this command right after the member stops. When the kept members compact
their history, which Kubernetes does every five minutes, writes that they have
since overwritten can only be listed as unconfirmed. The snapshot that the
repair saved narrows that list. An old value that both sides have evidently had
and overwritten is saved, but not listed. Values that the replaced member itself
has overwritten and compacted cannot be listed. If etcd was killed, its last
writes may be only in its write-ahead log; the command detects that, but does
not list them.

The kept member is read through a snapshot, which requires the root role if
authentication is enabled. With --save-values, that snapshot is stored in
$TMPDIR (default /var/tmp) while the command runs.

Exit codes:
  0  No lost writes were found.
  1  Keys are listed.
  2  The command line is invalid.
  3  The comparison is incomplete, so the list may be missing some keys.`,
	}

	flags := cmd.Flags()
	flags.StringVar(&opts.WALDir, "wal-dir", "", "WAL `directory` of the replaced member, if it is outside --file")
	flags.StringVar(&opts.ReplacedDatabasePath, "file", "",
		"data directory, database file or snapshot of the replaced member")
	flags.StringVar(&opts.Keep, "keep", "", "name or ID of a `member` whose data is kept")
	flags.StringVar(&opts.EarlierSnapshotPath, "snapshot", "",
		"earlier snapshot of a kept member, which supplies history that has since been compacted")
	flags.StringVar(&opts.ValuesOutputPath, "save-values", "",
		"new file, readable only by its owner, that receives each lost write as a line of JSON, with the value "+
			"that the cluster kept; keys and values are in base64 and are not redacted")
	flags.Var(config.ByteSizeValue(&opts.MaxReadBytesPerSecond, 0), "rate",
		"maximum amount of data to read from a member per second, or 0 for no limit")
	addMemoryFlag(cmd, &opts.MaxMemoryBytes)
	flags.BoolVarP(&opts.Verbose, "verbose", "v", false, "list all keys instead of the first 20")
	addOutputFlag(cmd, &opts.OutputFormat, "output format", "text", "json")
	opts.RedactionFlags.AddFlags(flags)
	opts.Target.AddFlags(flags, localSystem)

	cmd.Args = rejectArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if opts.ReplacedDatabasePath == "" || opts.Keep == "" {
			return cli.UsageErrorf(
				"pass the replaced member's data with --file, and a member to compare it with in --keep")
		}
		for _, path := range []string{opts.ReplacedDatabasePath, opts.EarlierSnapshotPath} {
			if path == "" {
				continue // --snapshot is optional
			}
			if err := requireExistingFiles([]string{path}); err != nil {
				return err
			}
		}
		return lostwrites.Run(cmd.Context(), &opts, stdout, stderr)
	}
	return cmd
}
