package statefulset

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/process"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// apiServerURL can be fixed because the test has its own network namespace.
const apiServerURL = "https://127.0.0.1:6443"

// An object is a Kubernetes object, or a part of one.
type object = map[string]any

// A controlPlane is a real kube-apiserver, and a real kube-controller-manager
// that runs the controllers for StatefulSets and volumes.
type controlPlane struct {
	kubeconfig string
	client     *http.Client
}

func startControlPlane(t *testing.T, programs map[string]string) *controlPlane {
	t.Helper()
	dir := t.TempDir()
	ca := testkit.NewCA(dir)
	admin := ca.Issue("admin", func(c *x509.Certificate) { c.Subject.Organization = []string{"system:masters"} })
	server := ca.Issue("apiserver", testkit.WithHosts("127.0.0.1"))
	p := &controlPlane{
		kubeconfig: filepath.Join(dir, "kubeconfig"),
		client:     &http.Client{Transport: &http.Transport{TLSClientConfig: ca.ClientTLS(admin)}},
	}
	must(t, os.WriteFile(p.kubeconfig, fmt.Appendf(nil, `
current-context: test
clusters: [{name: test, cluster: {server: %q, certificate-authority: %q}}]
users: [{name: test, user: {client-certificate: %q, client-key: %q}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
`, apiServerURL, ca.CertFile, admin.CertFile, admin.KeyFile), 0o600))

	start := func(name string, flags ...string) {
		var log testkit.LogBuffer
		proc, err := process.Start(process.Spec{Path: programs[name], Args: flags, Stdout: &log, Stderr: &log})
		must(t, err)
		t.Cleanup(func() {
			if !proc.Running() {
				t.Errorf("%s exited:\n%s", name, log.String())
			}
			must(t, proc.Kill())
		})
	}
	start("kube-apiserver",
		"--etcd-servers="+cluster.StartT(t, cluster.Options{Size: 1}).Endpoints()[0],
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
		"--tls-cert-file="+server.CertFile, "--tls-private-key-file="+server.KeyFile, "--client-ca-file="+ca.CertFile,
		"--service-account-issuer=test", "--service-account-key-file="+server.CertFile,
		"--service-account-signing-key-file="+server.KeyFile, "--disable-admission-plugins=ServiceAccount",
		"--service-cluster-ip-range=10.96.0.0/16")
	harness.Eventually(t, "kube-apiserver to be ready", func() bool {
		return p.send(t.Context(), http.MethodGet, "/readyz", nil, nil) == nil
	})
	start("kube-controller-manager", "--kubeconfig="+p.kubeconfig, "--leader-elect=false", "--secure-port=0",
		"--controllers=statefulset,persistentvolume-binder,pvc-protection,pv-protection",
		"--pvclaimbinder-sync-period=1s")
	return p
}

// send sends body, unless it is nil, and decodes the response into out, unless
// it is nil.
func (p *controlPlane) send(ctx context.Context, method, path string, body, out any) error {
	var encoded bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&encoded).Encode(body); err != nil {
			return err
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, apiServerURL+path, &encoded)
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		req.Header.Set("Content-Type", "application/merge-patch+json")
	}
	resp, err := p.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s: %s", method, path, content)
	}
	if out == nil {
		return nil
	}
	return json.Unmarshal(content, out)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
