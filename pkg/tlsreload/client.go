package tlsreload

import "crypto/tls"

// ClientOptions configures TLS for connections to members. Except for ServerName and Lazy, the
// fields correspond to flags of etcdctl.
type ClientOptions struct {
	// CACert is the path of a PEM file with the CAs that verify the members'
	// certificates. If empty, the system's CAs are used, as with etcdctl.
	CACert string

	// Cert and Key are the paths of the client certificate and its private key. Set both or
	// neither.
	Cert, Key string

	// InsecureSkipVerify disables the verification of the members'
	// certificates. An attacker on the network path can then read and modify
	// all traffic.
	InsecureSkipVerify bool

	// ServerName is the name for which every member's certificate must be
	// valid. If empty, the host of the endpoint is used.
	ServerName string

	// Lazy defers reading the files until the first call to Reload, so that a missing or invalid
	// file does not prevent startup. Until a reload succeeds, [Client.Config] returns nil.
	Lazy bool
}

// A Client provides the TLS configuration for connections to members. It is
// safe for concurrent use.
type Client struct{ fileLoader }

// NewClient returns a Client for the given options. It loads the configured files, unless
// options.Lazy is set. If there is an error, the Client must not be used.
func NewClient(options ClientOptions) (*Client, error) { return NewRestrictedClient(options, nil) }

// NewRestrictedClient is like [NewClient], but passes the client certificate's common name to
// checkName whenever the certificate is loaded. If checkName returns an error, the load fails, and
// any previous certificate stays in use. A nil checkName accepts all names.
func NewRestrictedClient(options ClientOptions, checkName func(string) error) (*Client, error) {
	c := &Client{fileLoader{
		certPath:    options.Cert,
		keyPath:     options.Key,
		caPath:      options.CACert,
		buildConfig: options.buildConfig,
		checkName:   checkName,
	}}
	return c, c.initialLoad(options.Lazy)
}

// Config returns the configuration for one connection to host that offers the
// given ALPN protocols. The caller may modify the result. Config returns nil if
// the files have not been loaded yet.
func (c *Client) Config(host string, protocols ...string) *tls.Config {
	current := c.currentConfig()
	if current == nil {
		return nil
	}

	config := current.Clone()
	config.NextProtos = protocols
	if config.ServerName == "" {
		config.ServerName = host
	}
	return config
}

func (o *ClientOptions) buildConfig(files parsedFiles) *tls.Config {
	config := &tls.Config{
		MinVersion:         tls.VersionTLS12,
		RootCAs:            files.caPool(),
		ServerName:         o.ServerName,
		InsecureSkipVerify: o.InsecureSkipVerify,

		// The proxy makes large writes; see ServerOptions.buildConfig.
		DynamicRecordSizingDisabled: true,
	}

	if files.cert != nil {
		// Always present the certificate, as etcd's client does. If it were in
		// Certificates, crypto/tls would withhold it from a member that does
		// not list its issuer, even though the member may trust it through a
		// cross-signed CA.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return files.cert, nil
		}
	}
	return config
}
