package testutil

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// A CA is a certificate authority for tests. It writes the certificates and
// keys that it issues to one directory, and panics if that fails.
type CA struct {
	KeyPair // the CA's own certificate; CertFile is the trust anchor

	dir string
}

// A KeyPair is a certificate and its private key, both in memory and as PEM
// files that etcd and Parallax can read.
type KeyPair struct {
	CertFile, KeyFile string
	tls.Certificate
}

// A CertOption modifies the template of a certificate before it is issued.
type CertOption func(*x509.Certificate)

// WithHosts makes a certificate valid for the given IP addresses and host
// names.
func WithHosts(hosts ...string) CertOption {
	return func(c *x509.Certificate) {
		for _, host := range hosts {
			if ip := net.ParseIP(host); ip != nil {
				c.IPAddresses = append(c.IPAddresses, ip)
			} else {
				c.DNSNames = append(c.DNSNames, host)
			}
		}
	}
}

// WithCommonName sets the common name, which defaults to the name passed to
// [CA.Issue].
func WithCommonName(name string) CertOption {
	return func(c *x509.Certificate) { c.Subject.CommonName = name }
}

// WithExpiry sets the time at which a certificate expires.
func WithExpiry(notAfter time.Time) CertOption {
	return func(c *x509.Certificate) { c.NotAfter = notAfter }
}

// AsCA is a [CertOption] for a certificate that can sign other certificates.
func AsCA(c *x509.Certificate) {
	c.IsCA = true
	c.BasicConstraintsValid = true
	c.KeyUsage = x509.KeyUsageCertSign
	c.ExtKeyUsage = nil
}

// WithRSA is a [CertOption] for an RSA-2048 key, which is kubeadm's default, instead of the much
// faster ECDSA P-256. If a CA has an RSA key, so do all certificates that it issues.
func WithRSA(c *x509.Certificate) { c.PublicKeyAlgorithm = x509.RSA }

// NewCA creates a self-signed certificate authority and writes it to ca.crt and
// ca.key in dir. It creates dir if necessary.
func NewCA(dir string, options ...CertOption) *CA {
	Must(0, os.MkdirAll(dir, 0o700))
	ca := &CA{dir: dir}
	// Include the directory in the common name. Certificates identify their
	// issuer by name, so two CAs with the same name would differ only in their
	// signatures.
	ca.KeyPair = ca.Issue("ca", append([]CertOption{WithCommonName("ca " + dir), AsCA}, options...)...)
	return ca
}

// Issue creates a certificate with the common name name and writes it to
// name.crt and name.key, replacing any existing files.
//
// The certificate is valid for both servers and clients, because an etcd member
// presents its server certificate to itself when it forwards a request from the
// JSON gateway.
func (ca *CA) Issue(name string, options ...CertOption) KeyPair {
	template := &x509.Certificate{
		SerialNumber: Must(rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))),
		Subject:      pkix.Name{CommonName: name},
		// The validity period must include the year 2000, which is the current time
		// inside a synctest bubble.
		NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<33, 0),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	if ca.Leaf != nil {
		template.PublicKeyAlgorithm = ca.Leaf.PublicKeyAlgorithm
	}
	for _, option := range options {
		option(template)
	}

	key := generateKey(template.PublicKeyAlgorithm)
	parent, signer := ca.Leaf, ca.PrivateKey
	if parent == nil { // the root certificate is self-signed
		parent, signer = template, key
	}
	der := Must(x509.CreateCertificate(rand.Reader, template, parent, key.Public(), signer))

	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: Must(x509.MarshalPKCS8PrivateKey(key))})
	pair := KeyPair{
		CertFile:    filepath.Join(ca.dir, name+".crt"),
		KeyFile:     filepath.Join(ca.dir, name+".key"),
		Certificate: Must(tls.X509KeyPair(certPEM, keyPEM)),
	}
	Must(0, os.WriteFile(pair.CertFile, certPEM, 0o600))
	Must(0, os.WriteFile(pair.KeyFile, keyPEM, 0o600))
	return pair
}

func generateKey(algorithm x509.PublicKeyAlgorithm) crypto.Signer {
	if algorithm == x509.RSA {
		return Must(rsa.GenerateKey(rand.Reader, 2048))
	}
	return Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
}

// Pool returns a certificate pool that contains only this CA.
func (ca *CA) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(ca.Leaf)
	return pool
}

// ClientTLS returns a client configuration that trusts this CA and presents
// certs, if there are any.
func (ca *CA) ClientTLS(certs ...KeyPair) *tls.Config {
	config := &tls.Config{RootCAs: ca.Pool(), MinVersion: tls.VersionTLS12}
	for _, pair := range certs {
		config.Certificates = append(config.Certificates, pair.Certificate)
	}
	return config
}

// ServerTLS returns a server configuration that presents the given certificate
// and requires a client certificate from this CA.
func (ca *CA) ServerTLS(server KeyPair) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{server.Certificate},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    ca.Pool(),
		MinVersion:   tls.VersionTLS12,
	}
}

// Must returns v, or panics if err is not nil. Use it to build a fixture within an expression, or
// where no [testing.TB] is available. Elsewhere, use require.NoError.
func Must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
