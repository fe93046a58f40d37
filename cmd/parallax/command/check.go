package command

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// checkFlags holds the flags of "parallax check".
type checkFlags struct {
	check.Options

	// These flags are parsed into Options.Selection.
	prefix, fromKey, keys string
}

// NewCheck returns the "parallax check" command.
func NewCheck(system etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	f := checkFlags{Options: check.Options{BytesPerSecond: check.DefaultBytesPerSecond}}
	cmd := &cobra.Command{
		Use:   "check [FILE... | DIR]",
		Short: "Compare every key on all members, once",
		Long: `Compare every key on all members, once, and name the keys on which they differ.

It connects to the members directly, needs no proxy, and only reads: the keys in order, page by page, each page at one
revision from one member after another. A page that differs is read again before it is reported. --rate limits what it
reads from each member per second. A slow member does not delay the others, and is skipped if it keeps failing. With
--user, a login appends an entry to the raft log.

etcd exits when any client reads a key whose record is missing from its database. If that happens, this command reports
the member and the range, and stops before a second member is affected. Do not run it again until all members are
healthy: see "parallax runbook member-lost".

On a control-plane node, as root, it needs no flag: it finds the etcd that kube-apiserver uses, or else that of
kubeadm, RKE2, k3s, kubespray or OpenShift, with its certificates, and says which on stderr. What is given, as a flag
or in the environment, goes before that.

What members have beside keys counts as well: their revisions, leases and member lists. Where these are alike it takes
a moment; what looks apart is watched for up to 15 seconds, until it is proved to differ. That is left out where a
part of the keys is asked for (--prefix, --keys), and with a FILE.

Every listed member counts, and every address of --endpoints: while one does not answer, nothing is called consistent.
Without a quorum those that answer are compared, and nobody is named.

Keys are written as a shell takes them, and as --prefix and --from-key do: as text, or as base64:… (of the key's
bytes) where it would not be clear what they are. Values are not printed: only their size, and a hash whose secret
ends with the command. Names of Secrets are hidden unless --show-secret-names. Ctrl-C ends it with what was found so
far, and with the command to go on.

SNAPSHOT FILES
  Of a FILE it says whether it is well in itself, and whether its keys are as in the cluster: those that were not
  changed since. Nothing is written to it.
  Several files are compared with each other, and no cluster is asked: each two at the newest revision that both hold,
  and files of two clusters by their values. So are those in a folder DIR of "parallax collect", by the names of their
  members. That folder proves more: where loose files may be from before and after a restore, it knows.

AGAIN, AND AS A GATE
  --keys REPORT looks at the keys of an earlier result alone: some seconds. Where a name is hidden there,
  it looks at all that begin alike.
  --wait 10m waits until all listed members and all --endpoints are there and have caught up, and then
  compares them: after a join, an upgrade, a restore or a reset of the cluster.

ENVIRONMENT
  All commands read the same. What is not given as a flag is taken from the variables of parallax serve
  (PARALLAX_ENDPOINTS, …, PARALLAX_SHADOW_USER), then from the file that PARALLAX_CONFIG names, then from the
  variables of etcdctl (ETCDCTL_ENDPOINTS, _CACERT, _CERT, _KEY, _USER, _PASSWORD, _INSECURE_SKIP_TLS_VERIFY,
  _INSECURE_TRANSPORT). ETCDCTL_DISCOVERY_SRV is not read: beside it, give --endpoints.

EXIT CODES
  0  every key that was asked for was compared on all members, and nothing differs
  1  members or files differ, or a file is damaged
  2  the command line is wrong
  3  inconclusive: something could not be compared, and what and why is printed; or --prefix, --from-key or --keys
     matches no key, or the files have none`,
		Example: `  parallax check
  parallax check --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key
  parallax check --prefix /registry/secrets/ --rate 1MiB -o json
  parallax check backup.db
  parallax check m1.db m2.db m3.db
  parallax check --wait 10m --endpoints https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379`,
	}
	cmd.Flags().StringVar(&f.prefix, "prefix", "", "only the keys that begin with it")
	cmd.Flags().StringVar(&f.fromKey, "from-key", "", "go on from this key; all before it are left out")
	cmd.Flags().StringVar(&f.keys, "keys", "",
		"only the keys that the report in this file names: what check printed, in any form, or lines of the "+
			"divergence log; - is stdin")
	cmd.Flags().Var(config.ByteSizeValue(&f.BytesPerSecond, 0), "rate",
		"how much is read from each member in a second at most; 0: as much as it answers")
	addOutputFlag(cmd, &f.OutputFormat,
		"json is one document, ndjson each key that differs as it is found, and the result in "+
			"the last line", "table", "json", "ndjson")
	cmd.Flags().IntVar(&f.MaxListed, "limit", check.DefaultMaxListed,
		"how many keys that differ are listed; all are counted. 0: all")
	cmd.Flags().BoolVar(&f.ListChanges, "changes", false,
		"with one FILE: list the keys that were changed since, which a restore would undo, up to --limit")
	f.RedactionFlags.AddFlags(cmd.Flags())
	f.Target.AddFlags(cmd.Flags(), system)

	cmd.Args = requireExistingFiles
	cmd.RunE = func(cmd *cobra.Command, paths []string) error {
		if err := f.parse(cmd.Context(), paths); err != nil {
			return err
		}
		if len(paths) == 0 {
			return check.RunCluster(cmd.Context(), &f.Options, stdout, stderr)
		}
		return check.RunSnapshots(cmd.Context(), &f.Options, paths, stdout, stderr)
	}
	return cmd
}

// parse fills in f.Selection, and rejects invalid combinations of flags and
// arguments.
func (f *checkFlags) parse(ctx context.Context, paths []string) error {
	prefix, err := cli.ParseKey("prefix", f.prefix)
	if err != nil {
		return err
	}
	fromKey, err := cli.ParseKey("from-key", f.fromKey)
	if err != nil {
		return err
	}
	f.Selection = check.KeySelection{Prefix: prefix, FromKey: fromKey}

	fromKeyIsPastPrefix := bytes.Compare(fromKey, prefix) > 0 && !bytes.HasPrefix(fromKey, prefix)
	switch {
	case f.MaxListed < 0:
		return cli.UsageErrorf("--limit cannot be negative")
	case f.ListChanges && (len(paths) != 1 || isDir(paths[0])):
		return cli.UsageErrorf("--changes tells what was changed since one snapshot file: give one")
	case len(paths) > 1 && f.Flags.Changed("endpoints"):
		return cli.UsageErrorf("several files are compared with each other, and not with a cluster: " +
			"give one file, or leave out --endpoints")
	case f.fromKey != "" && f.prefix != "" && fromKeyIsPastPrefix:
		return cli.UsageErrorf("--from-key lies behind all keys of --prefix")
	case f.keys != "" && (f.fromKey != "" || f.prefix != "" || len(paths) > 0):
		return cli.UsageErrorf("--keys names all that is to be compared: leave out --prefix, --from-key and files")
	}

	if f.keys != "" {
		f.Selection.Ranges, err = check.ReadKeysFile(ctx, f.keys)
	}
	return err
}

// requireExistingFiles rejects arguments that are not existing files. The usual
// mistake is to pass a key, as one would to etcdctl.
func requireExistingFiles(cmd *cobra.Command, args []string) error {
	for _, path := range args {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return cli.UsageErrorf("there is no file %s: %s takes snapshot files, keys as --prefix=KEY, "+
				"and addresses as --endpoints=URL,URL", endpoint.QuoteRedacted(path), cmd.CommandPath())
		}
	}
	return nil
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}
