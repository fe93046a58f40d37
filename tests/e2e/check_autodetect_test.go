package e2e

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// fakeNode is a directory that Parallax runs in as the root file system of a
// Kubernetes node.
type fakeNode struct {
	*testing.T
	root string
}

// newFakeNode creates a node with the files of the given Kubernetes
// distributions and a copy of the Parallax binary. It rewrites the files to
// refer to the first member of c and to c's certificates.
func newFakeNode(t *testing.T, binaryPath string, c *cluster.Cluster, distributions ...string) fakeNode {
	t.Helper()
	testutil.RequireNamespaces(t, "--user", "--map-root-user")
	n := fakeNode{t, t.TempDir()}
	for _, distribution := range distributions {
		require.NoError(n.T, os.CopyFS(n.root, os.DirFS("../../config/testdata/nodes/"+distribution)))
	}

	clientURL := regexp.MustCompile(`https://[\d.]+:(2379|4001)`)
	require.NoError(n.T, filepath.WalkDir(n.root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		placeholders := map[string]string{
			"CA\n":   c.CA.CertFile,
			"CERT\n": c.ClientPair.CertFile,
			"KEY\n":  c.ClientPair.KeyFile,
		}
		if realFile := placeholders[string(content)]; realFile != "" {
			content, err = os.ReadFile(realFile)
		} else {
			content = clientURL.ReplaceAll(content, []byte(c.Members[0].ClientURL))
		}
		return errors.Join(err, os.WriteFile(path, content, 0o600))
	}))

	// A process that another test forks would inherit the open file, and executing the
	// copy would then fail with ETXTBSY (go.dev/issue/22315).
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	content, err := os.ReadFile(binaryPath)
	require.NoError(n.T, err)
	require.NoError(n.T, os.WriteFile(filepath.Join(n.root, "parallax"), content, 0o755))
	return n
}

// run runs Parallax chrooted to the node, as the user with the given ID.
func (n fakeNode) run(uid int, args ...string) (exitCode int, stdout, stderr string) {
	n.Helper()
	cmd := exec.CommandContext(n.Context(), "/parallax", args...)
	cmd.Dir, cmd.Env = "/", []string{}
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: n.root, Cloneflags: syscall.CLONE_NEWUSER,
		UidMappings: []syscall.SysProcIDMap{{ContainerID: uid, HostID: os.Getuid(), Size: 1}}}
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	if err := cmd.Run(); cmd.ProcessState == nil {
		n.Fatal(err)
	}
	require.NoError(n.T, testutil.CheckNoCrash(errOut.Bytes()))
	return cmd.ProcessState.ExitCode(), out.String(), errOut.String()
}

