package harness

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// NewKubeadmNode returns a root directory with the manifests and certificates of a kubeadm node whose
// member listens at etcdURL. The server certificate is valid for proxyIP. The caller must be a package
// directly below tests/e2e.
func NewKubeadmNode(t *testing.T, ca *testutil.CA, etcdURL, proxyIP string) (root string) {
	t.Helper()
	root = t.TempDir()
	require.NoError(t, os.CopyFS(root, os.DirFS("../../../config/testdata/nodes/kubeadm")))
	for _, name := range []string{"etcd.yaml", "kube-apiserver.yaml"} {
		path := root + "/etc/kubernetes/manifests/" + name
		manifest := strings.ReplaceAll(string(testutil.Must(os.ReadFile(path))), "https://127.0.0.1:2379", etcdURL)
		require.NoError(t, os.WriteFile(path, []byte(manifest), 0o600))
	}

	install := func(source, name string) {
		require.NoError(t, os.WriteFile(root+"/etc/kubernetes/pki/"+name, testutil.Must(os.ReadFile(source)), 0o600))
	}
	install(ca.CertFile, "etcd/ca.crt")
	for name, pair := range map[string]testutil.KeyPair{
		"etcd/server":             ca.Issue("server", testutil.WithHosts(proxyIP)),
		"etcd/healthcheck-client": ca.Issue("kube-etcd-healthcheck-client"),
		"apiserver-etcd-client":   ca.Issue("kube-apiserver-etcd-client"),
	} {
		install(pair.CertFile, name+".crt")
		install(pair.KeyFile, name+".key")
	}
	return root
}

// WriteKubeadmConfig writes the file that "parallax config kubeadm" would print on the node at root,
// with stateDir in place of /var/lib/parallax. It returns the file's path.
func WriteKubeadmConfig(t *testing.T, root, stateDir string) string {
	t.Helper()
	file, _, err := config.Kubeadm(root)
	require.NoError(t, err)
	path := root + "/parallax.yaml"
	require.NoError(t, os.WriteFile(path, []byte(strings.ReplaceAll(file, "/var/lib/parallax", stateDir)), 0o600))
	return path
}
