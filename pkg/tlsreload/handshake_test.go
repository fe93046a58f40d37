package tlsreload

import (
	"crypto/tls"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each option is tested in handshakes with clients that satisfy it and with
// clients that do not.
func TestServerOptions(t *testing.T) {
	ca, otherCA := newTestCA(t, "ca"), newTestCA(t, "foreign")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax", "127.0.0.1"), ca.pem)
	alice := newSecretVolume(t, ca.issuePEM(t, nil, "alice", "alice.example", "127.1.2.3"), ca.pem)
	aliceFromOtherCA := newSecretVolume(t, otherCA.issuePEM(t, nil, "alice", "alice.example"), ca.pem)
	noCertificate := secretVolume{}

	const alertPrefix = "remote error: tls: "
	for _, tt := range []struct {
		name    string
		options ServerOptions
		client  secretVolume
		edit    func(*tls.Config)
		want    string
	}{
		{
			name:   "no client authentication",
			client: noCertificate,
		},
		{
			name:    "certificate required",
			options: ServerOptions{TrustedCAFile: volume.caPath()},
			client:  alice,
		},
		{
			name:    "certificate required but missing",
			options: ServerOptions{TrustedCAFile: volume.caPath()},
			client:  noCertificate,
			want:    alertPrefix + "certificate required",
		},
		{
			name:    "certificate from another CA",
			options: ServerOptions{TrustedCAFile: volume.caPath()},
			client:  aliceFromOtherCA,
			want:    alertPrefix + "unknown certificate authority",
		},
		{
			name:    "allowed CN",
			options: ServerOptions{TrustedCAFile: volume.caPath(), AllowedCNs: []string{"bob", "alice"}},
			client:  alice,
		},
		{
			name:    "CN not allowed",
			options: ServerOptions{TrustedCAFile: volume.caPath(), AllowedCNs: []string{"bob", "alic"}},
			client:  alice,
			want:    alertPrefix + "bad certificate",
		},
		{
			name:    "allowed CN from another CA",
			options: ServerOptions{TrustedCAFile: volume.caPath(), AllowedCNs: []string{"alice"}},
			client:  aliceFromOtherCA,
			want:    alertPrefix + "unknown certificate authority",
		},
		{
			name:   "TLS 1.2 is accepted by default",
			client: noCertificate,
			edit:   func(c *tls.Config) { c.MaxVersion = tls.VersionTLS12 },
		},
		{
			name:   "TLS 1.1 is rejected",
			client: noCertificate,
			edit:   func(c *tls.Config) { c.MinVersion, c.MaxVersion = tls.VersionTLS10, tls.VersionTLS11 },
			want:   alertPrefix + "protocol version not supported",
		},
		{
			name:    "TLS 1.3 required",
			options: ServerOptions{MinVersion: tls.VersionTLS13},
			client:  noCertificate,
		},
		{
			name:    "TLS 1.3 required, 1.2 offered",
			options: ServerOptions{MinVersion: tls.VersionTLS13},
			client:  noCertificate,
			edit:    func(c *tls.Config) { c.MaxVersion = tls.VersionTLS12 },
			want:    alertPrefix + "protocol version not supported",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			tt.options.CertFile, tt.options.KeyFile = volume.certPath(), volume.keyPath()
			server, err := NewServer(tt.options)
			require.NoError(t, err)
			options := ClientOptions{CACert: volume.caPath()}
			if tt.client != noCertificate {
				options.Cert, options.Key = tt.client.certPath(), tt.client.keyPath()
			}
			client, err := NewClient(options)
			require.NoError(t, err)
			config := client.Config("127.0.0.1", "h2")
			if tt.edit != nil {
				tt.edit(config)
			}
			_, err = dialAndPing(t, startEchoServer(t, server.Config), config)
			checkError(t, err, tt.want)
		})
	}
}

func TestClientOptions(t *testing.T) {
	ca, otherCA := newTestCA(t, "ca"), newTestCA(t, "foreign")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "member", "member.example", "127.0.0.1"), ca.pem)
	otherVolume := newSecretVolume(t, otherCA.issuePEM(t, nil, "other"), otherCA.pem)
	server, err := NewServer(ServerOptions{CertFile: volume.certPath(), KeyFile: volume.keyPath()})
	require.NoError(t, err)
	address := startEchoServer(t, server.Config)

	for _, tt := range []struct {
		name    string
		options ClientOptions
		host    string
		want    string
	}{
		{"address", ClientOptions{CACert: volume.caPath()}, "127.0.0.1", ""},
		{"host name", ClientOptions{CACert: volume.caPath()}, "member.example", ""},
		{"another host", ClientOptions{CACert: volume.caPath()}, "other.example", "not other.example"},
		{"server name", ClientOptions{CACert: volume.caPath(), ServerName: "member.example"}, "other.example", ""},
		{"wrong server name", ClientOptions{CACert: volume.caPath(), ServerName: "other.example"}, "127.0.0.1",
			"not other.example"},
		{"another CA", ClientOptions{CACert: otherVolume.caPath()}, "127.0.0.1", "unknown authority"},
		{"system CAs", ClientOptions{}, "127.0.0.1", "unknown authority"},
		{"verification skipped", ClientOptions{InsecureSkipVerify: true}, "other.example", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			client, err := NewClient(tt.options)
			require.NoError(t, err)
			_, err = dialAndPing(t, address, client.Config(tt.host, "h2"))
			checkError(t, err, tt.want)
		})
	}
}

