package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/check/collect"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/lostkeys"
)

// NewLostKeys returns the "parallax repair lost-keys" command.
func NewLostKeys(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	opts := lostkeys.Options{MaxReadBytesPerSecond: collect.DefaultBytesPerSecond}
	var id string
	cmd := &cobra.Command{
		Use:   "lost-keys",
		Short: "List the keys that only the replaced member had, or had with other values",
		Example: `  # Before the divergent member is stopped, preview what its replacement would discard.
  sudo parallax repair lost-keys

  # Right after it is stopped, get the final list on its host, and save the values.
  sudo parallax repair lost-keys --endpoints https://10.0.0.2:2379 --save-values lost.jsonl

  # Read a copy of its data directory on any host.
  parallax repair lost-keys --endpoints https://10.0.0.2:2379 --file /backup/etcd`,
		Long: `A divergent member can acknowledge writes that the other members reject. This command lists every
value and deletion in its history that is not in the history of the kept members, even if a later
write has overwritten it. Revision numbers are ignored. It never modifies your data: only the owner
of a key can decide whether a lost value should be restored.

Without --id or --file, it reads the data directory that "parallax repair stop-member" has moved on
this host. If there is none, it reads the running member that the repair replaces, or the one that
differs from the majority. The list is final only once the member has been stopped.

Run it right after the stop. When the kept members compact their history, which Kubernetes does
every five minutes, writes that they have since overwritten can only be listed as unconfirmed. The
snapshot that the repair saved narrows that list. Values that the replaced member itself has
overwritten and compacted cannot be listed. If etcd was killed, its last writes may be only in its
write-ahead log; the command detects that, but does not list them.

The members hash their keys to establish the majority, and running members are read through
snapshots. Both require the root role if authentication is enabled. Each snapshot needs twice its
size of free space in $TMPDIR (default /var/tmp), and is always removed.

Exit codes:
  0  No lost keys were found.
  1  Keys are listed.
  2  The command line is invalid, or does not identify one member.
  3  The comparison is incomplete, so more keys may be lost than are listed.`,
	}
	flags := cmd.Flags()
	flags.StringVar(&id, "id", "", "ID of the replaced member, in hexadecimal")
	flags.StringVar(&opts.ReplacedDatabasePath, "file", "",
		"data directory, database file or snapshot of the replaced member")
	flags.StringSliceVar(&opts.KeepMembers, "keep", nil,
		"names or IDs of the members whose data is kept; use this only if no majority agrees, or after a "+
			"warning about a raft snapshot")
	flags.StringVar(&opts.PreCompactionSnapshotPath, "snapshot", "",
		"earlier snapshot of a kept member, which supplies history that has since been compacted (default: the "+
			"snapshot of the current or most recent repair, if it is on this host)")
	flags.StringVar(&opts.ValuesOutputPath, "save-values", "",
		"new file, readable only by its owner, that receives each lost write as a line of JSON, with the value "+
			"that the cluster kept; keys and values are in base64 and are not redacted")
	flags.Var(config.ByteSizeValue(&opts.MaxReadBytesPerSecond, 0), "rate",
		"maximum amount of data to read from a member per second, or 0 for no limit")
	flags.BoolVarP(&opts.Verbose, "verbose", "v", false, "list all keys instead of the first 20")
	addOutputFlag(cmd, &opts.OutputFormat, "output format", "text", "json")
	opts.StateStore.AddFlags(flags)
	opts.EtcdLocationOverrides.AddFlags(flags)
	opts.RedactionFlags.AddFlags(flags)
	opts.Target.AddFlags(flags, localSystem)

	cmd.Args = rejectArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if flags.Changed("id") &&
			(opts.ReplacedMemberID.UnmarshalText([]byte(id)) != nil || opts.ReplacedMemberID == 0) {
			return cli.UsageErrorf("--id: %s is not a member ID; use the hexadecimal ID that \"parallax diagnose\" "+
				"prints", endpoint.QuoteRedacted(id))
		}
		for _, path := range []string{opts.ReplacedDatabasePath, opts.PreCompactionSnapshotPath} {
			if path == "" {
				continue
			}
			if err := requireExistingFiles(cmd, []string{path}); err != nil {
				return err
			}
		}
		return lostkeys.Run(cmd.Context(), &opts, stdout, stderr)
	}
	return cmd
}
