package process

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
)

// Main runs a program that starts child processes. If run returns an error other
// than [flag.ErrHelp], Main prints it and exits with status 1.
//
// The first SIGINT, SIGTERM or SIGHUP cancels the context, so that run can shut
// down gracefully. A second signal terminates the process immediately, and the
// kernel then kills its child processes.
func Main(run func(context.Context) error) {
	// SIGPIPE is deliberately omitted. A program that subscribes to it also
	// receives it for broken sockets, which are expected when members are
	// killed.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	context.AfterFunc(ctx, stop)

	err := run(ctx)
	if err != nil && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintf(os.Stderr, "%s: %v\n", filepath.Base(os.Args[0]), err)
		os.Exit(1)
	}
}
