package testutil

import (
	"fmt"
	"os"
	"os/exec"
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

// SkipIfShort skips a slow test under -short, which "make test" and
// "make test-race" set. CI runs the test in "make test-long", for which
// .ci/long-packages finds the callers of this function by name.
func SkipIfShort(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip(`slow test; "make test-long" runs it`)
	}
}
