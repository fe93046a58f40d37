package testutil

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"testing"
)

// InCI reports whether the environment has CI=true. In CI, a check that cannot
// run must fail instead of being skipped.
func InCI() bool { return os.Getenv("CI") == "true" }

// MissingPrerequisite ends a test that cannot run because the machine is
// missing a program, a privilege or a kernel feature. It skips the test, or
// fails it in CI. Use t.Skip only for opt-in tests and for cases that do not
// apply.
func MissingPrerequisite(t testing.TB, format string, args ...any) {
	t.Helper()
	reason := fmt.Sprintf(format, args...)
	if InCI() {
		t.Fatalf("missing prerequisite (required because CI=true): %s", reason)
	} else {
		t.Skipf("missing prerequisite: %s", reason)
	}
}

// RequireProgram returns the path of the named program. If the program is not
// in PATH, it calls MissingPrerequisite.
func RequireProgram(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil {
		MissingPrerequisite(t, "%v", err)
	}
	return path
}

// RequireRoot calls MissingPrerequisite unless the process can give files to other users, and still
// change them afterward. In a container, even UID 0 may lack the capabilities for that.
func RequireRoot(t testing.TB) {
	t.Helper()
	const otherID = 4321
	dir := t.TempDir()
	if err := errors.Join(os.Chown(dir, otherID, otherID), os.Chmod(dir, 0o700)); err != nil {
		MissingPrerequisite(t, "changing the owner of a file requires root: %v", err)
	}
}

// RequireNamespaces calls MissingPrerequisite unless unshare(1) succeeds with the given flags.
func RequireNamespaces(t testing.TB, flags ...string) {
	t.Helper()
	unshare := exec.CommandContext(t.Context(), "unshare", slices.Concat(flags, []string{"true"})...)
	if output, err := unshare.CombinedOutput(); err != nil {
		MissingPrerequisite(t, "creating namespaces with %v: %v: %s", flags, err, output)
	}
}

// SkipIfShort skips a slow test under -short, which "make test" and
// "make test-race" set. CI runs the test in "make test-long", for which
// .ci/long-packages finds the callers of this function by name.
func SkipIfShort(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip(`slow test; "make test-long" runs it`)
	}
}
