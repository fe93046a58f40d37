package cluster

import (
	"crypto/tls"
	"path/filepath"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// ClientCommonName is the common name in the certificate of the cluster's own
// clients. If authentication is enabled, etcd uses it as the user name.
const ClientCommonName = "root"

// setUpTLS creates the cluster's CA and its server and client certificates.
func (c *Cluster) setUpTLS() {
	c.CA = testutil.NewCA(filepath.Join(c.dir, "pki"), c.opts.CAOptions...)
	c.RenewCertificates()
	c.clientTLS = c.CA.ClientTLS(c.ClientPair)
}

// RenewCertificates issues a new server certificate and a new ClientPair,
// overwriting the existing files. Running members use the new certificate for
// subsequent connections.
func (c *Cluster) RenewCertificates() {
	c.serverPair = c.CA.Issue("member-"+c.ip, testutil.WithHosts(c.ip), testutil.WithHosts(c.opts.ExtraSANs...))
	c.ClientPair = c.CA.Issue("client", testutil.WithCommonName(ClientCommonName))
}

// ClientTLS returns a copy of the TLS configuration for connecting to the
// members, or nil if the cluster does not use TLS.
func (c *Cluster) ClientTLS() *tls.Config { return c.clientTLS.Clone() }

// ClientFlags returns the TLS flags that Parallax commands need to connect to
// the members, or nil if the cluster does not use TLS.
func (c *Cluster) ClientFlags() []string {
	if !c.opts.TLS {
		return nil
	}
	return []string{
		"--cacert=" + c.CA.CertFile,
		"--cert=" + c.ClientPair.CertFile,
		"--key=" + c.ClientPair.KeyFile,
	}
}

// serverTLSFlags returns the etcd flags that enable mutual TLS for clients, or
// nil if the cluster does not use TLS.
func (c *Cluster) serverTLSFlags() []string {
	if !c.opts.TLS {
		return nil
	}
	return []string{
		"--cert-file=" + c.serverPair.CertFile,
		"--key-file=" + c.serverPair.KeyFile,
		"--client-cert-auth",
		"--trusted-ca-file=" + c.CA.CertFile,
	}
}
