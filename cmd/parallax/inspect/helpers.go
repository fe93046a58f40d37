package inspect

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func execute(ctx context.Context, cmd *cobra.Command, args ...string) error {
	cmd.SilenceErrors, cmd.SilenceUsage = true, true
	cmd.SetArgs(append([]string{}, args...)) // never nil: cobra would take os.Args
	return cmd.ExecuteContext(ctx)
}

func exitCode(err error) int {
	if e, ok := errors.AsType[ExitError](err); ok {
		return e.Code
	}
	if err != nil {
		return -1
	}
	return 0
}

// Run a command on a system of which nothing is known.
func Run[System any](
	t *testing.T, command func(System, io.Writer, io.Writer) *cobra.Command, args ...string,
) (code int, stdout string) {
	t.Helper()
	var (
		out  strings.Builder
		none System
	)
	err := execute(t.Context(), command(none, &out, io.Discard), args...)
	return exitCode(err), out.String()
}

func write(t *testing.T, name, content string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func snapshotsIn(t *testing.T, dir string) (all []string) {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, "*", "snapshot.db"))
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range paths {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, string(b))
	}
	return all
}

// said does something once it was told something.
type said struct {
	until string
	then  func()
	was   bool
}

func (s *said) Write(b []byte) (int, error) {
	if !s.was && strings.Contains(string(b), s.until) {
		s.was = true
		s.then()
	}
	return len(b), nil
}
