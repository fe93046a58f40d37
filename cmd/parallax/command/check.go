package command

import (
	"bytes"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// checkFlags holds the flags that check and check-snapshot have in common.
type checkFlags struct {
	check.Options

	// These flags are parsed into Options.Selection.
	prefix, fromKey string
}

// NewCheck returns the "parallax check" command.
func NewCheck(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check",
		Short: "Compare all members of a live cluster once",
		Example: `  # On a Kubernetes control plane node, find etcd and its certificates automatically
  sudo parallax check

  # Check any cluster. One endpoint is enough, because Parallax discovers the other members
  parallax check --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key

  # Save a report, and later compare only the keys that differed
  parallax check -o json > report.json
  parallax check --keys report.json

  # After an upgrade or a restore, wait for all members to catch up before comparing them
  parallax check --wait 10m`,
		Long: `The check compares revisions, leases and member lists, and then the keys. To check snapshot files,
use "parallax check-snapshot".

The command connects to each member directly and never modifies your data. It reads the members at
the same revision, and reads every difference a second time before reporting it. Confirming a
difference in revisions, leases or member lists takes up to 15 seconds. With --prefix or --keys,
leases and member lists are not reported. With --user, each login adds an entry to the raft log.

The result is consistent only if every member was compared and every address in --endpoints
responded. If you press Ctrl-C, the command prints the results so far and the command that resumes
the check.

Values are never printed, only their sizes and keyed hashes. The names of Kubernetes Secrets are
redacted unless you pass --show-secret-names. Keys that are not printable are shown as base64:DATA,
which --prefix and --from-key accept.

Caution: etcd exits when any client reads a key whose record is missing from its database. If that
happens, the check reports the member and the key range, and stops before a second member is
affected. Do not run it again until all members are healthy. See "parallax runbook member-lost".
For the same reason, keys are read only while the cluster can spare a voter, unless you pass
--force. In a cluster of up to three voters, all of them must be up.

Exit codes:
  0  Consistent: all selected keys were compared on all members, and nothing differs.
  1  Divergent: the members have different data.
  2  The command line is invalid.
  3  Inconclusive: something could not be compared, or no key matches the selection.`,
	}
	var (
		f        checkFlags
		keysFile string
	)
	cmd.Flags().StringVar(&keysFile, "keys", "",
		"compare only the keys listed in this JSON `file` (- for standard input), which can be a report from "+
			"-o json, or the divergence log")
	f.addTo(cmd, localSystem)
	addForceFlag(cmd, &f.Force)

	cmd.Args = rejectArgsWithHint
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		err := f.parse()
		if err != nil {
			return err
		}
		if keysFile == "" && cmd.Flags().Changed("keys") {
			return cli.UsageErrorf("--keys is empty; pass the path of a JSON report, or - for standard input")
		}
		if keysFile != "" {
			if f.prefix != "" || f.fromKey != "" {
				return cli.UsageErrorf("--keys cannot be combined with --prefix or --from-key; use only one of them")
			}
			// Ignore a read error if the command was interrupted. RunCluster then
			// notices the canceled context and prints an inconclusive report.
			f.Selection.Ranges, err = check.ReadKeysFile(cmd.Context(), keysFile)
			if err != nil && cmd.Context().Err() == nil {
				return err
			}
		}
		return check.RunCluster(cmd.Context(), &f.Options, stdout, stderr)
	}
	return cmd
}

// addTo adds the flags to cmd.
func (f *checkFlags) addTo(cmd *cobra.Command, localSystem etcdclient.System) {
	flags := cmd.Flags()
	flags.StringVar(&f.prefix, "prefix", "", "compare only the keys that start with this `prefix`")
	flags.StringVar(&f.fromKey, "from-key", "",
		"skip the keys that sort before this `key`, to resume an interrupted check")
	f.BytesPerSecond = check.DefaultBytesPerSecond
	flags.Var(config.ByteSizeValue(&f.BytesPerSecond, 0), "rate",
		"maximum amount of data to read from each member per second; 0 means no limit")
	addOutputFlag(cmd, &f.OutputFormat, "output format", "text", "json")
	flags.BoolVarP(&f.Verbose, "verbose", "v", false,
		"list all differences, what each member or snapshot stores, and the known bugs of the members' etcd versions")
	flags.IntVar(&f.MaxListed, "limit", check.DefaultMaxListed,
		"maximum number of divergent keys to list with --verbose or -o json; 0 means no limit")
	f.RedactionFlags.AddFlags(flags)
	f.Target.AddFlags(flags, localSystem)
}

// parse validates the flags and fills in f.Selection.
func (f *checkFlags) parse() error {
	prefix, err := cli.ParseKey("prefix", f.prefix)
	if err != nil {
		return err
	}
	fromKey, err := cli.ParseKey("from-key", f.fromKey)
	if err != nil {
		return err
	}
	f.Selection = check.KeySelection{Prefix: prefix, FromKey: fromKey}

	if f.MaxListed < 0 {
		return cli.UsageErrorf("--limit must not be negative; use --limit=0 to list all keys")
	}
	if bytes.Compare(fromKey, prefix) > 0 && !bytes.HasPrefix(fromKey, prefix) {
		return cli.UsageErrorf("no keys are selected, because --from-key sorts after every key that starts with " +
			"--prefix; correct or remove one of the two flags")
	}
	return nil
}

// rejectArgsWithHint rejects all arguments. The usual mistakes are to pass a
// snapshot file, or to pass a key as one would to etcdctl.
func rejectArgsWithHint(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	if _, err := os.Stat(args[0]); err != nil {
		return cli.UsageErrorf("%w\nTo check a snapshot file, run \"parallax check-snapshot FILE\". "+
			"To select keys, use --prefix", rejectArgs(cmd, args))
	}
	return cli.UsageErrorf("\"parallax check\" compares the members of a live cluster and does not accept files. "+
		"To check a snapshot, run: parallax check-snapshot %s", cli.ShellQuote(args[0]))
}
