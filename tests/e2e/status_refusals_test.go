package e2e

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const refusingHeadline = "clients are being refused"

func TestStatus_ExplainsRefusals(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	ca, otherCA := testutil.NewCA(t.TempDir()), testutil.NewCA(t.TempDir())
	clientTLS := ca.ClientTLS(ca.Issue("apiserver"))
	for name, tt := range map[string]struct {
		issuer, trusted   *testutil.CA
		allowedName, want string
	}{
		"name":        {ca, ca, "other", `"apiserver".*--client-cert-allowed-cn`},
		"CA":          {ca, otherCA, "apiserver", `"apiserver".*--trusted-ca-file`},
		"certificate": {otherCA, ca, "apiserver", `--cert-file`},
	} {
		t.Run(name, func(t *testing.T) {
			p := startWithTLSListener(t, c, tt.issuer, tt.trusted, tt.allowedName)
			requireRefused(t, p, clientTLS)
			text := waitForStatusText(t, p, refusingHeadline+`.* Refused .*`+tt.want)
			if strings.Contains(text, "No action is needed") {
				t.Errorf("the status says that no action is needed:\n%s", text)
			}
			// Any stranger can cause a refusal.
			require.NoError(t, p.WaitReady(t.Context()))
			harness.Eventually(t, "exit code 0", func() bool {
				_, code := harness.RunParallax(t, "status", "--admin="+p.AdminURL)
				return code == 0
			})
		})
	}
}

func TestStatus_KeepsRefusedNameAfterStrayRequests(t *testing.T) {
	t.Parallel()
	ca := testutil.NewCA(t.TempDir())
	p := startWithTLSListener(t, startPatientCluster(t), ca, ca, "other")
	requireRefused(t, p, ca.ClientTLS(ca.Issue("apiserver")))
	waitForStatusText(t, p, `Refused .*"apiserver"`)

	conn, err := net.Dial("tcp", hostPort(p.ClientURL))
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	_, err = fmt.Fprint(conn, "GET / HTTP/1.0\r\n\r\n")
	require.NoError(t, err)
	anonymous := ca.ClientTLS(ca.Issue("unused"))
	anonymous.Certificates = []tls.Certificate{{}}
	requireRefused(t, p, anonymous)
	for _, want := range []string{"does not use https", "provide a certificate", `"apiserver"`} {
		waitForStatusText(t, p, `Refused .*`+want)
	}
}

func TestStatus_BoundsAndEscapesRefusals(t *testing.T) {
	t.Parallel()
	const hostile = "\x1b[2J\r\nforged\u009b\u202e"
	const nameSize, maxStatusSize = 100 << 10, 16 << 10
	numConns := testSize(40, 1000)
	ca := testutil.NewCA(t.TempDir())
	issuers := []*testutil.CA{ca, testutil.NewCA(t.TempDir())}
	p := startWithTLSListener(t, startPatientCluster(t), ca, ca, "apiserver")
	before := harness.MemoryUsage(t, p).Peak

	for round, issuer := range issuers {
		for i := range numConns / len(issuers) {
			name := fmt.Sprint(round, i, hostile, strings.Repeat("x", nameSize))
			requireRefused(t, p, ca.ClientTLS(issuer.Issue("stranger", testutil.WithCommonName(name))))
		}
		for _, text := range []string{
			waitForStatusText(t, p, fmt.Sprintf(`Refused [\d,]+ connections.*"%d \d+.*forged`, round)),
			string(harness.HTTPGet(t, p.AdminURL+"/v1/status", nil)),
			string(p.Log()),
		} {
			if strings.ContainsAny(text, "\x1b\r\u009b\u202e") || strings.Contains(text, "\nforged") {
				t.Errorf("a name is not escaped in %.2000q", text)
			}
			if strings.Contains(text, strings.Repeat("x", 1000)) {
				t.Errorf("a name is not shortened in %.2000q", text)
			}
		}
	}
	if size := len(harness.HTTPGet(t, p.AdminURL+"/v1/status", nil)); size > maxStatusSize {
		t.Errorf("the status has %d bytes, want at most %d", size, maxStatusSize)
	}
	// With FULL=1, the names add up to twice the limit.
	growthMiB := (harness.MemoryUsage(t, p).Peak - before) >> 20
	t.Logf("%d refusals raised the peak memory by %d MiB", numConns, growthMiB)
	if growthMiB > 50 {
		t.Error("want at most 50 MiB")
	}

	clientTLS := ca.ClientTLS(ca.Issue("apiserver"))
	harness.Eventually(t, "a served client to clear the headline", func() bool {
		err := rangeWithoutReconnect(t.Context(), hostPort(p.ClientURL), clientTLS)
		return err == nil && !strings.Contains(harness.StatusReport(t, p).Summary, refusingHeadline)
	})
}

func TestStatus_IgnoresTCPHealthChecks(t *testing.T) {
	t.Parallel()
	c, ca := startPatientCluster(t), testutil.NewCA(t.TempDir())
	plain := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	for _, p := range []*parallax.Process{plain, startWithTLSListener(t, c, ca, ca, "app")} {
		checkTCPHealth(t, p)
		waitForNoClients(t, p)
		assertHealthyStatus(t, p)
		if clients := clientStatus(t, p); clients.HasServed || len(clients.Refusals) > 0 {
			t.Errorf("%s counted a health check as a client: %+v", p.ClientURL, clients)
		}
	}
}

// checkTCPHealth opens connections that send nothing, as a load balancer does.
func checkTCPHealth(t *testing.T, p *parallax.Process) {
	t.Helper()
	for range 10 {
		// HAProxy resets its connection, and most other checks close it.
		reset, closed := dialListener(t, p), dialListener(t, p)
		require.NoError(t, reset.SetLinger(0))
		require.NoError(t, reset.Close())
		require.NoError(t, closed.CloseWrite())
		_, _ = io.Copy(io.Discard, closed)
		require.NoError(t, closed.Close())
	}
}

func dialListener(t *testing.T, p *parallax.Process) *net.TCPConn {
	t.Helper()
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", hostPort(p.ClientURL))
	require.NoError(t, err)
	return conn.(*net.TCPConn)
}

// startWithTLSListener starts a proxy with a certificate from issuer, and waits for its scan.
func startWithTLSListener(
	t *testing.T, c *cluster.Cluster, issuer, trusted *testutil.CA, allowedName string,
) *parallax.Process {
	t.Helper()
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	pair := issuer.Issue("listener-"+ip, testutil.WithHosts(ip), testutil.WithExpiry(time.Now().AddDate(1, 0, 0)))
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints(), IP: ip, ClientSchemes: []string{"https"},
		Flags: []string{
			"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile,
			"--trusted-ca-file=" + trusted.CertFile, "--client-cert-allowed-cn=" + allowedName,
		},
	})
	harness.Eventually(t, "the scan to finish", func() bool { return hasVerifiedAllKeys(t, p) })
	return p
}

// requireRefused sends one request on a new connection, and requires it to fail.
func requireRefused(t *testing.T, p *parallax.Process, config *tls.Config) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	// Like etcdctl, present the certificate whichever CAs the server asks for.
	config = config.Clone()
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &config.Certificates[0], nil
	}
	if err := rangeWithoutReconnect(ctx, hostPort(p.ClientURL), config); err == nil || ctx.Err() != nil {
		t.Fatalf("the request returned %v, want a refusal", err)
	}
}