// TestCheck_DetectsEtcdOnControlPlaneNode checks that "parallax check" needs no
// flags on a control-plane node, and that it explains the problem if etcd cannot
// be detected.
func TestCheck_DetectsEtcdOnControlPlaneNode(t *testing.T) {
	t.Parallel()
	binaryPath, err := binary.Parallax(t.Context(), false)
	require.NoError(t, err)
	c := cluster.StartT(t, cluster.Options{TLS: true})

	assertDetected := func(distribution, name, wantOutput string, command ...string) {
		code, stdout, stderr := newFakeNode(t, binaryPath, c, distribution).run(0, command...)
		assert.Zero(t, code, "%s, %s:\n%s%s", distribution, command, stdout, stderr)
		assert.Contains(t, stdout, "\n"+wantOutput, "%s, %s", distribution, command)
		prefix := "parallax: detected etcd settings from " + name + ": --endpoints=" + c.Members[0].ClientURL +
			" --cacert=/"
		assert.Regexp(t, "^"+regexp.QuoteMeta(prefix), stderr, "%s, %s", distribution, command)
	}
	for distribution, name := range map[string]string{"kubeadm": "kubeadm", "rke2": "RKE2", "k3s": "k3s",
		"kubespray": "kubespray", "kops": "kOps", "openshift": "OpenShift", "kubeasz": "kube-apiserver"} {
		assertDetected(distribution, name, "CONSISTENT", "check", "--verbose")
	}
	_, _, progress := newFakeNode(t, binaryPath, c, "kubeadm").run(0, "check")
	assert.NotContains(t, progress, "--cacert", "the detected flags need --verbose")

	bypassing := newFakeNode(t, binaryPath, c, "kubeadm")
	require.NoError(t, os.WriteFile(bypassing.root+"/etc/kubernetes/manifests/kube-apiserver.yaml",
		[]byte("spec: {containers: [{args: ['--etcd-servers=https://127.0.0.1:23790', '--etcd-servers="+
			c.Members[0].ClientURL+"']}]}"), 0o600))
	_, result, progress := bypassing.run(0, "check")
	assert.Contains(t, result+progress, "kube-apiserver spreads its requests", "the warning needs no --verbose")

	const (
		manifest = "etc/kubernetes/manifests/etcd.yaml"
		keyFile  = "etc/kubernetes/pki/etcd/healthcheck-client.key"
	)
	for name, tc := range map[string]struct {
		distributions  []string
		unreadableFile string
		code           int
		wantOutput     string
	}{
		"two distributions": {[]string{"rke2", "k3s"}, "", 2,
			"parallax: found more than one etcd configuration on this host; choose one by passing its flags:\n  " +
				"RKE2: --endpoints="},
		"not root": {[]string{"kubeadm"}, manifest, 2,
			"parallax: cannot read the kubeadm configuration to locate etcd: open /" + manifest +
				": permission denied; run Parallax as root, or specify the cluster with --endpoints"},
		"unreadable key": {[]string{"kubeadm"}, keyFile, 2,
			"cannot read key file /" + keyFile + ": permission denied; give read access to the user that " +
				"runs Parallax (UID 1000)"},
		"no etcd": {nil, "", 3, "no etcd endpoint is configured, and no kube-apiserver, "},
	} {
		n := newFakeNode(t, binaryPath, c, tc.distributions...)
		if tc.unreadableFile != "" {
			require.NoError(n.T, os.Chmod(filepath.Join(n.root, tc.unreadableFile), 0))
		}
		// An inconclusive check prints a report. A usage error never does.
		code, stdout, stderr := n.run(1000, "check", "--wait=0s")
		assert.Equal(t, tc.code, code, "%s:\n%s%s", name, stdout, stderr)
		if code == 2 {
			assert.Empty(t, stdout, name)
		}
		assert.Contains(t, stdout+stderr, tc.wantOutput, name)
	}

	// If the node's member is down, the flags in the error reach the others.
	n := newFakeNode(t, binaryPath, c, "kubeadm")
	require.NoError(n.T, c.Members[0].Stop())
	_, stdout, _ := n.run(1000, "check", "--wait=0s")
	flags := regexp.MustCompile(`add --endpoints=URL (.*) with `).FindStringSubmatch(stdout)
	if flags == nil {
		t.Fatalf("the output does not ask for --endpoints:\n%s", stdout)
	}
	require.NoError(n.T, c.Members[0].Start(t.Context()))
	args := strings.Fields("check --wait=1m --endpoints=" + c.Members[1].ClientURL + " " + flags[1])
	if _, stdout, stderr := n.run(1000, args...); !strings.Contains(stdout, "(3 members)") {
		t.Errorf("%s did not connect:\n%s%s", args, stdout, stderr)
	}
}

// These nodes have no kubelet, so the removal is a manual dry run. Package autorepair runs it as printed.
func TestCheck_PrintsRemovalThatConnectsFromHostOfDownMember(t *testing.T) {
	t.Parallel()
	binaryPath, err := binary.Parallax(t.Context(), false)
	require.NoError(t, err)
	c := cluster.StartT(t, cluster.Options{TLS: true})
	down := newFakeNode(t, binaryPath, c, "kubeadm")
	healthy := newFakeNode(t, binaryPath,
		&cluster.Cluster{CA: c.CA, ClientPair: c.ClientPair, Members: c.Members[1:]}, "kubeadm")
	require.NoError(t, c.Members[0].Stop())

	_, out, _ := down.run(0, "check", "--wait=0s")
	assert.Regexp(t, `1\. .*check from another member's host`, out)

	// The check offers no repair until the other members have elected a leader.
	var remove string
	harness.Eventually(t, "the check to offer a repair", func() bool {
		_, out, _ := healthy.run(0, "check", "--wait=2s")
		remove = regexp.MustCompile(`repair remove .*`).FindString(out)
		return remove != ""
	})
	code, out, stderr := down.run(0, strings.Fields(remove+" --manual --dry-run")...)
	assert.Zero(t, code, "%s:\n%s%s", remove, out, stderr)
}
