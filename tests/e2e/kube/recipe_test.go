package kube

import (
	"context"
	"crypto/tls"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// The tests in this file run the blocks of the kubeadm guide as printed, and stand in for systemd and
// the kubelet. "make test-kubernetes" follows the whole guide on a real cluster.

const (
	kubeadmGuide = "docs/kubeadm.md"

	// Each of these strings identifies a block.
	configBlock   = "parallax config kubeadm >"
	wayInBlock    = ":23790#"
	wayOutBlock   = "s/:23790/"
	externalBlock = "cert-file: /etc/parallax/server.crt"

	apiServerManifest = "/etc/kubernetes/manifests/kube-apiserver.yaml"
	serviceConfig     = "/etc/parallax/parallax.yaml"
	serviceCommand    = "exec parallax serve --config " + serviceConfig
	serviceURL        = "https://127.0.0.1:23790"
)

func TestKubeadmRecipe_ServesKubeAPIServer(t *testing.T) {
	requireKubernetes(t)

	t.Run("three members", func(t *testing.T) { testRecipe(t, 3) })
	// kubeadm's files do not tell the size of the cluster, so a single node gets the same file.
	t.Run("one member", func(t *testing.T) {
		harness.SkipUnlessFull(t)
		testRecipe(t, 1)
	})
}

func testRecipe(t *testing.T, size int) {
	if !harness.InOwnNetwork(t) {
		return
	}
	n := startKubeadmNode(t, "127.0.0.1", size)
	n.mustRun(readBlock(t, kubeadmGuide, configBlock))
	service := n.startService()
	n.mustRun(readBlock(t, kubeadmGuide, wayInBlock))

	plane := startControlPlane(t, n.storageFlags())
	requireProtectedWrite(t, plane, "stacked")

	ca := n.etcd.CA
	otherName := ca.ClientTLS(ca.Issue("other"))
	require.NoError(t, getVersion(n.etcd.Members[0].ClientURL, otherName), "etcd itself accepts any name")
	require.Error(t, getVersion(serviceURL, otherName), "another name from etcd's CA")
	require.Error(t, getVersion(serviceURL, ca.ClientTLS()), "no certificate")
	require.NoError(t, getVersion(serviceURL, ca.ClientTLS(ca.Issue("kube-etcd-healthcheck-client"))))

	// The file for an external etcd has the same listener, which saves starting a second kube-apiserver.
	require.NoError(t, service.Terminate(stopTimeout))
	external := regexp.MustCompile(`(?m)^endpoints: .*`).ReplaceAllString(readBlock(t, kubeadmGuide, externalBlock),
		"endpoints: ["+strings.Join(n.etcd.Endpoints(), ", ")+"]")
	require.NoError(t, os.WriteFile(n.root+serviceConfig, []byte(external), 0o600))
	n.mustRun("mv /etc/kubernetes/pki/etcd/server.* /etc/parallax && rm /etc/kubernetes/manifests/etcd.yaml")
	n.startService()
	requireProtectedWrite(t, plane, "external")
	require.Error(t, getVersion(serviceURL, otherName), "another name from the external etcd's CA")
}

func requireProtectedWrite(t *testing.T, plane *controlPlane, namespace string) {
	t.Helper()
	require.NoError(t, plane.create(t.Context(), "/api/v1/namespaces", namespace))
	harness.Eventually(t, "responses to be protected", func() bool {
		status, _ := harness.RunReport(t, "status")
		majority := status.Monitoring.Clients.Majority
		return majority != nil && majority.State == report.MajorityActive && majority.Protected > 0
	})
}

func TestKubeadmRecipe_GoesInAndOut(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) {
		return
	}
	t.Run("IPv4", func(t *testing.T) { testInAndOut(t, "127.0.0.1") })
	t.Run("IPv6", func(t *testing.T) { testInAndOut(t, "::1") })
}

func testInAndOut(t *testing.T, ip string) {
	n := startKubeadmNode(t, ip, 1)
	n.mustRun(`sed -i '/- kube-apiserver/a\    - --encryption-provider-config=/added/by/hand' ` + apiServerManifest)
	original := n.readFile(apiServerManifest)
	n.mustRun(readBlock(t, kubeadmGuide, configBlock))

	wayIn := readBlock(t, kubeadmGuide, wayInBlock)
	n.run(wayIn)
	require.Equal(t, original, n.readFile(apiServerManifest), "the way in must do nothing without a proxy")

	for _, page := range []string{kubeadmGuide, "docs/runbook.md"} {
		service := n.startService()
		for range 2 { // each step can be repeated
			n.mustRun(wayIn)
			n.requireStorageAt(loopback.URL("https", ip, 23790))
		}

		require.NoError(t, service.Kill())
		for range 2 {
			n.mustRun(readBlock(t, page, wayOutBlock))
			n.requireStorageAt(loopback.URL("https", ip, 2379))
		}
		require.Equal(t, original, n.readFile(apiServerManifest), page)
	}
	require.Len(t, testutil.Must(os.ReadDir(n.root+filepath.Dir(apiServerManifest))), 2,
		"the kubelet would read a leftover file")

	installed := n.readFile(serviceConfig)
	n.mustRun("rm /etc/kubernetes/pki/etcd/server.key")
	require.NotZero(t, n.run(readBlock(t, kubeadmGuide, configBlock)))
	require.Equal(t, installed, n.readFile(serviceConfig), "a refusal must keep the existing file")
}

