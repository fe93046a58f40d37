package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// The guide redirects stdout to the service's file.
func TestConfigKubeadm_PrintsOnlyFileOnStdout(t *testing.T) {
	t.Parallel()
	binaryPath, err := binary.Parallax(t.Context(), false)
	require.NoError(t, err)

	// The command does not connect, so no member runs.
	ca := testutil.NewCA(t.TempDir())
	c := &cluster.Cluster{
		CA: ca, ClientPair: ca.Issue("client"), Members: []*cluster.Member{{ClientURL: "https://127.0.0.1:2379"}},
	}
	n := newFakeNode(t, binaryPath, c, "kubeadm")
	dir := n.root + "/etc/kubernetes/"
	testutil.NewCA(dir+"pki").Issue("apiserver-etcd-client", testutil.WithCommonName("kube-apiserver-etcd-client"))

	code, file, stderr := n.run(0, "config", "kubeadm")
	require.Zero(t, code, stderr)
	assert.Contains(t, file, "\nlisten-client-urls: ")
	assert.Empty(t, stderr)

	// The help of "config print" has this example. The command loads the certificates that it detects.
	code, detected, stderr := n.run(0, "config", "print")
	require.Zero(t, code, stderr)
	assert.Contains(t, detected, "\ncacert: /etc/kubernetes/pki/etcd/ca.crt\n")

	manifest := string(testutil.Must(os.ReadFile(dir + "manifests/kube-apiserver.yaml")))
	manifest = strings.ReplaceAll(manifest, "--etcd-servers=", "--etcd-servers=https://127.0.0.1:23790,")
	require.NoError(t, os.WriteFile(dir+"manifests/kube-apiserver.yaml", []byte(manifest), 0o600))
	code, stdout, stderr := n.run(0, "config", "kubeadm")
	assert.Zero(t, code)
	assert.Equal(t, file, stdout)
	assert.Contains(t, stderr, "warning: kube-apiserver spreads its requests")

	assertRefuses := func(wantStart string) {
		t.Helper()
		code, stdout, stderr := n.run(1000, "config", "kubeadm")
		assert.Equal(t, 1, code)
		assert.Empty(t, stdout)
		assert.Regexp(t, "^parallax: "+wantStart, stderr)
	}
	for _, name := range []string{"pki/etcd/server.key", "manifests/kube-apiserver.yaml", "manifests/etcd.yaml"} {
		require.NoError(t, os.Chmod(dir+name, 0))
		assertRefuses("only root can read kubeadm's files; run this command with sudo .*" + name)
	}
	require.NoError(t, os.Remove(dir+"manifests/etcd.yaml"))
	assertRefuses("kubeadm runs no etcd member on this host")
}
