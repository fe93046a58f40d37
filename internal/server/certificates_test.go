package server

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The TLS flags must end up in the configurations for the client listeners and
// for the connections to members.
func TestNewCertificates_AppliesTLSFlags(t *testing.T) {
	cert, key := writeTestKeyPair(t)
	load := func(args ...string) certificates {
		t.Helper()
		cfg := configFromFlags(t, append(args, "--listen-client-urls=https://127.0.0.1:0",
			"--endpoints=https://127.0.0.1:1", "--cert-file="+cert, "--key-file="+key)...)
		certs, err := newCertificates(cfg, slog.New(slog.DiscardHandler), prometheus.NewRegistry())
		require.NoError(t, err)
		return certs
	}

	defaults := load()
	listener, member := defaults.listener.Config(), defaults.member.Config("member")
	if listener.MinVersion != tls.VersionTLS12 || listener.ClientAuth != tls.NoClientCert {
		t.Errorf("default listener config = %+v, want TLS 1.2 without client certificates", listener)
	}
	assert.Equal(t, "h2", listener.NextProtos[0])
	assert.Equal(t, "member", member.ServerName)
	assert.Nil(t, member.RootCAs, "want the system CAs by default")
	assert.False(t, member.InsecureSkipVerify)
	assert.Nil(t, member.GetClientCertificate)

	mutualTLS := load("--trusted-ca-file="+cert, "--client-cert-allowed-cn=apiserver",
		"--cacert="+cert, "--cert="+cert, "--key="+key, "--tls-server-name=etcd")
	listener, member = mutualTLS.listener.Config(), mutualTLS.member.Config("member")
	if listener.ClientAuth != tls.RequireAndVerifyClientCert || listener.ClientCAs == nil {
		t.Errorf("listener config = %+v, want client certificates to be required", listener)
	}
	accepts := func(config *tls.Config, client *x509.Certificate) bool {
		return config.VerifyConnection(tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{client}}}) == nil
	}
	withAllowedCN := &x509.Certificate{Subject: pkix.Name{CommonName: "apiserver"}}
	withDNSNameOnly := &x509.Certificate{DNSNames: []string{"apiserver"}}
	if !accepts(listener, withAllowedCN) || accepts(listener, withDNSNameOnly) {
		t.Error("want --client-cert-allowed-cn to match the common name and nothing else")
	}
	assert.Equal(t, "etcd", member.ServerName)
	assert.NotNil(t, member.RootCAs)
	assert.NotNil(t, member.GetClientCertificate)

	remaining := load("--trusted-ca-file="+cert, "--tls-min-version=TLS1.3", "--insecure-skip-tls-verify")
	listener, member = remaining.listener.Config(), remaining.member.Config("member")
	if listener.MinVersion != tls.VersionTLS13 || !accepts(listener, withDNSNameOnly) {
		t.Errorf("listener config = %+v, want TLS 1.3 and no restriction on common names", listener)
	}
	if !member.InsecureSkipVerify {
		t.Error("--insecure-skip-tls-verify has no effect")
	}

	for _, flag := range []string{"--http-endpoints=https://127.0.0.1:2", "--endpoints=http://127.0.0.1:2"} {
		assert.Equal(t, "http/1.1", load(flag).listener.Config().NextProtos[0], "curl needs HTTP/1.1 with %s", flag)
	}
}

func TestNewCertificates_LendsNameOnlyIfConfirmed(t *testing.T) {
	ca := testutil.NewCA(t.TempDir())
	root := ca.Issue("root")
	load := func(confirmedName string) error {
		cfg := configFromFlags(t, "--listen-client-urls=https://127.0.0.1:0", "--endpoints=https://127.0.0.1:1",
			"--cert-file="+root.CertFile, "--key-file="+root.KeyFile, "--cert="+root.CertFile, "--key="+root.KeyFile,
			"--trusted-ca-file="+ca.CertFile, "--client-cert-allowed-cn=alice", "--clients-act-as="+confirmedName)
		_, err := newCertificates(cfg, slog.New(slog.DiscardHandler), prometheus.NewRegistry())
		return err
	}
	require.ErrorContains(t, load(""), "--clients-act-as=root")
	require.NoError(t, load("root"))
}

func TestServer_KeepsShadowCertificateFromClients(t *testing.T) {
	ca := testutil.NewCA(t.TempDir())
	clients, shadow := ca.Issue("clients"), ca.Issue("shadow")
	s := newIdleProxy(t, "--endpoints=https://127.0.0.1:1", "--allow-unauthenticated-clients", "--cacert="+ca.CertFile,
		"--cert="+clients.CertFile, "--key="+clients.KeyFile,
		"--shadow-cert="+shadow.CertFile, "--shadow-key="+shadow.KeyFile,
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+clients.CertFile, "--key-file="+clients.KeyFile,
		"--trusted-ca-file="+ca.CertFile, "--client-cert-allowed-cn=clients")
	_, err := s.certs.shadow.Reload()
	require.NoError(t, err)

	presentedName := func(config *tls.Config) string {
		return testutil.Must(config.GetClientCertificate(new(tls.CertificateRequestInfo))).Leaf.Subject.CommonName
	}
	tracker := s.trackerConfig()
	assert.Equal(t, "shadow", presentedName(tracker.TLSConfigFor("member")))
	assert.Equal(t, "clients", presentedName(s.proxyConfig().MemberTLSConfig("member")))
	assert.Equal(t, "clients", presentedName(tracker.RelayTLSConfigFor("member")))
	assert.True(t, tracker.HasRelayCertificate, "the tracker must test the clients' certificate too")

	for _, cert := range s.certs.describe() {
		assert.NotZero(t, cert.ExpiresAt, "the file of %s is not watched", cert.Flag)
	}
}

// writeTestKeyPair writes the certificate for 127.0.0.1 that is built into
// package httptest, and its key, to temporary PEM files.
func writeTestKeyPair(t *testing.T) (certFile, keyFile string) {
	t.Helper()
	httpServer := httptest.NewTLSServer(http.NotFoundHandler())
	defer httpServer.Close()
	pair := httpServer.TLS.Certificates[0]
	keyDER, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	require.NoError(t, err)

	certFile, keyFile = filepath.Join(t.TempDir(), "crt"), filepath.Join(t.TempDir(), "key")
	for path, block := range map[string]*pem.Block{
		certFile: {Type: "CERTIFICATE", Bytes: pair.Certificate[0]},
		keyFile:  {Type: "PRIVATE KEY", Bytes: keyDER},
	} {
		require.NoError(t, os.WriteFile(path, pem.EncodeToMemory(block), 0o600))
	}
	return certFile, keyFile
}
