package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"time"

	"golang.org/x/time/rate"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

// newLogLimiter returns a limiter that lets a recurring failure be logged once a minute, however
// many connections it affects.
func newLogLimiter() *rate.Limiter { return rate.NewLimiter(rate.Every(time.Minute), 1) }

// reportFDExhaustion reports whether err means that file descriptors are exhausted, and if so logs
// it. Such an error is not caused by the member, and trying another endpoint would not help.
func (p *Proxy) reportFDExhaustion(err error) bool {
	if !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE) {
		return false
	}
	if p.fdLogLimiter.Allow() {
		p.cfg.Logger.Error("cannot serve new clients because file descriptors are exhausted", "error", err,
			"hint", "raise the open file limit (ulimit -n, or LimitNOFILE in systemd)")
	}
	return true
}

// reportConnLimit counts a new connection that exceeded a connection limit, and logs it. evicted is
// the connection that will be closed, which may be the new one.
func (p *Proxy) reportConnLimit(exceeded connlimit.Limit, c, evicted *conn) {
	reason := reasonConnLimit
	limit := p.cfg.MaxConnections
	if exceeded == connlimit.LimitPerIP {
		reason = reasonPerIPLimit
		limit = p.cfg.MaxConnectionsPerIP
	}
	p.cfg.Metrics.countRejection(reason)

	// An evicted connection that never sent anything, such as a port scan, is not a refused client.
	if evicted == c || rawconn.HasReceivedData(evicted.accepted) {
		p.admissions.recordRefusal(reason, evicted.address(),
			fmt.Errorf("the limit of %d connections was reached; see --max-connections", limit))
	}

	if p.connLimitLogLimiter.Allow() {
		p.cfg.Logger.Warn("client connection limit reached; closing connections that have not been served yet",
			"reason", reason, "limit", limit, "client", c.accepted.RemoteAddr(),
			"hint", "find out which client is opening the connections, or raise --max-connections and the open file "+
				"limit (LimitNOFILE)")
	}
}

// reportHandshakeFailure counts and logs the failure of a client's TLS handshake. It warns only as
// often as p.handshakeWarnings allows.
func (p *Proxy) reportHandshakeFailure(c *conn, err error) {
	level := slog.LevelDebug
	hasLeft := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
	if hasLeft || errors.Is(err, rawconn.ErrNoHandshake) {
		// TCP health checks send nothing, and kube-apiserver abandons dozens of handshakes when it
		// starts. A client that rejects the certificate sends an alert instead.
		p.recordRejection(c, reasonNoData, nil)
	} else {
		// After a timeout, the client has abandoned the handshake too, without closing its connection.
		var refusal error
		if !errors.Is(err, context.DeadlineExceeded) {
			refusal = explainHandshakeError(err)
		}
		p.recordRejection(c, reasonTLSHandshake, refusal)

		// Shutdown and eviction abort pending handshakes, which deserves no warning.
		if p.ctx.Err() == nil && c.state.Load() != stateClosed {
			p.handshakeWarnings.Do(func() { level = slog.LevelWarn })
		}
	}

	p.cfg.Logger.Log(p.ctx, level, "client TLS handshake failed", "client", c.accepted.RemoteAddr().String(),
		"error", err,
		"hint", "check that the client uses https, trusts --cert-file, and has a certificate from --trusted-ca-file")
}

// explainHandshakeError classifies the error from a client's handshake as a handshakeError, and
// adds the likely misconfiguration to its text where possible. It returns an unrecognized error
// unchanged.
func explainHandshakeError(err error) error {
	if invalid, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		// The client chooses the common name, so truncate and quote it.
		err = fmt.Errorf("the certificate of %.64q could not be verified with --trusted-ca-file: %w",
			invalid.UnverifiedCertificates[0].Subject.CommonName, invalid.Err)
		return handshakeError{err, "untrusted"}
	}
	if errors.As(err, new(tls.RecordHeaderError)) {
		return handshakeError{fmt.Errorf("the client does not use https: %w", err), "plain text"}
	}
	if errors.As(err, new(*net.OpError)) {
		err = fmt.Errorf("the handshake was aborted; the client may not trust --cert-file: %w", err)
		return handshakeError{err, "aborted"}
	}
	// crypto/tls has no types for its other errors, such as a missing certificate.
	if strings.HasPrefix(err.Error(), "tls: ") {
		return handshakeError{err, "protocol"}
	}
	return err
}

// reportMemberRefusal is called when a member ends a connection without having sent any data. It records
// a refusal, unless the client may be the cause.
//
// In TLS 1.3 the client's side of the handshake completes before the server checks the client
// certificate. If the member rejects the proxy's certificate, the dial therefore succeeds and the
// first read fails.
func (p *Proxy) reportMemberRefusal(c *conn, err error) {
	// crypto/tls reports an alert from the peer as an OpError with the Op "remote error".
	var opErr *net.OpError
	switch {
	case errors.As(err, &opErr) && opErr.Op == "remote error":
		p.recordRejection(c, reasonNoMember, fmt.Errorf("%s may not trust --cert: %w", c.endpoint, err))
		if p.memberLogLimiter.Allow() {
			p.cfg.Logger.Error("closing client connections because etcd rejected Parallax's TLS handshake",
				"endpoint", c.endpoint, "error", err,
				"hint", "check that etcd trusts the certificate in --cert and --key")
		}
	case c.protocol.isHTTP2() && !c.clientHasEnded.Load():
		// The client has sent a valid preface, and is still waiting for the member's settings.
		p.recordRejection(c, reasonNoMember,
			fmt.Errorf("%s ended the connection without a response: %w", c.endpoint, err))
	}
}
