package proxy

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A testPKI is a certificate authority together with certificates for the
// proxy, a member and a client. Each certificate's common name identifies its
// owner.
type testPKI struct {
	roots       *x509.CertPool
	certs       map[string]tls.Certificate // keyed by common name
	clientHello []byte                     // the first bytes of a client's TLS handshake
}

// Common names of the test certificates.
const (
	proxyName  = "parallax" // presented to both clients and members
	memberName = "member"
	clientName = "alice"
)

func newPKI(t testing.TB) *testPKI {
	t.Helper()
	ca := testutil.NewCA(t.TempDir())
	p := &testPKI{roots: ca.Pool(), certs: make(map[string]tls.Certificate)}
	for _, name := range []string{proxyName, memberName, clientName} {
		p.certs[name] = ca.Issue(name, testutil.WithHosts("127.0.0.1")).Certificate
	}
	var hello bytes.Buffer
	_ = tls.Client(writeOnlyConn{&hello}, p.clientConfig("h2")).Handshake()
	p.clientHello = hello.Bytes()
	return p
}

// A writeOnlyConn is a net.Conn that sends its writes to w and returns EOF from
// every read.
type writeOnlyConn struct{ w io.Writer }

func (r writeOnlyConn) Write(b []byte) (int, error)    { return r.w.Write(b) }
func (writeOnlyConn) Read([]byte) (int, error)         { return 0, io.EOF }
func (writeOnlyConn) Close() error                     { return nil }
func (writeOnlyConn) LocalAddr() net.Addr              { return nil }
func (writeOnlyConn) RemoteAddr() net.Addr             { return nil }
func (writeOnlyConn) SetDeadline(time.Time) error      { return nil }
func (writeOnlyConn) SetReadDeadline(time.Time) error  { return nil }
func (writeOnlyConn) SetWriteDeadline(time.Time) error { return nil }

// serverConfig returns the TLS configuration of the proxy's client listener.
func (p *testPKI) serverConfig(protocols ...string) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{p.certs[proxyName]}, ClientCAs: p.roots,
		ClientAuth: tls.VerifyClientCertIfGiven,
		NextProtos: protocols, DynamicRecordSizingDisabled: true,
	}
}

// clientConfig returns a TLS configuration for a client without a certificate.
func (p *testPKI) clientConfig(protocols ...string) *tls.Config {
	return &tls.Config{RootCAs: p.roots, ServerName: "127.0.0.1", NextProtos: protocols}
}

// memberTLSConfig implements Config.MemberTLSConfig with the proxy's
// certificate.
func (p *testPKI) memberTLSConfig(host string, protocols ...string) *tls.Config {
	return &tls.Config{
		RootCAs: p.roots, ServerName: host, NextProtos: protocols,
		Certificates:                []tls.Certificate{p.certs[proxyName]},
		DynamicRecordSizingDisabled: true,
	}
}

// startProxy serves proxy on a TLS listener that, like etcd, offers both HTTP/2
// and HTTP/1.1.
func (p *testPKI) startProxy(t testing.TB, proxy *Proxy) (address string) {
	t.Helper()
	return p.startProxyWith(t, proxy, &Listener{TLSConfig: func() *tls.Config {
		return p.serverConfig("h2", "http/1.1")
	}})
}

// startProxyWith binds l to a free loopback port and serves proxy on it.
func (p *testPKI) startProxyWith(t testing.TB, proxy *Proxy, l *Listener) (address string) {
	t.Helper()
	var err error
	l.Listener, err = (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	serveListener(t, proxy, l)
	return l.Addr().String()
}

// startMember starts a fake member that uses TLS and requests a client
// certificate. It calls handle after a successful handshake.
func (p *testPKI) startMember(t testing.TB, handle func(*tls.Conn)) endpoint.Endpoint {
	t.Helper()
	config := p.serverConfig("h2", "http/1.1")
	config.Certificates = []tls.Certificate{p.certs[memberName]}
	return withHTTPS(startMember(t, func(c net.Conn) {
		s := tls.Server(c, config)
		if s.HandshakeContext(t.Context()) == nil {
			handle(s)
		}
		_ = s.Close()
	}))
}

func withHTTPS(ep endpoint.Endpoint) endpoint.Endpoint {
	return endpoint.Endpoint{Scheme: "https", Address: ep.Address}
}

func (p *testPKI) startGRPCMember(t testing.TB, s *testService) endpoint.Endpoint {
	t.Helper()
	config := p.serverConfig("h2")
	config.Certificates = []tls.Certificate{p.certs[memberName]}
	return withHTTPS(startGRPCMember(t, s, grpc.Creds(credentials.NewTLS(config))))
}

func (p *testPKI) startHTTPMember(t testing.TB, h http.Handler) endpoint.Endpoint {
	t.Helper()
	s := httptest.NewUnstartedServer(h)
	s.TLS = p.serverConfig("http/1.1")
	s.TLS.Certificates = []tls.Certificate{p.certs[memberName]}
	s.StartTLS()
	t.Cleanup(s.Close)
	return endpoint.Endpoint{Scheme: "https", Address: s.Listener.Addr().String()}
}

func (p *testPKI) newGRPCClient(t testing.TB, address string) pb.TestServiceClient {
	t.Helper()
	cc, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(credentials.NewTLS(p.clientConfig())),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = cc.Close() })
	return pb.NewTestServiceClient(cc)
}

func peerCommonName(s tls.ConnectionState) string {
	if len(s.PeerCertificates) == 0 {
		return ""
	}
	return s.PeerCertificates[0].Subject.CommonName
}

func (p *testPKI) dialTLS(t testing.TB, address string, config *tls.Config) *tls.Conn {
	t.Helper()
	c := tls.Client(dialTCP(t, address), config)
	require.NoError(t, c.HandshakeContext(t.Context()))
	return c
}
