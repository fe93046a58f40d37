package command

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/server"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// Exit codes that all commands share. Package cli defines the others.
const (
	ExitOK      = 0
	ExitFailure = 1 // the command failed at run time
)

// stderrFlushTimeout is how long the process waits at exit for a slow reader of
// stderr.
const stderrFlushTimeout = time.Second

// A cancelOnEPIPEWriter handles a reader that closes the pipe early, as head(1) does. It reports
// the write as successful and calls cancel, which can stop a command whose further output would be
// discarded.
type cancelOnEPIPEWriter struct {
	io.Writer
	cancel context.CancelFunc
}

func (w cancelOnEPIPEWriter) Write(b []byte) (int, error) {
	n, err := w.Writer.Write(b)
	if errors.Is(err, syscall.EPIPE) {
		w.cancel()
		return len(b), nil
	}
	return n, err
}

// Run executes the command line args, which exclude the program name, and returns the process exit
// code. environ has the format of os.Environ. Errors are printed to stderr. Canceling ctx
// interrupts the command, or shuts down serve gracefully.
func Run(ctx context.Context, args, environ []string, stdout, stderr io.Writer) int {
	return RunOn(ctx, etcdclient.System{Environ: environ}, args, stdout, stderr)
}

// RunOn is like [Run], but takes the environment from system, through which tests can also replace
// the host and the network that the check and repair commands use.
func RunOn(ctx context.Context, system etcdclient.System, args []string, stdout, stderr io.Writer) int {
	// Write to stderr in the background, so that a pipe that nobody reads cannot block the proxy.
	asyncStderr := server.NewAsyncWriter(stderr)
	defer asyncStderr.Close(stderrFlushTimeout)

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	root := newRoot(system, stdout, cancelOnEPIPEWriter{stdout, cancel}, asyncStderr)
	root.SetArgs(append([]string{}, args...)) // cobra would replace nil with os.Args
	err := root.ExecuteContext(ctx)

	// An ExitError without a cause means that the command has already printed
	// its result.
	if exitErr, isExitErr := errors.AsType[cli.ExitError](err); err != nil && (!isExitErr || exitErr.Err != nil) {
		_, _ = fmt.Fprintf(asyncStderr, "parallax: %s\n", escape.Lines(err.Error()))
	}
	return exitCodeFor(err)
}

// exitCodeFor returns the exit code for the error that a command returned.
func exitCodeFor(err error) int {
	if err == nil {
		return ExitOK
	}
	if _, isInvalidConfig := errors.AsType[config.ValidationErrors](err); isInvalidConfig {
		return cli.ExitUsage
	}
	if exitErr, ok := errors.AsType[cli.ExitError](err); ok {
		return exitErr.Code
	}
	return ExitFailure
}

// helpWidth is the maximum length of a line of help, in columns.
const helpWidth = 80

// newRoot returns the parallax command with all of its subcommands.
//
// Most commands write to cancelingStdout, which cancels the command if the reader closes the pipe.
// The serve and repair commands must keep running in that case, so they use rawStdout. The repair
// and log commands also bypass the queue in asyncStderr, to keep their messages in order with their
// standard output.
func newRoot(
	system etcdclient.System, rawStdout, cancelingStdout io.Writer, asyncStderr *server.AsyncWriter,
) *cobra.Command {
	root := asCommandGroup(&cobra.Command{
		Use:   "parallax",
		Short: "Parallax detects data inconsistency between the members of an etcd cluster",
		Example: `  # On a Kubernetes control plane node, find etcd and compare its members.
  sudo parallax check

  # Anywhere else, pass one endpoint. Parallax discovers the other members.
  parallax check --endpoints https://10.0.0.1:2379 \
    --cacert ca.crt --cert client.crt --key client.key

  # Monitor a cluster continuously.
  parallax serve --endpoints http://10.0.0.1:2379`,
		Long: `Parallax reads every member at the same revision and reports which keys differ,
and on which member. It can run once, as a service next to the cluster, or as a
proxy between etcd and its clients. Its comparisons never modify your data.`,
		Version:       server.ReadVersion().String(),
		SilenceErrors: true, // Run prints the error and chooses the exit code
		SilenceUsage:  true,
	})

	root.SetOut(cancelingStdout)
	root.SetErr(asyncStderr)
	root.SetVersionTemplate("{{.Version}}\n")
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages |", " | flagUsages |"))
	root.SetFlagErrorFunc(explainFlagError)

	// This replaces cobra's built-in --version flag, whose shorthand -v means --verbose in the
	// subcommands.
	root.Flags().Bool("version", false, "print the version of Parallax")

	environ := system.Environ
	root.AddCommand(
		NewCheck(system, cancelingStdout, asyncStderr),
		NewCheckSnapshot(system, cancelingStdout, asyncStderr),
		// A closed pipe must not interrupt a repair halfway, so ignore EPIPE without canceling.
		NewRepair(system, cancelOnEPIPEWriter{rawStdout, func() {}}, asyncStderr.Unbuffered()),

		newRunbook(cancelingStdout),
		newServe(environ, rawStdout, asyncStderr),
		newConfig(environ),
		NewStatus(environ, cancelingStdout),
		NewLog(environ, cancelingStdout, asyncStderr.Unbuffered()),
		newVersion(),
	)
	prepareHelp(root)
	return root
}

