package cluster

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/config/tlsreload"
)

// Connection failures for which the standard library has no error type.
var (
	errNoTLSConfig   = errors.New("the endpoint uses https, but no TLS configuration is loaded")
	errHTTP1Response = errors.New("the server responded with HTTP/1, but gRPC requires HTTP/2")
	errTLSRequired   = errors.New("the server responded with a TLS alert")
)

// httpOnlyAdvice is appended to an error message if the endpoint may serve only HTTP, not gRPC.
const httpOnlyAdvice = "if the URL is from etcd's --listen-client-http-urls, use the one from --listen-client-urls " +
	"in --endpoints"

// classifyConnectError explains why the endpoint did not respond to a request that failed with
// rpcErr. It prefers the error that was observed on the connection itself, because gRPC reduces
// that to a status code and a string. If a flag or a file is at fault, the message names it. The
// result's URL is empty.
func (p *prober) classifyConnectError(connectErr, rpcErr error) Problem {
	var (
		verifyErr *tls.CertificateVerificationError
		recordErr tls.RecordHeaderError
		dnsErr    *net.DNSError
		addrErr   *net.AddrError // the name has no address of a usable family
		errno     syscall.Errno
	)
	err := cmp.Or(connectErr, rpcErr)
	problem := func(cause Cause, message string) Problem { return Problem{Cause: cause, Message: message} }

	// Whether a close by the server appears as EOF or as a reset depends on timing.
	closedByServer := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
	const suggestHTTPS = "the server closed the connection immediately; if it requires TLS, use an https:// URL"

	switch {
	case errors.Is(err, errUnlistedLoopback):
		return problem(CauseNoAddress, errUnlistedLoopback.Error())
	case errors.As(err, &verifyErr):
		return problem(CauseUntrustedCertificate, p.describeUntrustedCertificate(verifyErr.Err))
	case tlsAlert(err) == "no application protocol", errors.Is(err, errHTTP1Response):
		return problem(CausePeerPort, "the endpoint is not an etcd client port (it may be a peer port)")
	case tlsAlert(err) != "":
		return problem(CauseClientCertificateRejected, p.describeRejectedCertificate(tlsAlert(err)))
	case errors.Is(err, errNoTLSConfig):
		return problem(CauseClientCertificateRejected, errNoTLSConfig.Error())
	case errors.As(err, &recordErr):
		return problem(CauseTLSNotExpected, "the server does not use TLS; use an http:// URL")
	case errors.Is(err, errTLSRequired):
		return problem(CauseTLSExpected, suggestHTTPS+p.noteIgnoredTLSFlags())
	case closedByServer && p.endpoint.UsesTLS():
		return problem(CauseConnectionClosed,
			"the server closed the connection during the TLS handshake; if it does not use TLS, use an http:// URL")
	case closedByServer:
		// The server may require TLS, but a URL from --listen-client-http-urls also closes gRPC
		// connections. Give advice for both causes.
		return problem(CauseConnectionClosed, suggestHTTPS+"; "+httpOnlyAdvice+p.noteIgnoredTLSFlags())
	case errors.As(err, &dnsErr), errors.As(err, &addrErr):
		return problem(CauseNameNotResolved, "the endpoint is unreachable (cannot resolve "+p.endpoint.HostName()+"); "+
			"if the member has another address, such as a forwarded port, add that address to --endpoints")
	case errors.Is(err, syscall.ECONNREFUSED):
		return problem(CauseConnectionRefused, "the endpoint is unreachable (connection refused)")
	case errors.As(err, &errno):
		return problem(CauseNetworkError, "the endpoint is unreachable ("+errno.Error()+")")
	case errors.Is(err, os.ErrDeadlineExceeded), status.Code(rpcErr) == codes.DeadlineExceeded:
		return problem(CauseTimeout, "the endpoint is unreachable")
	case connectErr != nil:
		return problem(CauseNetworkError, "the endpoint is unreachable ("+err.Error()+")")
	}
	return problem(CauseNetworkError, "the endpoint is unreachable")
}

