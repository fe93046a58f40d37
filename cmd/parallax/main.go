// Command parallax is a consistency proxy for etcd. It relays client traffic,
// reads every member at the same revision, and reports keys that differ. Run
// "parallax help" for a list of its commands.
//
// This package only sets up the process. Package command defines the commands.
package main

import (
	"context"
	"io"
	"os"
	"os/signal"
	"syscall"

	// Embed the public root CAs as a fallback, because the container image
	// contains nothing but this binary.
	_ "golang.org/x/crypto/x509roots/fallback"
	"google.golang.org/grpc/grpclog"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
)

func main() {
	// By default gRPC logs directly to stderr, which bypasses the logger and
	// can block.
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, io.Discard))

	// With SIGPIPE ignored, a write to a closed stdout or stderr fails with
	// EPIPE instead of killing the process (see the os/signal documentation).
	// Otherwise serve would drop all client connections when its log reader
	// exits, and "parallax check | head" would exit with code 141.
	signal.Ignore(syscall.SIGPIPE)

	// The first SIGINT or SIGTERM cancels the command's context and restores
	// the default handling, so that a second signal kills the process.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)

	os.Exit(command.Run(ctx, os.Args[1:], os.Environ(), os.Stdout, os.Stderr))
}
