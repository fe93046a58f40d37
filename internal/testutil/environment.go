package testutil

import (
	"cmp"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// IsolatedEnv names the variable that marks an environment as already isolated from the host's
// settings. Many tests run their own binary as a child, which must keep the variables that the test
// gives it. A test that builds such a child's environment from scratch must set IsolatedEnv to 1.
const IsolatedEnv = "PARALLAXTEST_ISOLATED"

var (
	// hostSetting matches the variables that configure etcd, its tools or Parallax.
	hostSetting = regexp.MustCompile(`^(ETCD|PARALLAX_|NOTIFY_SOCKET$)`)

	// usableTempDir matches a directory that needs no quoting in a shell or a URL, and is short enough
	// for Unix sockets. Their paths are limited to 103 bytes on macOS, and t.TempDir adds up to 79.
	usableTempDir = regexp.MustCompile(`^/[\w./-]{1,12}$`)
)

// Isolating the process on import covers every child process, however it is started, and leaves
// nothing for a new test to remember.
func init() {
	if os.Getenv(IsolatedEnv) == "" {
		isolateFromHost()
	}
}

// isolateFromHost keeps the settings of the developer's shell from changing the outcome of a test, the
// demo or the benchmark, and from pointing them at a real cluster.
func isolateFromHost() {
	Must(0, os.Setenv(IsolatedEnv, "1"))
	for _, entry := range os.Environ() {
		if name, _, _ := strings.Cut(entry, "="); hostSetting.MatchString(name) {
			Must(0, os.Unsetenv(name))
		}
	}

	// An HTTP proxy stays configured, because the tests download and build programs. Go bypasses it
	// for loopback addresses, but curl does not.
	if direct := cmp.Or(os.Getenv("NO_PROXY"), os.Getenv("no_proxy")); direct != "*" {
		direct = strings.TrimPrefix(direct+",localhost,127.0.0.1,127.0.0.0/8,.test", ",")
		Must(0, os.Setenv("NO_PROXY", direct))
		Must(0, os.Setenv("no_proxy", direct))
	}

	// The demo and the benchmark keep the user's preferences, such as the disk for large files.
	if !testing.Testing() {
		return
	}
	syscall.Umask(0o022)
	Must(0, os.Setenv("TZ", "UTC"))
	Must(0, os.Unsetenv("NO_COLOR"))
	for _, name := range []string{"TMPDIR", "GOTMPDIR"} {
		if !usableTempDir.MatchString(os.Getenv(name)) {
			Must(0, os.Unsetenv(name))
		}
	}
}
