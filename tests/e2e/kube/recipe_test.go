package kube

import (
	"bytes"
	"crypto/tls"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// sudoServePattern matches a serve command, including its continuation lines.
var sudoServePattern = regexp.MustCompile(`sudo parallax serve (.*\\\n)*.*`)

// TestKubeadmRecipe_ServesKubeAPIServer follows the README on a node with kubeadm's files.
func TestKubeadmRecipe_ServesKubeAPIServer(t *testing.T) {
	requireKubernetes(t)
	testutil.RequireProgram(t, "unshare")

	t.Run("three members", func(t *testing.T) { testRecipe(t, 3) })
	// kubeadm's files do not tell the size of the cluster, so a single node gets the same command.
	t.Run("one member", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		testRecipe(t, 1)
	})
}

func testRecipe(t *testing.T, size int) {
	const adminPort = 23791
	options := clusterOptions()
	options.Size = size
	etcd := cluster.StartT(t, options)
	ip, err := loopback.Address(proxyPort, adminPort)
	require.NoError(t, err)
	proxyURL, adminURL := loopback.URL("https", ip, proxyPort), loopback.URL("http", ip, adminPort)
	root := newKubeadmNode(t, etcd, ip)

	readme := string(testutil.Must(os.ReadFile("../../../README.md")))
	first, refusal := startOnNode(t, root, strings.ReplaceAll(sudoServePattern.FindString(readme), "127.0.0.1", ip))
	harness.Eventually(t, "the refusal", func() bool { return !first.Running() })
	require.Equal(t, 2, first.ExitCode())
	require.Regexp(t, sudoServePattern, refusal.String())

	// The admin listener moves to this test's address, because other tests share 127.0.0.1.
	proxy, _ := startOnNode(t, root, sudoServePattern.FindString(refusal.String()),
		"PARALLAX_LISTEN_ADMIN_URLS="+adminURL)
	apiServerCert := etcd.CA.Issue("kube-apiserver-etcd-client")
	harness.Eventually(t, "the proxy to relay a request", func() bool {
		require.True(t, proxy.Running())
		return getVersion(proxyURL, etcd.CA.ClientTLS(apiServerCert)) == nil
	})

	plane := startControlPlane(t, []string{
		"--etcd-servers=" + proxyURL, "--etcd-cafile=" + etcd.CA.CertFile,
		"--etcd-certfile=" + apiServerCert.CertFile, "--etcd-keyfile=" + apiServerCert.KeyFile,
	})
	require.NoError(t, plane.create(t.Context(), "/api/v1/namespaces", "trial"))
	harness.Eventually(t, "responses to be protected", func() bool {
		status, _ := harness.RunReport(t, "status", "--admin="+adminURL)
		majority := status.Monitoring.Clients.Majority
		return majority != nil && majority.State == report.MajorityActive && majority.Protected > 0
	})
	status, _ := harness.RunParallax(t, "status", "--admin="+adminURL)
	t.Log(status)

	otherName := etcd.CA.ClientTLS(etcd.CA.Issue("other"))
	require.NoError(t, getVersion(etcd.Members[0].ClientURL, otherName), "etcd itself accepts any name")
	require.Error(t, getVersion(proxyURL, otherName), "another name from etcd's CA")
	require.Error(t, getVersion(proxyURL, etcd.CA.ClientTLS()), "no certificate")
	require.NoError(t, getVersion(proxyURL, etcd.CA.ClientTLS(etcd.CA.Issue("kube-etcd-healthcheck-client"))))
}

// newKubeadmNode returns the root directory of a node that runs the first member of etcd, and has
// Parallax installed. ip stands for the node's 127.0.0.1.
func newKubeadmNode(t *testing.T, etcd *cluster.Cluster, ip string) string {
	t.Helper()
	root := t.TempDir()
	require.NoError(t, os.CopyFS(root, os.DirFS("../../../config/testdata/nodes/kubeadm")))
	for _, name := range []string{"etcd.yaml", "kube-apiserver.yaml"} {
		path := root + "/etc/kubernetes/manifests/" + name
		manifest := string(testutil.Must(os.ReadFile(path)))
		manifest = strings.ReplaceAll(manifest, "https://127.0.0.1:2379", etcd.Members[0].ClientURL)
		require.NoError(t, os.WriteFile(path, []byte(manifest), 0o600))
	}

	const pki = "/etc/kubernetes/pki/etcd/"
	server := etcd.CA.Issue("server", testutil.WithHosts(ip))
	healthCheck := etcd.CA.Issue("kube-etcd-healthcheck-client")
	for path, source := range map[string]string{
		"/usr/bin/parallax":            testutil.Must(binary.Parallax(t.Context(), false)),
		pki + "ca.crt":                 etcd.CA.CertFile,
		pki + "server.crt":             server.CertFile,
		pki + "server.key":             server.KeyFile,
		pki + "healthcheck-client.crt": healthCheck.CertFile,
		pki + "healthcheck-client.key": healthCheck.KeyFile,
	} {
		out, err := exec.CommandContext(t.Context(), "install", "-D", "-m0700", source, root+path).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	return root
}

// startOnNode starts a shell command, in which sudo runs a program as root of the node. The buffer
// has the command's stderr, and must not be read until the process has exited.
func startOnNode(t *testing.T, root, command string, environ ...string) (*process.Process, *bytes.Buffer) {
	t.Helper()
	const sudo = `sudo() { exec unshare --map-root-user --root="$NODE" "$@"; }; `
	var stderr bytes.Buffer
	proc, err := process.Start(process.Spec{
		Path: "sh", Args: []string{"-c", sudo + command}, Stderr: &stderr,
		Env: append(environ, "NODE="+root), DropEnvPrefixes: []string{"PARALLAX_", "ETCD"},
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, proc.Terminate(stopTimeout))
		t.Logf("$ %s\n%s", command, &stderr)
		require.NoError(t, testutil.CheckNoCrash(stderr.Bytes()))
	})
	return proc, &stderr
}

// getVersion returns an error unless a request for etcd's version gets a response.
func getVersion(url string, tlsConfig *tls.Config) error {
	transport := &http.Transport{TLSClientConfig: tlsConfig, DisableKeepAlives: true}
	response, err := (&http.Client{Transport: transport, Timeout: requestTimeout}).Get(url + "/version")
	if err != nil {
		return err
	}
	return response.Body.Close()
}
