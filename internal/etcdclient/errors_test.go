package etcdclient

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// Each cause of connection failure must be reported in a single line that names
// the file or the address that is at fault.
func TestDiscoverMembers_ExplainsConnectionFailures(t *testing.T) {
	t.Parallel()
	ca, otherCA, yesterday := testutil.NewCA(t.TempDir()), testutil.NewCA(t.TempDir()), time.Now().Add(-24*time.Hour)
	forLoopback, expired := testutil.WithHosts("127.0.0.1"), testutil.WithExpiry(yesterday)
	client, expiredClient, otherCAClient := ca.Issue("client"), ca.Issue("old-client", expired), otherCA.Issue("client")
	startTLSMember := func(cert testutil.KeyPair) string {
		return etcdtest.StartWithTLSConfig(t, 1, 5, ca.ServerTLS(cert)).URLs()[0]
	}

	tlsURL := startTLSMember(ca.Issue("member", forLoopback))
	brokenTLS := ca.ServerTLS(ca.Issue("member", forLoopback))
	brokenTLS.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		return nil, errors.New("the key does not match the certificate")
	}
	expiredCA := testutil.NewCA(t.TempDir(), expired)
	plaintext := etcdtest.Start(t, 1, 5)
	peerPort := httptest.NewServer(http.NotFoundHandler()) // serves only HTTP/1, like rafthttp
	t.Cleanup(peerPort.Close)
	authEnabled := etcdtest.Start(t, 1, 5)
	authEnabled.Members[0].Update(func(m *etcdtest.Member) {
		m.StatusErr = status.Error(codes.InvalidArgument, "etcdserver: user name is empty")
	})
	failing, hanging := etcdtest.Start(t, 1, 5), etcdtest.Start(t, 1, 5)
	failing.Members[0].Update(func(m *etcdtest.Member) { m.StatusErr = status.Error(codes.Internal, "no") })
	hanging.Members[0].Update(func(m *etcdtest.Member) { m.HangStatus = true })

	// This listener closes each connection after the first read, as a plaintext
	// etcd port does when it receives a TLS handshake.
	closingListener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan struct{})
	t.Cleanup(func() {
		_ = closingListener.Close()
		<-done
	})
	go func() {
		defer close(done)
		for {
			conn, err := closingListener.Accept()
			if err != nil {
				return
			}
			_, _ = conn.Read(make([]byte, 4096))
			_ = conn.Close()
		}
	}()

	// Use a fixed port, because another test could reuse a released ephemeral
	// one.
	const closedPortURL = "http://127.0.0.1:1"

	tlsFlags := func(url string, cert testutil.KeyPair) []string {
		return []string{"--endpoints", url, "--cacert", ca.CertFile, "--cert", cert.CertFile, "--key", cert.KeyFile}
	}
	for name, tt := range map[string]struct {
		args  []string
		cause cluster.Cause
		want  string
	}{
		"client certificate has expired": {
			args:  tlsFlags(tlsURL, expiredClient),
			cause: cluster.CauseClientCertificateRejected,
			want: tlsURL + ": the server rejected the client certificate " + expiredClient.CertFile +
				": it expired on " +
				yesterday.UTC().Format(time.DateOnly),
		},
		"client certificate of another CA": {
			args:  tlsFlags(tlsURL, otherCAClient),
			cause: cluster.CauseClientCertificateRejected,
			want: tlsURL + ": the server rejected the client certificate " + otherCAClient.CertFile +
				": it is not signed by a CA that " +
				"the member trusts",
		},
		"no client certificate": {
			args:  []string{"--endpoints", tlsURL, "--cacert", ca.CertFile},
			cause: cluster.CauseClientCertificateRejected,
			want:  tlsURL + ": the server requires a client certificate; set --cert and --key",
		},
		"member cannot load its own certificate": {
			args:  tlsFlags(etcdtest.StartWithTLSConfig(t, 1, 5, brokenTLS).URLs()[0], client),
			cause: cluster.CauseHandshakeAborted,
			want:  ": the server aborted the TLS handshake (internal error); look for the reason in the member's log",
		},
		"wrong CA": {
			args:  []string{"--endpoints", tlsURL, "--cacert", otherCA.CertFile},
			cause: cluster.CauseUntrustedCertificate,
			want:  tlsURL + ": the server certificate is not signed by any CA in " + otherCA.CertFile,
		},
		"no CA": {
			args:  []string{"--endpoints", tlsURL},
			cause: cluster.CauseUntrustedCertificate,
			want: tlsURL + ": the server certificate is signed by an unknown authority; pass the certificate " +
				"of etcd's CA with --cacert",
		},
		"member certificate has expired": {
			args:  tlsFlags(startTLSMember(ca.Issue("old-member", forLoopback, expired)), client),
			cause: cluster.CauseUntrustedCertificate,
			want:  ": the server certificate expired on " + yesterday.UTC().Format(time.DateOnly),
		},
		"CA has expired": {
			args: []string{
				"--endpoints", startTLSMember(expiredCA.Issue("member", forLoopback)), "--cacert", expiredCA.CertFile,
			},
			cause: cluster.CauseUntrustedCertificate,
			want: ": the certificate of the server's CA expired on " + yesterday.UTC().Format(time.DateOnly) +
				"; renew it, and pass the new one with --cacert",
		},
		"member certificate for another host": {
			args:  tlsFlags(startTLSMember(ca.Issue("elsewhere", testutil.WithHosts("etcd.example"))), client),
			cause: cluster.CauseUntrustedCertificate,
			want: ": the server certificate is valid for etcd.example, but not for 127.0.0.1; use an address " +
				"from the server certificate in --endpoints, or set --tls-server-name",
		},
		"http URL with TLS flags": {
			args:  tlsFlags(strings.Replace(tlsURL, "https", "http", 1), client),
			cause: cluster.CauseTLSExpected,
			want:  "(TLS flags such as --cacert or --cert are set, but they have no effect on an http:// URL)",
		},
		"http URL for a TLS port": {
			args:  []string{"--endpoints", strings.Replace(tlsURL, "https", "http", 1)},
			cause: cluster.CauseTLSExpected,
			want:  ": the server uses TLS; use an https:// URL",
		},
		"https URL for a plaintext port": {
			args:  tlsFlags(strings.Replace(plaintext.URLs()[0], "http", "https", 1), client),
			cause: cluster.CauseTLSNotExpected,
			want:  ": the server does not use TLS; use an http:// URL",
		},
		"https URL for a port that closes the connection": {
			args:  []string{"--endpoints", "https://" + closingListener.Addr().String()},
			cause: cluster.CauseConnectionClosed,
			want:  ": the server closed the connection during the TLS handshake",
		},
		"peer port": {
			args:  []string{"--endpoints", peerPort.URL},
			cause: cluster.CausePeerPort,
			want:  peerPort.URL + ": the endpoint is not an etcd client port (it may be a peer port)",
		},
		"connection refused": {
			args:  []string{"--endpoints", closedPortURL},
			cause: cluster.CauseConnectionRefused,
			want:  closedPortURL + ": the endpoint is unreachable (connection refused)",
		},
		// Go fails lookups under .onion without sending a DNS query (RFC 7686).
		"no such host": {
			args:  []string{"--endpoints", "http://etcd.onion:2379"},
			cause: cluster.CauseNameNotResolved,
			want:  "http://etcd.onion:2379: the endpoint is unreachable",
		},
		"authentication required": {
			args:  []string{"--endpoints", authEnabled.URLs()[0]},
			cause: cluster.CauseCredentialsRejected,
			want: authEnabled.URLs()[0] +
				": etcd requires authentication; set --user and --password-file",
		},
		"status request fails": {
			args:  []string{"--endpoints", failing.URLs()[0]},
			cause: cluster.CauseRequestRejected,
			want:  failing.URLs()[0] + ": ",
		},
		"status request hangs": {
			args:  []string{"--endpoints", hanging.URLs()[0]},
			cause: cluster.CauseTimeout,
			want:  hanging.URLs()[0] + ": ",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			target, err := resolveTarget(t, nil, tt.args...)
			require.NoError(t, err)
			c, err := target.startTracker(t.Context(), cli.NewProgress(io.Discard))
			require.NoError(t, err)
			defer c.Close()
			var last string
			// On a busy machine, the first probes may time out instead.
			testutil.Eventually(t, fmt.Sprintf("the problem %s: %s", tt.cause, tt.want), func() bool {
				err = c.discoverMembers(t.Context(), cli.NewProgress(io.Discard))
				cause := c.EndpointProblem(c.Endpoints()[0]).Cause
				if got := fmt.Sprintf("%s: %v", cause, err); got != last {
					last = got
					t.Log(got)
				}
				return err != nil && cause == tt.cause && strings.Contains(err.Error(), tt.want)
			})
			if strings.Contains(err.Error(), "\n") {
				t.Errorf("the error has several lines: %v", err)
			}
		})
	}
}

// --endpoints turns detection off, so a kubeadm node's command suddenly lacks its certificates.
func TestConnect_NamesLocalCertificatesAfterFailedHandshake(t *testing.T) {
	t.Parallel()
	ca := testutil.NewCA(t.TempDir())
	cert := ca.Issue("member", testutil.WithHosts("127.0.0.1"))
	url := etcdtest.StartWithTLSConfig(t, 1, 5, ca.ServerTLS(cert)).URLs()[0]
	root := newKubeadmRoot(t, "--listen-client-urls=https://127.0.0.1:2379",
		"--trusted-ca-file=/pki/ca.crt", "--cert-file=/pki/server.crt", "--key-file=/pki/server.key")

	var target Target
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(flags, System{RootDir: root})
	require.NoError(t, flags.Parse([]string{"--endpoints=" + url}))
	require.NoError(t, target.LoadConnectionSettings())

	_, err := target.Connect(t.Context(), cli.NewProgress(io.Discard))
	require.Error(t, err)
	require.Regexp(t, `add --cacert=\S*/pki/ca.crt --cert=\S+ --key=\S+$`, err.Error())
}
