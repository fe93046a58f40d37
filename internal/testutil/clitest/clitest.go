// Package clitest runs parallax commands in tests.
package clitest

import (
	"context"
	"errors"
	"io"
	"os/exec"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil"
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

// A Constructor creates a command that writes to the given streams. System is always
// etcdclient.System. Naming the type directly would create an import cycle, because etcdclient's
// tests import clitest.
type Constructor[System any] = func(system System, stdout, stderr io.Writer) *cobra.Command

// ShellCalls runs line in bash and returns the argv of every call to parallax, etcdctl, etcdutl,
// k3s, mv or rm. For example, "parallax check 'a b'" yields {{"parallax", "check", "a b"}}.
//
// These programs are stubbed out, and calling any other program fails the test.
func ShellCalls(t testing.TB, line string) (calls [][]string) {
	t.Helper()
	bash := testutil.RequireProgram(t, "bash")
	script := "PATH=/nonexistent\n"
	for _, name := range []string{"parallax", "etcdctl", "etcdutl", "k3s", "mv", "rm"} {
		script += name + `() { printf '%s\0' ` + name + ` "$@" END; }` + "\n"
	}

	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), bash, "-c", script+line)
	cmd.Dir = t.TempDir()
	cmd.Env = []string{"LC_ALL=C"}
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil || stderr.Len() > 0 {
		t.Fatalf("%s: %v\n%s", line, err, &stderr)
	}

	for call := range strings.SplitSeq(string(out), "\x00END\x00") {
		if call != "" {
			calls = append(calls, strings.Split(call, "\x00"))
		}
	}
	return calls
}
