// Package command provides the signal handling, exit status and progress
// logging that the commands in the e2e module share.
package command

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"
)

// Main calls run. If run returns an error other than [flag.ErrHelp], Main
// prints it and exits with status 1.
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

var startedAt = time.Now()

// Logf writes a progress message to stderr, prefixed with the number of seconds
// since the program started.
func Logf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%6.1f s  %s\n", time.Since(startedAt).Seconds(), fmt.Sprintf(format, args...))
}
