package docs

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

const (
	statefulSetPage = "docs/statefulset.md"
	serviceHost     = "etcd.demo.svc.cluster.local"

	// pageDirVariable is set only inside the test's namespaces. It names a
	// directory with the parallax binary and the file that covers /etc/hosts.
	pageDirVariable = "STATEFULSET_PAGE_DIR"
)

// fakeKubectl defines a shell function that prints the root password for
// "kubectl get secret", and runs the container's command for "kubectl run".
const fakeKubectl = `kubectl() {
	case "$*" in
	*"get secret etcd "*etcd-root-password*) printf %s ` + cluster.RootPassword + ` | base64; return;;
	*PARALLAX_PASSWORD*etcd-root-password*) export PARALLAX_PASSWORD=` + cluster.RootPassword + `;;
	esac
	while [ "$1" != -- ]; do shift || return; done
	shift
	parallax "$@"
}
`

// TestStatefulSetPage_ChecksWork runs the checks in docs/statefulset.md against
// members that advertise the names of Pods. It runs in its own network
// namespace, so that the documented ports are free and no DNS query leaves the
// machine.
func TestStatefulSetPage_ChecksWork(t *testing.T) {
	t.Parallel()
	if os.Getenv(pageDirVariable) == "" {
		rerunInNamespaces(t)
		return
	}

	t.Run("plain and password", func(t *testing.T) {
		c := startStatefulSet(t, false)
		runInPod(t, c, pageCommand(t, `"$IMAGE" -- check`), 0, "on 3 members")
		runInShell(t, pageCommand(t, ":32379\n"), 0, "on 3 members")

		// One forward is missing from --endpoints, and another has stopped.
		runInShell(t, "parallax check --wait 3s --endpoints 127.0.0.1:12379,127.0.0.1:1", 3,
			"etcd-1.etcd-headless", "cannot resolve its host name", "such as a forwarded port, to --endpoints",
			"The cluster has a leader", "a port forward that has stopped")

		harness.EditDB(t, c, c.Members[1], func(db string) error { return fault.ChangeValue(db, "/key", "other") })
		require.NoError(t, c.EnableAuth(t.Context()))
		runInPod(t, c, pageCommand(t, "--overrides"), 1, "/key")
		runInShell(t, pageCommand(t, "base64 -d"), 1, "/key")
		runInShell(t, pageCommand(t, ":32379\n"), 3, "etcd requires authentication")
	})

	t.Run("TLS", func(t *testing.T) {
		c := startStatefulSet(t, true)
		check := strings.Replace(pageCommand(t, "--tls-server-name"),
			"--cacert ca.crt --cert cert.pem --key key.pem", strings.Join(c.ClientFlags(), " "), 1)
		runInShell(t, check, 0, "on 3 members")
		withoutName, _, _ := strings.Cut(check, "--tls-server-name")
		runInShell(t, withoutName, 3, serviceHost, "but not for 127.0.0.1")
	})
}

