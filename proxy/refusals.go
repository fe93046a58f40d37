package proxy

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// RefusalWindow is the longest gap between two refused connections that belong to the same
// [Refusal]. gRPC clients retry at least every two minutes, so a client that keeps failing produces
// one continuous series.
const RefusalWindow = 5 * time.Minute

// A Refusal is a series of connections that the proxy rejected for the same reason. Usually no
// member has served them, but an HTTP/1.1 connection can also be rejected for a later request.
type Refusal struct {
	// Reason is the "reason" label of parallax_proxy_connections_rejected_total.
	Reason string
	// Connections is the number of connections refused from FirstAt through LastAt.
	Connections     int64
	FirstAt, LastAt time.Time
	// Address and Err describe the last connection. Address has the format of [Client.Address], or
	// is empty if Accept failed. The client controls parts of Err's text, so escape it before
	// displaying it.
	Address string
	Err     error
	// HasEnded is set if the connections were refused for lack of a member, and a member has accepted
	// a new connection since. Other reasons can concern a single client, such as its certificate, so the
	// success of another client proves nothing about them.
	HasEnded bool
}

// ConcernsOneClient reports whether the client itself may be the cause, so that others would be served.
func (r Refusal) ConcernsOneClient() bool {
	return r.Reason == reasonTLSHandshake || r.Reason == reasonRequestFiltered
}

// An Admission describes whether clients get through the proxy.
type Admission struct {
	// HasServed is set once a member has responded to any client.
	HasServed bool
	// IsBlocked is set if no new connection has reached a member since the latest refusal.
	IsBlocked bool
	// Refusals holds the latest series for each reason, however old, sorted by reason. Failed TLS
	// handshakes have a separate series for each cause, such as an untrusted certificate.
	Refusals []Refusal
}

// An admissionLog holds the state behind [Proxy.Admission]. It is safe for concurrent use.
type admissionLog struct {
	hasServed atomic.Bool // atomic so that recordRelay needs no lock

	mu        sync.Mutex
	refusals  map[string]Refusal // by reason and handshakeError.fault
	isBlocked bool
}

// A handshakeError is a failed handshake whose cause is known. Each fault has its own series of
// refusals, so that one stray plaintext request doesn't overwrite the report of a rejected
// certificate.
type handshakeError struct {
	error
	fault string // a constant, which bounds the number of series
}

func (e handshakeError) Unwrap() error { return e.error }

// Admission reports whether clients are served, and why some have been refused.
func (p *Proxy) Admission() Admission {
	l := &p.admissions
	l.mu.Lock()
	defer l.mu.Unlock()
	a := Admission{HasServed: l.hasServed.Load(), IsBlocked: l.isBlocked}
	for _, series := range slices.Sorted(maps.Keys(l.refusals)) {
		a.Refusals = append(a.Refusals, l.refusals[series])
	}
	return a
}

// recordRefusal adds a refused connection to its series, or starts a new series if the previous
// refusal is older than RefusalWindow.
func (l *admissionLog) recordRefusal(reason, address string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// For other errors, the fault is empty and the reason alone identifies the series.
	handshake, _ := errors.AsType[handshakeError](err)
	series := reason + " " + handshake.fault
	r := l.refusals[series]
	now := time.Now()
	if now.Sub(r.LastAt) > RefusalWindow {
		r = Refusal{Reason: reason, FirstAt: now}
	}

	r.Connections++
	r.LastAt = now
	r.Address = address
	r.Err = err
	r.HasEnded = false
	l.refusals[series] = r
	l.isBlocked = true
}

// recordAdmission notes that a member has accepted a new connection. Traffic on an old connection does
// not count, because it outlives an expired certificate or a new firewall rule.
func (l *admissionLog) recordAdmission() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isBlocked = false
	for series, r := range l.refusals {
		r.HasEnded = r.Reason == reasonNoMember
		l.refusals[series] = r
	}
}

// recordRelay notes that a client is being served, provided that c has had a response. All
// connections call it for every chunk, so it writes the shared flag only if it needs to change.
func (l *admissionLog) recordRelay(c *conn) {
	if !l.hasServed.Load() && c.protocol.hasResponse() {
		l.hasServed.Store(true)
	}
}
