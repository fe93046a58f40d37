package command

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// rejectArgs is a [cobra.PositionalArgs] function for commands that take only
// flags. Its error includes a hint for the usual causes of a stray argument: an
// address without its flag, a space in a list, or "--shadow false".
func rejectArgs(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}

	hint := "Separate list items with commas and no spaces, and write boolean flags as --NAME=false"
	for _, flag := range []string{"admin", "endpoints"} {
		if strings.Contains(args[0], "://") && cmd.Flags().Lookup(flag) != nil {
			hint = "Pass addresses as --" + flag + "=URL,URL, with no spaces"
		}
	}
	return cli.UsageErrorf("unexpected argument %s: \"%s\" accepts only flags. %s.",
		endpoint.QuoteRedacted(args[0]), cmd.CommandPath(), hint)
}

// addOutputFlag adds the flag --output (-o) to cmd, and stores its value in
// format. The flag accepts the given formats, of which the first is the
// default, and offers them for shell completion.
func addOutputFlag(cmd *cobra.Command, format *string, usage string, formats ...string) {
	*format = formats[0]
	value := config.EnumValue(format, strings.Join(formats, "|"), formats...)
	cmd.Flags().VarP(value, "output", "o", usage+" (alias: -w, --write-out)")

	// A flag can have only one shorthand, so etcdctl's -w is a separate, hidden flag that sets the
	// same value. etcdctl's "simple" and "table" formats map to our default format.
	cmd.Flags().FuncP("write-out", "w", "same as --output", func(name string) error {
		if name == "simple" || name == "table" {
			name = formats[0]
		}
		return value.Set(name)
	})
	cmd.Flags().Lookup("write-out").Hidden = true

	// Registration fails only for an unknown flag or a duplicate.
	_ = cmd.RegisterFlagCompletionFunc("output", cobra.FixedCompletions(formats, cobra.ShellCompDirectiveNoFileComp))
}

// addMemoryFlag adds --max-memory to cmd. It stores the value, in bytes, in limit.
func addMemoryFlag(cmd *cobra.Command, limit *int64) {
	*limit = database.DefaultMemoryLimit
	cmd.Flags().Var(config.ByteSizeValue(limit, 1<<20), "max-memory",
		"memory limit for reading databases; Parallax needs about 450 bytes for each stored version of a key")
}

// addReadKeysFlag adds --read-keys, which check and repair share, to cmd.
func addReadKeysFlag(cmd *cobra.Command, readKeys *bool) {
	cmd.Flags().BoolVar(readKeys, "read-keys", false,
		"compare the members with range requests instead of snapshots; a damaged key can then crash a member")
}
