package monitoring

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	proxyURL = "https://10.0.0.1:23790"

	// oneClientConfig is the setup of docs/tls.md: the proxy admits one client, and connects to etcd
	// with that client's certificate.
	oneClientConfig = "listen-client-urls: " + proxyURL + `
cert-file: /etc/etcd/pki/server.crt
key-file: /etc/etcd/pki/server.key
trusted-ca-file: /etc/etcd/pki/ca.crt
client-cert-allowed-cn: [app]
endpoints: [https://10.0.0.1:2379, https://10.0.0.2:2379, https://10.0.0.3:2379]
cacert: /etc/etcd/pki/ca.crt
cert: /etc/parallax/app.crt
key: /etc/parallax/app.key
`
)

// bootHostWithProxy starts etcd, and the service with oneClientConfig. It returns the certificate of
// the client.
func bootHostWithProxy(t *testing.T) (*host, testutil.KeyPair) {
	testutil.RequireProgram(t, "ip")
	h := bootHostWithoutEtcd(t)
	h.startEtcd(t)
	h.Run(t, readPage(t, "install.md", "## Install by hand").next(t, "sh"))
	app := h.ca.Issue("app")
	h.installPair(t, app, "/etc/parallax/app")
	h.WriteFile(t, configPath, oneClientConfig)
	h.Run(t, "systemctl start parallax")
	h.WaitFor(t, "parallax status")
	return h, app
}

// installPair copies a certificate and its key to path.crt and path.key on the machine.
func (h *host) installPair(t *testing.T, pair testutil.KeyPair, path string) {
	h.Install(t, pair.CertFile, path+".crt")
	h.Install(t, pair.KeyFile, path+".key")
}

// connectionTest returns a command that connects to url with path.crt and path.key.
func connectionTest(url, path string) string {
	return "etcdctl --endpoints=" + url + " --cacert=/etc/etcd/pki/ca.crt --cert=" + path + ".crt --key=" + path +
		".key endpoint health"
}

func TestRunbook_ValidatesBeforeRestart(t *testing.T) {
	t.Parallel()
	h, app := bootHostWithProxy(t)
	restart := readPage(t, "runbook.md", `<a id="reconfigure">`).next(t, "sh")
	edit := func(from, to string) { h.WriteFile(t, configPath, strings.Replace(oneClientConfig, from, to, 1)) }

	var numDials atomic.Int64
	client, err := cluster.Connect([]string{proxyURL}, h.ca.ClientTLS(app),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			numDials.Add(1)
			return h.Dial(ctx, address)
		}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	write := func() {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
		defer cancel()
		// An election may fail the request.
		require.NoError(t, wait.Until(ctx, "a write to succeed", func() error {
			_, err := client.Put(ctx, "/key", "value")
			return err
		}))
	}

	t.Log("A second client is refused, and the runbook leads to the validation")
	h.installPair(t, h.ca.Issue("admin"), "/root/admin")
	_, err = h.Try(t, connectionTest(proxyURL, "admin")+" --command-timeout=1s")
	require.Error(t, err)
	h.WaitFor(t, `(parallax status || true) | grep 'Refused .*"admin" is not listed'`)
	require.Regexp(t, `runbook\s+reconfigure`, h.Run(t, "parallax runbook refused"))

	t.Log("The validation rejects the second name, and the first client stays connected")
	write()
	pid, dialsBefore := h.property(t, "MainPID"), numDials.Load()
	edit("[app]", "[app, admin]")
	_, err = h.Try(t, restart)
	require.Equal(t, pid, h.property(t, "MainPID"), "the proxy was stopped")
	require.ErrorContains(t, err, "set --clients-act-as=app")

	t.Log("It also rejects a path that is valid only in the operator's directory")
	edit("/etc/parallax/app.crt", "app.crt")
	_, err = h.Try(t, "cd /etc/parallax\n"+restart)
	require.Equal(t, pid, h.property(t, "MainPID"), "the proxy was stopped")
	require.ErrorContains(t, err, "app.crt does not exist")

	t.Log("A variable from the runbook's own setup does not hide a mistake in the file")
	edit("https://10.0.0.1:2379,", proxyURL+",")
	_, err = h.Try(t, "export PARALLAX_ENDPOINTS=https://10.0.0.1:2379\n"+restart)
	require.Equal(t, pid, h.property(t, "MainPID"), "the proxy was stopped")
	require.ErrorContains(t, err, "--endpoints")
	write()
	require.Equal(t, dialsBefore, numDials.Load(), "the client had to reconnect")

	t.Log("The corrected file admits both clients")
	edit("[app]", "[app, admin]\nclients-act-as: app")
	require.Empty(t, h.Run(t, restart))
	h.WaitFor(t, connectionTest(proxyURL, "admin"))
	write()

	t.Log("The validation misses what the runbook says, and the copy brings the service back")
	h.Run(t, "cp /etc/etcd/pki/ca.crt /root/")
	for _, tt := range []struct{ from, to, wantReason string }{
		{proxyURL, "https://0.0.0.0:2380", "address already in use"},
		{"/etc/etcd/pki/ca.crt", "/root/ca.crt", "CA file /root/ca.crt"},
	} {
		edit(tt.from, tt.to)
		_, err = h.Try(t, restart)
		require.ErrorContains(t, err, "Job for parallax.service failed")
		h.WriteFile(t, configPath, oneClientConfig)
		h.WaitFor(t, "journalctl -u parallax | grep '"+tt.wantReason+"'; parallax status --probe ready")
	}
}

