// Package clitest runs parallax commands in tests.
package clitest

import (
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
)

// Execute runs cmd with the given arguments and returns its error. It
// suppresses cobra's own error and usage output.
func Execute(ctx context.Context, cmd *cobra.Command, args ...string) error {
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	cmd.SetArgs(append([]string{}, args...)) // cobra would replace nil with os.Args
	return cmd.ExecuteContext(ctx)
}

// ExitCode returns the code of the [cli.ExitError] in err. It returns 0 if err
// is nil, and -1 for any other error.
func ExitCode(err error) int {
	if exitErr, ok := errors.AsType[cli.ExitError](err); ok {
		return exitErr.Code
	}
	if err != nil {
		return -1
	}
	return 0
}

// A Constructor creates a command that writes to the given streams. System is
// always etcdclient.System. It is a type parameter because the tests of that
// package import this one.
type Constructor[System any] = func(system System, stdout, stderr io.Writer) *cobra.Command
