package proxy

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// RefusalWindow is the time without a refusal after which a series of them is over. gRPC
// clients retry at least every two minutes.
const RefusalWindow = 5 * time.Minute

// A Refusal is a series of connections that were closed for the same reason before a
// member had served them.
type Refusal struct {
	// Reason is the label of parallax_proxy_connections_rejected_total.
	Reason          string
	Connections     int64
	FirstAt, LastAt time.Time
	// Address and Err describe the last connection. Address is as in [Client]. The client
	// can choose parts of the error's text.
	Address string
	Err     error
}

// An Admission describes whether clients get through the proxy.
type Admission struct {
	// HasServed is set once a member has responded to any client.
	HasServed bool
	// IsBlocked is set if no client has been served since the latest refusal.
	IsBlocked bool
	// Refusals holds the latest series for each reason, sorted by reason. Failed handshakes
	// have a series for each kind of fault.
	Refusals []Refusal
}

// An admissionLog collects an Admission. It is safe for concurrent use.
type admissionLog struct {
	hasServed, isBlocked atomic.Bool

	mu       sync.Mutex
	refusals map[string]Refusal // by reason and handshakeError.fault
}

// A handshakeError is a failed handshake whose cause is known. Each fault has its own series
// of refusals, so that a stray request does not hide a rejected certificate.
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
	a := Admission{HasServed: l.hasServed.Load(), IsBlocked: l.isBlocked.Load()}
	for _, series := range slices.Sorted(maps.Keys(l.refusals)) {
		a.Refusals = append(a.Refusals, l.refusals[series])
	}
	return a
}

func (l *admissionLog) recordRefusal(reason, address string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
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
	l.refusals[series] = r
	l.isBlocked.Store(true)
}

// recordRelay notes that bytes from the member are relayed on c. It is called for each
// chunk, so it normally writes nothing.
func (l *admissionLog) recordRelay(c *conn) {
	if (l.isBlocked.Load() || !l.hasServed.Load()) && c.hasResponse() {
		l.hasServed.Store(true)
		l.isBlocked.Store(false)
	}
}
