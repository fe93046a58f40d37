// Package security tests that Parallax gives nobody access that they lack with
// etcd alone. The parties are those of docs/design/security.md.
//
// The tests need root. They run in their own network and mount namespaces, so
// they can use etcd's default port and the addresses of a kubeadm node.
// If two tests use the same fixed port, they must not both call t.Parallel.
package security

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

const (
	// isolatedEnv is set once the test binary runs in its own namespaces.
	isolatedEnv = "PARALLAXTEST_SECURITY_NAMESPACES"

	// nodeIP is the address of the tests' namespace that is not a loopback address.
	nodeIP = "192.0.2.1"
)

// errNotIsolated says why the tests cannot run, if they cannot.
var errNotIsolated error

func TestMain(m *testing.M) {
	if role := os.Getenv(roleEnv); role != "" {
		if err := actAs(role, os.Args[1:]); err != nil {
			fmt.Println(err)
			os.Exit(1)
		}
		return
	}
	if os.Getenv(isolatedEnv) == "" {
		errNotIsolated = execIsolated()
	} else {
		errNotIsolated = shell("ip link set lo up; ip address add " + nodeIP + "/32 dev lo")
	}
	goleak.VerifyTestMain(m)
}

// execIsolated restarts the test binary in new namespaces. It returns only on failure.
func execIsolated() error {
	if os.Geteuid() != 0 {
		return errors.New("not running as root")
	}
	unshare, err := exec.LookPath("unshare")
	if err != nil {
		return err
	}
	if err := shell("unshare --net --mount ip link set lo up"); err != nil {
		return err
	}

	// Modules cannot be downloaded afterwards.
	_, err = binary.Parallax(context.Background(), false)
	for _, version := range binary.KnownEtcdVersions() {
		_, etcdErr := binary.Etcd(context.Background(), version)
		err = errors.Join(err, etcdErr)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	args := slices.Concat([]string{unshare, "--net", "--mount"}, os.Args)
	return syscall.Exec(unshare, args, append(os.Environ(), isolatedEnv+"=1"))
}

// requireIsolation must be called first in every test.
func requireIsolation(t *testing.T) {
	t.Helper()
	if errNotIsolated != nil {
		testutil.MissingPrerequisite(t, "create namespaces: %v", errNotIsolated)
	}
}

func shell(script string) error {
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return nil
}

// run runs cmd to its end, and returns its combined output and its exit code.
func run(t *testing.T, cmd *exec.Cmd) (out string, exitCode int) {
	t.Helper()
	output, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		t.Fatal(err)
	}
	require.NoError(t, testutil.CheckNoCrash(output))
	return string(output), cmd.ProcessState.ExitCode()
}

type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// strangerIPs are the addresses of a [stranger].
var strangerIPs = []string{"192.0.2.11", "192.0.2.12", "192.0.2.13", "192.0.2.14", "192.0.2.15", "192.0.2.16"}

// A stranger is another network namespace that can reach nodeIP, as a Pod can.
type stranger struct{ namespace, home *os.File }

func newStranger(t *testing.T) *stranger {
	t.Helper()
	testutil.RequireProgram(t, "nsenter")
	holder := exec.CommandContext(t.Context(), "cat")
	holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	_, err := holder.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, holder.Start())
	t.Cleanup(func() { _ = holder.Wait() })

	pid := holder.Process.Pid
	namespace, namespaceErr := os.Open(fmt.Sprintf("/proc/%d/ns/net", pid))
	home, homeErr := os.Open("/proc/thread-self/ns/net")
	require.NoError(t, namespaceErr)
	require.NoError(t, homeErr)
	require.NoError(t, shell(fmt.Sprintf(`
		ip link add pod type veth peer name eth0 netns %[1]d
		ip link set pod up
		ip route add 192.0.2.0/24 dev pod
		for address in %[2]s; do nsenter -t %[1]d -n ip address add $address/24 dev eth0; done
		nsenter -t %[1]d -n ip link set eth0 up`, pid, strings.Join(strangerIPs, " "))))
	t.Cleanup(func() { require.NoError(t, errors.Join(shell("ip link delete pod"), namespace.Close(), home.Close())) })
	return &stranger{namespace: namespace, home: home}
}

// dialFrom returns a function that dials from the stranger's namespace and the given address.
func (s *stranger) dialFrom(ip string) dialFunc {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		// A socket belongs to the namespace of the thread that creates it.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		if err := unix.Setns(int(s.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
			return nil, err
		}
		conn, err := dialer.DialContext(ctx, network, address)
		if err := unix.Setns(int(s.home.Fd()), unix.CLONE_NEWNET); err != nil {
			panic(err)
		}
		return conn, err
	}
}
