package proxy

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/etcd-parallax/parallax/proxy/connlimit"
)

// defaultRecoveryDelay is how long a failure must not recur before its outage
// is considered over.
const defaultRecoveryDelay = 5 * time.Second

// An outage deduplicates the log messages for a recurring failure, so that it
// is logged once when it starts and once when it ends. While file descriptors
// are scarce or members are flapping, failures and successes alternate; the
// entire period counts as one outage. An outage is safe for concurrent use.
type outage struct {
	mu            sync.Mutex
	ongoing       bool
	recoveryTimer *time.Timer // ends the outage; nil if none was scheduled since the last failure
}

// recordFailure cancels any scheduled recovery, and reports whether this
// failure starts a new outage.
func (o *outage) recordFailure() (isFirst bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	isFirst = !o.ongoing
	o.ongoing = true
	if o.recoveryTimer != nil {
		o.recoveryTimer.Stop()
		o.recoveryTimer = nil
	}
	return isFirst
}

// scheduleRecovery ends the outage and calls onRecovery after delay, unless
// another failure is recorded first. It does nothing if there is no outage or a
// recovery is already scheduled.
func (o *outage) scheduleRecovery(delay time.Duration, onRecovery func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.ongoing || o.recoveryTimer != nil {
		return
	}

	var timer *time.Timer
	timer = time.AfterFunc(delay, func() {
		o.mu.Lock()
		// The timers differ if a failure was recorded just as this timer fired.
		recovered := o.recoveryTimer == timer
		if recovered {
			o.ongoing = false
			o.recoveryTimer = nil
		}
		o.mu.Unlock()
		if recovered {
			onRecovery()
		}
	})
	o.recoveryTimer = timer
}

// reportFDExhaustion reports whether err means that file descriptors are
// exhausted, and if so logs the outage. Such an error is not caused by the
// member, and trying another endpoint would not help.
func (p *Proxy) reportFDExhaustion(err error) bool {
	if !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE) {
		return false
	}
	if p.fdOutage.recordFailure() {
		p.Logger.Error("cannot serve new clients because file descriptors are exhausted", "error", err,
			"hint", "raise the open file limit (ulimit -n, or LimitNOFILE in systemd)")
	}
	p.fdOutage.scheduleRecovery(p.recoveryDelay, func() {
		p.Logger.Info("recovered from file descriptor exhaustion")
	})
	return true
}

// reportConnLimit counts a new connection that exceeded a connection limit, and
// logs the outage.
func (p *Proxy) reportConnLimit(exceeded connlimit.Limit, client net.Addr) {
	reason, limit := reasonConnLimit, p.MaxConnections
	if exceeded == connlimit.LimitPerIP {
		reason, limit = reasonPerIPLimit, p.MaxConnectionsPerIP
	}
	p.Metrics.countRejection(reason)
	if p.connLimitOutage.recordFailure() {
		p.Logger.Warn("client connection limit reached; closing unverified or new connections",
			"reason", reason, "limit", limit, "client", client,
			"hint", "find out which client is opening the connections, or raise --max-connections and the open file "+
				"limit (LimitNOFILE)")
	}
	p.connLimitOutage.scheduleRecovery(p.recoveryDelay, func() {
		p.Logger.Info("client connections are below the limit again")
	})
}

// reportHandshakeFailure counts and logs the failure of a client's TLS
// handshake. It warns only as often as p.handshakeWarnings allows.
func (p *Proxy) reportHandshakeFailure(c *conn, err error) {
	level := slog.LevelDebug
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
		// TCP health checks close their connections without a handshake.
		p.recordRejection(c, reasonNoData)
	} else {
		p.recordRejection(c, reasonTLSHandshake)
		if p.ctx.Err() == nil {
			p.handshakeWarnings.Do(func() { level = slog.LevelWarn })
		}
	}
	p.Logger.Log(p.ctx, level, "client TLS handshake failed", "client", c.accepted.RemoteAddr().String(), "error", err,
		"hint", "check that the client uses https, trusts --cert-file, and has a certificate from --trusted-ca-file")
}

// reportTLSAlert logs an outage if err is a TLS alert. It is called when a
// member ends a connection without having sent any data.
//
// In TLS 1.3 the client's side of the handshake completes before the server
// checks the client certificate. If the member rejects the proxy's certificate,
// the dial therefore succeeds and the first read fails.
func (p *Proxy) reportTLSAlert(c *conn, err error) {
	var opErr *net.OpError
	if !errors.As(err, &opErr) || opErr.Op != "remote error" {
		return
	}
	if p.memberOutage.recordFailure() {
		p.Logger.Error("closing client connections because etcd rejected Parallax's TLS handshake",
			"endpoint", c.endpoint, "error", err,
			"hint", "check that etcd trusts the certificate in --cert and --key")
	}
}

// reportMemberReachable schedules the end of an ongoing member outage. It is
// called when the first data arrives on a member connection.
func (p *Proxy) reportMemberReachable(c *conn) {
	p.memberOutage.scheduleRecovery(p.recoveryDelay, func() {
		p.Logger.Info("client connections are reaching etcd again", "endpoint", c.endpoint)
	})
}