// readBlock returns the first fenced block of a page that contains substring.
func readBlock(t *testing.T, page, substring string) string {
	t.Helper()
	text := string(testutil.Must(os.ReadFile("../../../" + page)))
	for _, match := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(text, -1) {
		if strings.Contains(match[1], substring) {
			return match[1]
		}
	}
	t.Fatalf("%s has no block with %q", page, substring)
	return ""
}

// A kubeadmNode runs the first member of etcd, and has Parallax installed.
type kubeadmNode struct {
	*testing.T
	etcd *cluster.Cluster
	root string // has the node's /etc and /var/lib/parallax
}

// startKubeadmNode starts a cluster whose first member listens on port 2379 of ip.
func startKubeadmNode(t *testing.T, ip string, size int) *kubeadmNode {
	t.Helper()
	options := clusterOptions()
	options.Size, options.ExtraSANs = size, []string{ip}
	options.Prepare = func(m *cluster.Member) error {
		if m.Name == "m1" {
			m.ClientURL = loopback.URL("https", ip, 2379)
		}
		return nil
	}
	return newKubeadmNode(t, cluster.StartT(t, options), ip)
}

// newKubeadmNode returns the node of a member that listens on port 2379 of ip.
func newKubeadmNode(t *testing.T, etcd *cluster.Cluster, ip string) *kubeadmNode {
	t.Helper()
	root := harness.NewKubeadmNode(t, etcd.CA, loopback.URL("https", ip, 2379), ip)
	for _, dir := range []string{"/bin", "/etc/parallax", "/var/lib/parallax"} {
		require.NoError(t, os.MkdirAll(root+dir, 0o700))
	}
	require.NoError(t, os.Symlink(harness.ParallaxPath(t), root+"/bin/parallax"))
	return &kubeadmNode{T: t, etcd: etcd, root: root}
}

func (n *kubeadmNode) readFile(path string) string {
	return string(testutil.Must(os.ReadFile(n.root + path)))
}

// A nodeProcess is a script that has been started on a node.
type nodeProcess struct {
	*process.Process
	output *testutil.LogBuffer // stdout and stderr
}

// start starts a Bash script that sees the node's directories in place of the host's.
func (n *kubeadmNode) start(script string) nodeProcess {
	n.Helper()
	const enter = `mount --bind "$NODE/etc" /etc && mount --bind "$NODE/var/lib" /var/lib || exit` + "\n"
	var output testutil.LogBuffer
	proc, err := process.Start(process.Spec{
		Path: "unshare", Args: []string{"--mount", "bash", "-c", enter + script}, Stdout: &output, Stderr: &output,
		Env: []string{"NODE=" + n.root, "PATH=" + n.root + "/bin:" + os.Getenv("PATH")},
	})
	require.NoError(n.T, err)
	n.Cleanup(func() {
		require.NoError(n.T, proc.Terminate(stopTimeout))
		n.Logf("$ %s\n%s", script, output.String())
		require.NoError(n.T, testutil.CheckNoCrash([]byte(output.String())))
	})
	return nodeProcess{proc, &output}
}

// run runs a script on the node, and returns its exit code.
func (n *kubeadmNode) run(script string) int {
	n.Helper()
	proc := n.start(script)
	<-proc.Done()
	return proc.ExitCode()
}

func (n *kubeadmNode) mustRun(script string) {
	n.Helper()
	require.Zero(n.T, n.run(script), script)
}

// startService runs the command of parallax.service, and waits until the proxy is ready.
func (n *kubeadmNode) startService() nodeProcess {
	n.Helper()
	service := n.start(serviceCommand)
	harness.Eventually(n.T, "the proxy to be ready", func() bool {
		require.True(n.T, service.Running())
		_, exitCode := harness.RunParallax(n.T, "status", "--probe=ready")
		return exitCode == 0
	})
	return service
}

// storageFlags returns the flags for etcd in kube-apiserver's manifest, with paths that work on the host.
func (n *kubeadmNode) storageFlags() []string {
	manifest := strings.ReplaceAll(n.readFile(apiServerManifest), "=/etc/", "="+n.root+"/etc/")
	return regexp.MustCompile(`--etcd-\S+`).FindAllString(manifest, -1)
}

// requireStorageAt checks that kube-apiserver's manifest names url, and that its identity can write there.
func (n *kubeadmNode) requireStorageAt(url string) {
	n.Helper()
	require.Contains(n.T, n.storageFlags(), "--etcd-servers="+url)
	client, err := cluster.Connect([]string{url}, n.etcd.CA.ClientTLS(n.etcd.CA.Issue("kube-apiserver-etcd-client")))
	require.NoError(n.T, err)
	defer func() { _ = client.Close() }()

	ctx, cancel := context.WithTimeout(n.Context(), startTimeout)
	defer cancel()
	_, err = client.Put(ctx, "/registry/health", "ok")
	require.NoError(n.T, err, url)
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