// A member may trust the client certificate through a cross-signed CA without
// listing its issuer among the acceptable CAs. By default, crypto/tls would
// then send no certificate.
func TestClient_PresentsCertificateFromUnlistedIssuer(t *testing.T) {
	ca, otherCA := newTestCA(t, "ca"), newTestCA(t, "foreign")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "member", "127.0.0.1"), ca.pem)
	clientVolume := newSecretVolume(t, otherCA.issuePEM(t, nil, "parallax"), ca.pem)
	server, err := NewServer(ServerOptions{
		CertFile: volume.certPath(), KeyFile: volume.keyPath(), TrustedCAFile: volume.caPath(),
	})
	require.NoError(t, err)
	config := server.Config().Clone()
	// Simulate a member that verifies the certificate in some other way.
	config.ClientAuth = tls.RequireAnyClientCert
	client, err := NewClient(ClientOptions{
		CACert: volume.caPath(), Cert: clientVolume.certPath(), Key: clientVolume.keyPath(),
	})
	require.NoError(t, err)
	_, err = dialAndPing(t, startEchoServer(t, func() *tls.Config { return config }), client.Config("127.0.0.1"))
	checkError(t, err, "")
}

func TestServer_NegotiatesPreferredProtocol(t *testing.T) {
	ca := newTestCA(t, "ca")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "parallax", "127.0.0.1"), ca.pem)
	client, err := NewClient(ClientOptions{CACert: volume.caPath()})
	require.NoError(t, err)
	for preferHTTP1, preferred := range map[bool]string{false: "h2", true: "http/1.1"} {
		server, err := NewServer(ServerOptions{
			CertFile: volume.certPath(), KeyFile: volume.keyPath(), PreferHTTP1: preferHTTP1,
		})
		require.NoError(t, err)
		address := startEchoServer(t, server.Config)
		for _, tt := range []struct {
			offered []string
			want    string
		}{
			{[]string{"h2", "http/1.1"}, preferred},
			{[]string{"http/1.1", "h2"}, preferred},
			{[]string{"h2"}, "h2"},
			{[]string{"http/1.1"}, "http/1.1"},
			{nil, ""},
		} {
			c, err := dialAndPing(t, address, client.Config("127.0.0.1", tt.offered...))
			require.NoError(t, err)
			if got := c.ConnectionState().NegotiatedProtocol; got != tt.want {
				t.Errorf("offered %q, negotiated %q; want %q", tt.offered, got, tt.want)
			}
		}
	}
}

// A resumed session retains the client's certificate, and its common name must
// be checked again.
func TestServer_ChecksAllowedCNsOnResumedSessions(t *testing.T) {
	ca := newTestCA(t, "ca")
	volume := newSecretVolume(t, ca.issuePEM(t, nil, "alice", "127.0.0.1"), ca.pem)
	for version, name := range map[uint16]string{tls.VersionTLS12: "TLS 1.2", tls.VersionTLS13: "TLS 1.3"} {
		t.Run(name, func(t *testing.T) {
			// All servers share their ticket keys, so that each can resume the
			// sessions of the others.
			startServer := func(o ServerOptions) string {
				o.CertFile, o.KeyFile, o.TrustedCAFile = volume.certPath(), volume.keyPath(), volume.caPath()
				server, err := NewServer(o)
				require.NoError(t, err)
				config := server.Config().Clone()
				config.SetSessionTicketKeys([][32]byte{{1}})
				return startEchoServer(t, func() *tls.Config { return config })
			}
			client, err := NewClient(ClientOptions{
				CACert: volume.caPath(), Cert: volume.certPath(), Key: volume.keyPath(),
			})
			require.NoError(t, err)
			config := client.Config("127.0.0.1")
			config.MaxVersion = version
			config.ClientSessionCache = tls.NewLRUClientSessionCache(1)

			_, err = dialAndPing(t, startServer(ServerOptions{}), config)
			require.NoError(t, err)
			c, err := dialAndPing(t, startServer(ServerOptions{AllowedCNs: []string{"alice"}}), config)
			if err != nil || !c.ConnectionState().DidResume {
				t.Fatalf("allowed client: error %v, resumed %v; want a resumed session",
					err, c.ConnectionState().DidResume)
			}
			_, err = dialAndPing(t, startServer(ServerOptions{AllowedCNs: []string{"bob"}}), config)
			checkError(t, err, "remote error: tls: bad certificate")
		})
	}
}

func TestLoad_AcceptsRelativePathsAndCombinedPEMFile(t *testing.T) {
	ca := newTestCA(t, "ca")
	p := ca.issuePEM(t, nil, "parallax", "127.0.0.1")
	t.Chdir(t.TempDir())
	mustWriteFile(t, "all.pem", append(append([]byte("a comment\n"), p.key...), p.cert...))
	mustWriteFile(t, filepath.Join(".", "ca.pem"), append(append([]byte("# our CA\n"), ca.pem...), p.key...))
	server, err := NewServer(ServerOptions{CertFile: "all.pem", KeyFile: "all.pem", TrustedCAFile: "ca.pem"})
	require.NoError(t, err)
	client, err := NewClient(ClientOptions{CACert: "ca.pem", Cert: "all.pem", Key: "all.pem"})
	require.NoError(t, err)
	_, err = dialAndPing(t, startEchoServer(t, server.Config), client.Config("127.0.0.1"))
	checkError(t, err, "")
}
