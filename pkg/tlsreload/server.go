package tlsreload

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
)

// ServerOptions configures a TLS listener. Most fields correspond to flags of
// etcd.
type ServerOptions struct {
	// CertFile and KeyFile are the paths of the server certificate and its private key. The caller
	// must set both; [NewServer] panics if neither is set. In CertFile, the leaf certificate may be
	// followed by intermediate certificates.
	CertFile, KeyFile string

	// TrustedCAFile is the path of a PEM file with the CAs that verify client
	// certificates. If it is set, every client must present a certificate.
	TrustedCAFile string

	// CRLFile is the path of a certificate revocation list, and requires
	// TrustedCAFile. A client is rejected if its certificate or an intermediate
	// CA is revoked. An expired list is still enforced. If a reloaded list is
	// unusable, the previous one is enforced.
	CRLFile string

	// AllowedCNs, if not empty, admits only clients whose certificate has one of these common
	// names. The name "*" matches any verified certificate.
	AllowedCNs []string

	// MinVersion is the minimum TLS version. If zero, TLS 1.2 is used.
	MinVersion uint16

	// PreferHTTP1 selects HTTP/1.1 for clients that offer both it and HTTP/2, such as curl. gRPC
	// clients offer only HTTP/2, so they are not affected.
	PreferHTTP1 bool
}

// aeadCipherSuites are the cipher suites that listeners accept with TLS 1.2. Go's defaults also
// include CBC suites with SHA-1. A hardened etcd forbids CBC, and putting the proxy in front of
// etcd must not bring it back.
var aeadCipherSuites = []uint16{
	tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
	tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
	tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
}

// A Server provides the TLS configuration for a listener. It is safe for
// concurrent use.
type Server struct{ fileLoader }

// NewServer loads the configured files and returns a Server that uses them. If there is an error,
// the Server must not be used.
func NewServer(options ServerOptions) (*Server, error) {
	s := &Server{fileLoader{
		certPath:    options.CertFile,
		keyPath:     options.KeyFile,
		caPath:      options.TrustedCAFile,
		crlPath:     options.CRLFile,
		buildConfig: options.buildConfig,
	}}
	return s, s.initialLoad(false)
}

// Config returns the current configuration. Call it for every handshake, so
// that reloads take effect. The result is shared and must not be modified.
func (s *Server) Config() *tls.Config { return s.currentConfig() }

// buildConfig creates a configuration from scratch. It must not clone the
// previous one, because each configuration needs its own session ticket keys so
// that a ticket issued under the old CA is not accepted under the new one.
func (o *ServerOptions) buildConfig(files parsedFiles) *tls.Config {
	config := &tls.Config{
		Certificates: []tls.Certificate{*files.cert},
		NextProtos:   []string{"h2", "http/1.1"},
		MinVersion:   max(o.MinVersion, tls.VersionTLS12),
		CipherSuites: aeadCipherSuites,
		ClientCAs:    files.caPool(),

		// By default, crypto/tls starts each connection with packet-sized
		// records, so that browsers can render sooner. An etcd client needs the
		// complete message, and the proxy writes many KiB at a time. Records of
		// 16 KiB take a tenth as many encryptions and system calls.
		DynamicRecordSizingDisabled: true,
	}
	if o.PreferHTTP1 {
		slices.Reverse(config.NextProtos)
	}
	if config.ClientCAs != nil {
		config.ClientAuth = tls.RequireAndVerifyClientCert
	}

	// Use VerifyConnection, which runs on every handshake. crypto/tls skips VerifyPeerCertificate
	// when a session is resumed.
	config.VerifyConnection = func(state tls.ConnectionState) error {
		if err := files.revoked.verifyConnection(state); err != nil {
			return err
		}
		return o.verifyCommonName(state)
	}
	return config
}

// verifyCommonName returns an error if AllowedCNs is set and does not contain
// the common name of the client's verified certificate.
func (o *ServerOptions) verifyCommonName(state tls.ConnectionState) error {
	hasAllowedCN := func(chain []*x509.Certificate) bool {
		return slices.Contains(o.AllowedCNs, "*") || slices.Contains(o.AllowedCNs, chain[0].Subject.CommonName)
	}
	if len(o.AllowedCNs) == 0 || slices.ContainsFunc(state.VerifiedChains, hasAllowedCN) {
		return nil
	}

	var name string
	if len(state.PeerCertificates) > 0 {
		name = state.PeerCertificates[0].Subject.CommonName
	}
	return fmt.Errorf("the common name %.64q is not listed in --client-cert-allowed-cn", name)
}