// rerunInNamespaces runs the current test in new network and mount namespaces.
func rerunInNamespaces(t *testing.T) {
	testutil.RequireProgram(t, "ip")

	// Modules cannot be downloaded inside the network namespace.
	_, err := binary.Etcd(t.Context(), binary.Etcd36)
	require.NoError(t, err)
	parallaxPath, err := binary.Parallax(t.Context(), false)
	require.NoError(t, err)
	dir := t.TempDir()
	require.NoError(t, os.Symlink(parallaxPath, filepath.Join(dir, "parallax")))

	args := []string{"--net", "--mount"}
	if os.Geteuid() != 0 {
		args = append(args, "--user", "--map-root-user")
	}
	testutil.RequireNamespaces(t, args...)
	const script = `ip link set lo up; ip address add 10.244.0.0/24 dev lo
		: >"$0/hosts"; mount --bind "$0/hosts" /etc/hosts; exec "$@"`
	args = append(args, "sh", "-ec", script, dir, os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd := exec.CommandContext(t.Context(), "unshare", args...)
	cmd.Env = append(os.Environ(), pageDirVariable+"="+dir, "PATH="+dir+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// pageCommand returns the first command on the page that contains substring.
func pageCommand(t *testing.T, substring string) string {
	t.Helper()
	for _, c := range parseCommands(t, statefulSetPage) {
		if strings.Contains(c.text, substring) {
			return c.text
		}
	}
	t.Fatalf("%s has no command that contains %q", statefulSetPage, substring)
	return ""
}

func podHost(ordinal int) string {
	return fmt.Sprintf("etcd-%d.etcd-headless.demo.svc.cluster.local", ordinal)
}

// podIP is in the test's network namespace. A loopback address would get no password.
func podIP(ordinal int) string { return fmt.Sprint("10.244.0.", 1+ordinal) }

// startStatefulSet starts three members with one key, a Service, and the port
// forwards on the page. As in the Bitnami chart, each member advertises both its
// own name and that of the Service.
func startStatefulSet(t *testing.T, useTLS bool) *cluster.Cluster {
	var addresses []string
	c := cluster.StartT(t, cluster.Options{
		ExtraFlags: cheapLogins,
		TLS:        useTLS,
		ExtraSANs:  []string{serviceHost},
		Prepare: func(m *cluster.Member) error {
			scheme, address, _ := strings.Cut(m.ClientURL, "://")
			_, port, err := net.SplitHostPort(address)
			m.Flags = []string{fmt.Sprintf("--advertise-client-urls=%s://%s:%s,%[1]s://%[4]s:2379",
				scheme, podHost(len(addresses)), port, serviceHost)}
			addresses = append(addresses, address)
			return err
		},
	})
	_, err := c.Put(t.Context(), "/key", "value")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))

	forward(t, "127.0.0.1:2379", addresses...)
	localPort := regexp.MustCompile(`(\d+):2379`)
	for ordinal, address := range addresses {
		_, port, _ := strings.Cut(address, ":")
		forward(t, podIP(ordinal)+":"+port, address)
		command := pageCommand(t, "port-forward pod/etcd-"+strconv.Itoa(ordinal))
		forward(t, "127.0.0.1:"+localPort.FindStringSubmatch(command)[1], address)
	}
	return c
}

// forward relays connections from address to each of the targets in turn, until
// the test ends.
func forward(t *testing.T, address string, targets ...string) {
	listener, err := net.Listen("tcp", address)
	require.NoError(t, err)
	var wg sync.WaitGroup
	t.Cleanup(func() {
		listener.Close()
		wg.Wait()
	})
	relay := func(dst, src net.Conn) {
		defer dst.Close()
		_, _ = io.Copy(dst, src) // either side may reset its connection
	}
	wg.Go(func() {
		for i := 0; ; i++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", targets[i%len(targets)])
			if err != nil {
				client.Close()
				continue
			}
			wg.Go(func() { relay(client, server) })
			wg.Go(func() { relay(server, client) })
		}
	})
}

// runInPod is like runInShell, but the names of the Service and of the Pods
// resolve while the command runs.
func runInPod(t *testing.T, c *cluster.Cluster, command string, wantCode int, want ...string) {
	t.Helper()
	hosts := "127.0.0.1 etcd " + serviceHost + "\n"
	for ordinal := range c.Members {
		hosts += podIP(ordinal) + " " + podHost(ordinal) + "\n"
	}
	writeHosts := func(content string) {
		require.NoError(t, os.WriteFile(filepath.Join(os.Getenv(pageDirVariable), "hosts"), []byte(content), 0o600))
	}
	writeHosts(hosts)
	defer writeHosts("")
	runInShell(t, command, wantCode, want...)
}

// runInShell runs command, and checks its exit code and that its output contains
// each string in want. A consistent result must not come with a warning.
func runInShell(t *testing.T, command string, wantCode int, want ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-c", fakeKubectl+command)
	output, err := cmd.CombinedOutput()
	out := string(output)
	assert.Equal(t, wantCode, cmd.ProcessState.ExitCode(), "%s: %v\n%s", command, err, out)
	if wantCode == 0 {
		assert.NotContains(t, out, "WARNING", command)
	}
	for _, substring := range want {
		if !strings.Contains(out, substring) {
			t.Errorf("%s: the output does not contain %q\n%s", command, substring, out)
		}
	}
}