// noteIgnoredTLSFlags returns a remark to append to a message if the operator has combined an
// http:// endpoint with TLS flags, and "" otherwise.
func (p *prober) noteIgnoredTLSFlags() string {
	hasTLSFlags := p.cfg.TLSOptions != tlsreload.ClientOptions{}
	if !hasTLSFlags || p.endpoint.Scheme != "http" || !slices.Contains(p.cfg.Endpoints, p.endpoint) {
		return ""
	}
	return " (TLS flags such as --cacert or --cert are set, but they have no effect on an http:// URL)"
}

// describeUntrustedCertificate returns the message for err, with which Parallax's own verification
// of the server's certificate failed.
func (p *prober) describeUntrustedCertificate(err error) string {
	var (
		authorityErr x509.UnknownAuthorityError
		invalidErr   x509.CertificateInvalidError
		hostnameErr  x509.HostnameError
	)
	switch options := p.cfg.TLSOptions; {
	case errors.As(err, &authorityErr) && options.CACert != "":
		return "the server certificate is not signed by any CA in " + options.CACert
	case errors.As(err, &authorityErr):
		return "the server certificate is signed by an unknown authority; pass its CA certificate with --cacert"
	case errors.As(err, &invalidErr) && describeValidity(invalidErr.Cert) != "":
		return "the server certificate " + describeValidity(invalidErr.Cert)
	case errors.As(err, &hostnameErr):
		remedy := "use one of those addresses, or set --tls-server-name"
		if options.ServerName != "" {
			remedy = "change --tls-server-name to one of those names"
		}
		return "the server certificate is valid for " + formatCertHosts(hostnameErr.Certificate) +
			", but not for " + hostnameErr.Host + "; " + remedy
	}

	// Without --cacert, macOS verifies the certificate itself, and most of its errors have none of
	// the types above.
	return "the server certificate could not be verified (" + err.Error() +
		"); check the certificate, and pass its CA certificate with --cacert"
}

// describeRejectedCertificate returns the message for a TLS alert with which the server has rejected
// Parallax's side of the handshake.
func (p *prober) describeRejectedCertificate(alert string) string {
	if p.cfg.TLSOptions.Cert == "" {
		return "the server requires a client certificate; set --cert and --key"
	}

	// An alert such as "bad certificate" does not say what is wrong, so rule out the validity
	// period before blaming the CA.
	reason := alert
	if cert := p.clientCertificate(); cert != nil && describeValidity(cert) != "" {
		reason = "it " + describeValidity(cert)
	} else if alert == "bad certificate" || alert == "unknown certificate authority" {
		reason = "it is not signed by a CA that the member trusts"
	}
	return "the server rejected the client certificate " + p.cfg.TLSOptions.Cert + ": " + reason
}

// clientCertificate returns the certificate that probes present, or nil. It does not read the file,
// because a hung disk must not block the probes.
func (p *prober) clientCertificate() *x509.Certificate {
	config := p.cfg.TLSConfigFor(p.endpoint.Host())
	if config == nil || config.GetClientCertificate == nil {
		return nil
	}
	cert, err := config.GetClientCertificate(&tls.CertificateRequestInfo{})
	if err != nil {
		return nil
	}
	return cert.Leaf
}

// describeValidity returns a predicate such as "expired on 2026-01-31", or "" if cert is valid now.
func describeValidity(cert *x509.Certificate) string {
	switch now := time.Now(); {
	case now.Before(cert.NotBefore):
		return "is not valid until " + formatDate(cert.NotBefore)
	case now.After(cert.NotAfter):
		return "expired on " + formatDate(cert.NotAfter)
	}
	return ""
}

// tlsAlert returns the description of the TLS alert with which the remote side rejected a
// handshake, or "" if err is not such an alert. It returns a string because crypto/tls does not
// export the type of these errors.
func tlsAlert(err error) string {
	var opErr *net.OpError
	if errors.As(err, &opErr) && opErr.Op == "remote error" {
		return strings.TrimPrefix(opErr.Err.Error(), "tls: ")
	}
	return ""
}

func formatDate(t time.Time) string { return t.UTC().Format(time.DateOnly) }

// formatCertHosts lists the first few host names and IP addresses that cert is valid for.
func formatCertHosts(cert *x509.Certificate) string {
	const maxHosts = 5
	hosts := slices.Clone(cert.DNSNames)
	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	switch {
	case len(hosts) == 0:
		return "no host names"
	case len(hosts) > maxHosts:
		hosts = append(hosts[:maxHosts], "…")
	}
	return strings.Join(hosts, ", ")
}
