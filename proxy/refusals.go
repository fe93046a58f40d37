package proxy

import (
	"cmp"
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
	// Refusals holds the latest series for each reason, sorted by reason.
	Refusals []Refusal
}

// An admissionLog collects an Admission. It is safe for concurrent use.
type admissionLog struct {
	hasServed, isBlocked atomic.Bool

	mu       sync.Mutex
	refusals map[string]Refusal
}

// Admission reports whether clients are served, and why some have been refused.
func (p *Proxy) Admission() Admission {
	l := &p.admissions
	l.mu.Lock()
	defer l.mu.Unlock()
	byReason := func(a, b Refusal) int { return cmp.Compare(a.Reason, b.Reason) }
	return Admission{
		HasServed: l.hasServed.Load(),
		IsBlocked: l.isBlocked.Load(),
		Refusals:  slices.SortedFunc(maps.Values(l.refusals), byReason),
	}
}

func (l *admissionLog) recordRefusal(reason, address string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, now := l.refusals[reason], time.Now()
	if now.Sub(r.LastAt) > RefusalWindow {
		r = Refusal{Reason: reason, FirstAt: now}
	}
	r.Connections++
	r.LastAt, r.Address, r.Err = now, address, err
	l.refusals[reason] = r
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