// The probes keep their connections after a reload, so only a new connection shows that etcd does
// not accept the new certificate.
func TestRunbook_NoticesRenewalFromAnotherCA(t *testing.T) {
	t.Parallel()
	h, app := bootHostWithProxy(t)
	h.installPair(t, app, "/root/app")

	page := readPage(t, "runbook.md", `<a id="certificates">`)
	page.next(t, "sh") // the renewal on kubeadm
	// The runbook's setup exports such variables, and etcdctl rejects a flag that conflicts with one.
	lastStep := "export ETCDCTL_CACERT=/etc/etcd/pki/ca.crt\n" + page.next(t, "sh")
	fillIn := func(url, path string) string {
		return strings.NewReplacer("URL", url, "CA_FILE", "/etc/etcd/pki/ca.crt",
			"CERT_FILE", path+".crt", "KEY_FILE", path+".key").Replace(lastStep)
	}
	throughProxy, toMember := fillIn(proxyURL, "/root/app"), fillIn("https://10.0.0.1:2379", "/etc/parallax/app")
	renew := func(ca *testutil.CA) {
		const countReloads = "journalctl -u parallax | grep -c 'reloaded TLS certificate files'"
		before := h.Run(t, countReloads+" || true")
		h.installPair(t, ca.Issue("app"), "/etc/parallax/app")
		h.Run(t, "systemctl reload parallax") // instead of waiting for the next poll
		h.WaitFor(t, "(( $("+countReloads+") > "+before+" ))")
	}

	t.Log("A certificate from another CA is loaded, and the proxy stays ready, but the last step fails")
	renew(testutil.NewCA(t.TempDir()))
	// Each command retries for five seconds, so run both at once.
	out := h.Run(t, "("+throughProxy+") && echo passed &\n("+toMember+") && echo passed &\nwait")
	require.NotContains(t, out, "passed")
	require.Equal(t, 2, strings.Count(out, "is unhealthy"), out)
	h.WaitFor(t, "parallax status --probe ready")
	h.WaitFor(t, "(parallax status || true) | grep 'Refused .*--cert'")

	t.Log("A certificate from the right CA passes")
	renew(h.ca)
	h.WaitFor(t, throughProxy)
	h.WaitFor(t, toMember)
}