// prepareHelp adjusts the help of cmd and all its subcommands. It prepends the short description,
// which cobra omits if there is a long one. It also lists the flags in the order of their
// definition, which keeps related flags together.
func prepareHelp(cmd *cobra.Command) {
	cmd.Long = cmd.Short + ".\n\n" + cmd.Long
	cmd.Flags().SortFlags = false
	for _, sub := range cmd.Commands() {
		prepareHelp(sub)
	}
}

// explainFlagError converts an error from parsing flags into a usage error that
// suggests a correction.
func explainFlagError(cmd *cobra.Command, err error) error {
	seeHelp := fmt.Sprintf("run \"%s --help\" to list the available flags", cmd.CommandPath())
	if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
		name := unknown.GetSpecifiedName()
		flag := "--" + name
		if shorthands := unknown.GetSpecifiedShortnames(); shorthands != "" {
			// This may be a long flag with one dash, as in -password=secret. Base the suggestion on
			// the whole name, but print only the unknown letter, so that the value cannot leak.
			name, _, _ = strings.Cut(shorthands, "=")
			flag = "-" + unknown.GetSpecifiedName()
		}
		if hint := config.EtcdFlagHint(name); hint != "" && cmd.Flags().Lookup("listen-client-urls") != nil {
			return cli.UsageErrorf("unknown flag %s; %s", flag, hint)
		}

		suggestion := config.SuggestFlag(name, cmd.Flags())
		isOutputFlag := slices.Contains([]string{"-o", "--output", "-w", "--write-out"}, flag)
		if isOutputFlag && suggestion == "" && cmd.Flags().Lookup("log-format") != nil {
			suggestion = "log-format" // the only output of serve is its log
		}
		if suggestion != "" {
			return cli.UsageErrorf("unknown flag %s; did you mean --%s?", flag, suggestion)
		}
		return cli.UsageErrorf("unknown flag %s; %s", flag, seeHelp)
	}

	if missing, ok := errors.AsType[*pflag.ValueRequiredError](err); ok {
		return cli.UsageErrorf("--%[1]s requires a value; pass it as --%[1]s=VALUE", missing.GetFlag().Name)
	}

	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		flag := invalid.GetFlag()
		value := endpoint.QuoteRedacted(invalid.GetValue())
		switch flag.Value.Type() {
		case "duration":
			return cli.UsageErrorf("--%s: %s is not a valid duration; include a unit, as in 30s or 5m", flag.Name,
				value)
		case "int", "int64":
			return cli.UsageErrorf("--%s: %s is not a valid integer", flag.Name, value)
		case "bool":
			return cli.UsageErrorf("--%s: %s is not a boolean; use true or false", flag.Name, value)
		}
		return cli.UsageErrorf("--%s: %w", flag.Name, invalid.Unwrap())
	}

	// Don't include err, which repeats the whole argument and so may contain a password.
	return cli.UsageErrorf("a flag is malformed; write flags as --NAME or --NAME=VALUE, and %s", seeHelp)
}

// asCommandGroup configures cmd as a command that only has subcommands, and
// returns it. Without arguments it prints its help. An unknown subcommand is a
// usage error that suggests a similar name.
func asCommandGroup(cmd *cobra.Command) *cobra.Command {
	const maxEditDistance = 2
	cmd.SuggestionsMinimumDistance = maxEditDistance

	// Accept any arguments, so that an unknown subcommand reaches RunE instead of cobra's own
	// check.
	cmd.Args = cobra.ArbitraryArgs
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return cmd.Help()
		}
		hint := fmt.Sprintf("run %q to list the available commands", cmd.CommandPath()+" --help")
		if suggestions := cmd.SuggestionsFor(args[0]); len(suggestions) > 0 {
			hint = fmt.Sprintf("did you mean %q?", cmd.CommandPath()+" "+suggestions[0])
		}
		return cli.UsageErrorf("unknown command %s; %s", endpoint.QuoteRedacted(args[0]), hint)
	}
	return cmd
}

//nolint:gochecknoinits // cobra's template functions are global, and commands are built concurrently in tests
func init() { cobra.AddTemplateFunc("flagUsages", flagUsages) }

// flagUsages returns the help for flags, in the layout of [describeFlag].
func flagUsages(flags *pflag.FlagSet) string {
	var b strings.Builder
	flags.VisitAll(func(flag *pflag.Flag) {
		if !flag.Hidden {
			b.WriteString(describeFlag(flag))
		}
	})
	return b.String()
}
