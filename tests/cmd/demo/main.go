// Command demo runs the same workload on two real etcd clusters: directly, and through
// Parallax with its default settings. One ordinary transaction triggers
// https://github.com/etcd-io/etcd/issues/18667 in each, and the demo prints Parallax's log
// and the harm that the clients suffered.
//
//	cd tests && go run ./cmd/demo [--keep DIRECTORY]
//
// The exit status is 0 if Parallax named the key and the member, and its client lost no
// write and had a correct cache in the end. Otherwise it is 1, and the last line of the
// output gives the reason.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

const defaultDetectionTimeout = 2 * time.Minute

func main() { os.Exit(run(os.Args[1:], os.Stdout)) }

// options configures the demo.
type options struct {
	// keepDir, if set, leaves one cluster and its proxy running after the demo has
	// finished, with their files in this directory, which must not exist yet.
	keepDir string

	// detectionTimeout is how long Parallax may take to report the divergence,
	// measured from when the transaction is sent.
	detectionTimeout time.Duration
}

func run(args []string, out *os.File) (exitCode int) {
	opts, err := parseFlags(args)
	if errors.Is(err, flag.ErrHelp) {
		return 0
	}
	if err != nil {
		return 2
	}

	// Survive SIGPIPE, so that "make demo | head" still cleans up. It must not end
	// the demo, because it also arrives when Parallax closes a client's connection.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	return runDemo(ctx, opts, newTerminal(out))
}

func parseFlags(args []string) (options, error) {
	opts := options{detectionTimeout: defaultDetectionTimeout}
	flags := flag.NewFlagSet("demo", flag.ContinueOnError)
	flags.StringVar(&opts.keepDir, "keep", "",
		"leave etcd and Parallax running after the demo, with their files in this new `directory`")
	err := flags.Parse(args)
	if err == nil && flags.NArg() > 0 {
		err = fmt.Errorf("unexpected argument %q: the demo accepts only the --keep flag", flags.Arg(0))
		_, _ = fmt.Fprintln(flags.Output(), err)
	}
	return opts, err
}

// runDemo runs all steps of the demo, cleans up, and prints the outcome as the
// last line of output.
func runDemo(ctx context.Context, opts options, term *terminal) (exitCode int) {
	d := &demo{terminal: term, opts: opts}
	detectionLatency, err := d.runSteps(ctx)
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	} else if err != nil {
		d.printProxyLog()
	}

	err = errors.Join(err, d.finish())
	if err != nil {
		summary, details, _ := strings.Cut(err.Error(), "\n")
		term.printOutput(details)
		_, _ = fmt.Fprintf(term.out, "demo: %s\n", summary)
		return 1
	}
	_, _ = fmt.Fprintf(term.out, "\ndemo: Parallax named the key and the member in %d ms\n",
		detectionLatency.Milliseconds())
	return 0
}
