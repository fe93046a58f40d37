package main

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

func TestServe_FailsIfCRLFileIsMissing(t *testing.T) {
	pair := testutil.NewCA(t.TempDir()).Issue("server")
	args := []string{
		"serve", "--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + pair.CertFile,
		"--key-file=" + pair.KeyFile, "--trusted-ca-file=" + pair.CertFile, "--client-crl-file=/none",
	}

	var output testutil.LogBuffer
	code := command.Run(t.Context(), args, nil, &output, &output)
	if code != command.ExitFailure || !strings.Contains(output.String(), "revocation list file /none does not exist") {
		t.Errorf("exit code = %d, want %d and an error about the file: %s", code, command.ExitFailure, output.String())
	}
}

// If the files of --shadow-cert do not exist at startup, Parallax must serve
// clients and become ready anyway. The shadow must connect once they appear.
func TestServe_StartsWithoutShadowCertificate(t *testing.T) {
	t.Parallel()
	ca := testutil.NewCA(t.TempDir())
	c := etcdtest.StartTLS(t, 1, 10, ca)
	c.Members[0].Update(func(m *etcdtest.Member) { m.RangeFunc = serveAnyKey })
	proxyCert := ca.Issue("clients")
	p := startServeProcess(t, endpointsFlag(c), "--insecure-skip-tls-verify", "--allow-unauthenticated-clients",
		"--cert="+proxyCert.CertFile, "--key="+proxyCert.KeyFile,
		"--shadow-cert="+strings.Replace(proxyCert.CertFile, "clients", "shadow", 1),
		"--shadow-key="+strings.Replace(proxyCert.KeyFile, "clients", "shadow", 1))

	mustReadKey(t, servetest.NewKVClient(t, p.clientAddr), grpc.WaitForReady(true))
	p.waitUntilReady(t)
	if n := countMembersUp(p.scrapeMetrics(t)); n != 0 {
		t.Errorf("%d members are up although the shadow has no certificate, want 0", n)
	}

	ca.Issue("shadow")
	p.waitForMembersUp(t, 1)
}

// A failed handshake must be logged with the client's address and the cause, but
// a client that keeps trying must not flood the log.
func TestServe_WarnsOfFailedClientHandshakes(t *testing.T) {
	t.Parallel()
	const message, numAttempts = "client TLS handshake failed", 100
	ca := testutil.NewCA(t.TempDir())
	server := ca.Issue("server", testutil.WithHosts("127.0.0.1"))
	anonymous := ca.ClientTLS()
	anonymous.ServerName = "127.0.0.1"

	for name, tt := range map[string]struct {
		config    *tls.Config
		wantCause string
	}{
		"no certificate": {anonymous, "provide a certificate"},
		"no TLS":         {nil, "does not look like a TLS handshake"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startServeProcess(t, endpointsFlag(etcdtest.Start(t, 1, 10)),
				"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+server.CertFile,
				"--key-file="+server.KeyFile, "--trusted-ca-file="+ca.CertFile)
			p.waitForLog(t, "tls=true") // p.clientAddr is the plaintext listener
			addr := regexp.MustCompile(`address=(\S+) tls=true`).FindStringSubmatch(p.stderr.String())[1]

			clientAddr := connectUntilClosed(t, addr, tt.config)
			p.waitForLog(t, message)
			line := regexp.MustCompile(".*" + message + ".*").FindString(p.stderr.String())
			for _, want := range []string{"WARN", clientAddr, tt.wantCause} {
				if !strings.Contains(line, want) {
					t.Errorf("the log line does not contain %q: %s", want, line)
				}
			}

			for range numAttempts {
				connectUntilClosed(t, addr, tt.config)
			}
			if n := p.stderr.Count(message); n > numAttempts/2 {
				t.Errorf("%d further attempts resulted in %d warnings", numAttempts, n)
			}
		})
	}
}

// connectUntilClosed sends the HTTP/2 preface to addr, over TLS unless config is
// nil, and waits for the server to hang up. It returns the client's address.
func connectUntilClosed(t *testing.T, addr string, config *tls.Config) string {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	defer closeQuietly(conn)
	_ = conn.SetDeadline(time.Now().Add(testTimeout))
	if config != nil {
		conn = tls.Client(conn, config)
	}
	_, _ = io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n") // fails if the handshake does
	if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal("the server did not close the connection")
	}
	return conn.LocalAddr().String()
}
