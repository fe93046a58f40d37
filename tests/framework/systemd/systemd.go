// Package systemd boots the host's systemd as PID 1 of new namespaces, so that
// a test can install and run real units without changing the host.
//
//	m := systemd.Boot(t)
//	m.Install(t, harness.ParallaxPath(t), "/usr/local/bin/parallax")
//	m.WriteFile(t, "/etc/systemd/system/parallax.service", unit)
//	m.Run(t, "systemctl start parallax")
//
// A machine sees only the host's /usr, without /usr/local. Changes to /usr, and
// all other files, are in memory. At first, its only user is root, its only
// service is the journal, and its only network interface is the loopback.
package systemd

import (
	"bytes"
	"context"
	_ "embed"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

//go:embed boot.sh
var bootScript string

const (
	// timeout limits each script. It is generous, because its only purpose is to end a hung test.
	timeout = 10 * time.Minute

	// pollInterval is long because every poll starts several processes.
	pollInterval = 250 * time.Millisecond
)

// A Machine is a running systemd with its own files, processes and network. It
// is safe for concurrent use.
type Machine struct {
	systemd *os.Process
}

// Boot starts a machine, and kills it with all its processes when the test
// finishes. If the test has failed, the end of the journal is written to the
// test log. Boot needs root, overlayfs, and cgroups of either version.
func Boot(t testing.TB) *Machine {
	t.Helper()
	requirePrerequisites(t)

	var stderr bytes.Buffer
	cmd := exec.Command("bash", "-c", bootScript)
	cmd.Stderr = &stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // the script must survive Ctrl-C to clean up
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		stdin.Close() // tells boot.sh to shut the machine down
		if err := cmd.Wait(); err != nil {
			t.Errorf("boot.sh failed: %v", err)
		}
		if t.Failed() {
			t.Logf("output of boot.sh:\n%s", &stderr)
		}
	})

	var pid int
	if _, err := fmt.Fscan(stdout, &pid); err != nil {
		t.Fatalf("failed to boot systemd: %v", err)
	}
	process, err := os.FindProcess(pid)
	require.NoError(t, err)
	m := &Machine{systemd: process}
	t.Cleanup(func() {
		if t.Failed() {
			out, _ := m.Try(t, "systemctl --failed; journalctl --lines=100 | cut -c1-400")
			t.Logf("failed units and journal:\n%s", out)
		}
	})
	m.WaitFor(t, "systemctl is-active multi-user.target")
	return m
}

func requirePrerequisites(t testing.TB) {
	t.Helper()
	for _, program := range []string{"/usr/lib/systemd/systemd", "nsenter", "pivot_root", "setpriv"} {
		testutil.RequireProgram(t, program)
	}
	if _, err := os.Readlink("/lib"); err != nil {
		testutil.MissingPrerequisite(t, "/lib must be a link into /usr: %v", err)
	}
	testutil.RequireNamespaces(t, "--mount", "--pid", "--net", "--fork")
}

// Try runs a Bash script as root on the machine, with -e and pipefail set. It returns the combined
// stdout and stderr, with surrounding white space trimmed. If the script fails, the error wraps an
// [exec.ExitError].
func (m *Machine) Try(t testing.TB, script string) (string, error) {
	return m.run(t, script, nil)
}

// Run is like [Machine.Try], but ends the test if the script fails.
func (m *Machine) Run(t testing.TB, script string) string {
	t.Helper()
	out, err := m.Try(t, script)
	require.NoError(t, err)
	return out
}

// WaitFor reruns a script until it succeeds, and returns the output of the successful run. It fails
// the test after [testutil.WaitTimeout].
func (m *Machine) WaitFor(t testing.TB, script string) (out string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testutil.WaitTimeout)
	defer cancel()
	require.NoError(t, wait.Until(ctx, "a script to succeed", func() (err error) {
		if out, err = m.Try(t, script); err != nil {
			wait.Sleep(ctx, pollInterval)
		}
		return err
	}))
	return out
}

// WriteFile writes a file that all users can read, and creates its directory.
func (m *Machine) WriteFile(t testing.TB, path, content string) {
	t.Helper()
	m.write(t, path, strings.NewReader(content), 0o644)
}

// Install copies a file from the host, and creates its directory. All users can
// read and execute the copy.
func (m *Machine) Install(t testing.TB, hostPath, path string) {
	t.Helper()
	f, err := os.Open(hostPath)
	require.NoError(t, err)
	defer f.Close()
	m.write(t, path, f, 0o755)
}

// write creates a file by running a command inside the machine. Writing through /proc/PID/root
// would be unsafe, because an absolute symbolic link would resolve to a file on the host.
func (m *Machine) write(t testing.TB, path string, content io.Reader, mode os.FileMode) {
	t.Helper()
	_, err := m.run(t, fmt.Sprintf("install -D -m %o /dev/stdin '%s'", mode, path), content)
	require.NoError(t, err)
}

func (m *Machine) run(t testing.TB, script string, stdin io.Reader) (string, error) {
	if err := m.checkRunning(); err != nil {
		return "", err
	}
	// Scripts also run during cleanup, when the test's context has ended.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", "--all", "--target", strconv.Itoa(m.systemd.Pid),
		"env", "--chdir=/root", "bash", "--norc", "-eo", "pipefail", "-c", script)
	cmd.Env = []string{"HOME=/root", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
	cmd.Stdin = stdin
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", script, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

// checkRunning returns an error if systemd has exited. Call it before entering systemd's namespaces
// by PID, because an unrelated process on the host may have reused the PID.
func (m *Machine) checkRunning() error {
	if err := m.systemd.Signal(syscall.Signal(0)); err != nil {
		return fmt.Errorf("systemd has ended: %w", err)
	}
	return nil
}

// Dial connects to an IP address and TCP port in the machine's network.
func (m *Machine) Dial(ctx context.Context, address string) (net.Conn, error) {
	if err := m.checkRunning(); err != nil {
		return nil, err
	}
	return process.DialInNamespace(ctx, m.systemd.Pid, address)
}
