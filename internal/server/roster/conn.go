package roster

import (
	"strings"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// maxNameLen limits the bytes that are kept of a certificate's name and of a user agent.
const maxNameLen = 128

// A Conn adds what happens on one connection to its client. It implements [inspect.Handler], and passes everything on.
type Conn struct {
	inspect.Handler
	roster   *Roster
	endpoint endpoint.Endpoint

	// client changes once, at the first request, which tells the user agent.
	client     atomic.Pointer[client]
	hasRequest bool
	// habits has those that this connection has shown. The client's lock guards it.
	habits [numHabits]bool
}

// NewConn returns the Conn for a new connection. The caller must close it.
func (r *Roster) NewConn(info inspect.Conn, next inspect.Handler) *Conn {
	id := ID{Client: info.Client, Protocol: GRPC}
	id.CommonName = shorten(id.CommonName)
	if info.IsHTTP1 {
		id.Protocol = HTTP
	}

	c := &Conn{Handler: next, roster: r, endpoint: info.Endpoint}
	c.client.Store(r.join(id, c.endpoint))
	return c
}

// shorten returns a copy, so that a long name does not stay in memory.
func shorten(name string) string { return strings.Clone(name[:min(len(name), maxNameLen)]) }

// OnRequest implements [inspect.Handler].
func (c *Conn) OnRequest(request inspect.Request) {
	if !c.hasRequest {
		c.hasRequest = true
		anonymous := c.client.Load()
		id := anonymous.id
		id.UserAgent, id.Protocol = shorten(request.UserAgent), protocolOf(request, id.Protocol)
		c.client.Store(c.roster.join(id, c.endpoint))
		c.roster.leave(anonymous, c.endpoint)
	}

	c.show(habitOf(request.Path), func(owner *client, now time.Time) { owner.lastRequestAt = now })
	c.Handler.OnRequest(request)
}

// OnOutcome is for [majority.Gate.OnOutcome].
func (c *Conn) OnOutcome(o majority.Outcome, n int64) {
	h := usesKeys
	if o == majority.Protected {
		h = getsProtectedResponses
	}
	c.show(h, func(owner *client, now time.Time) { owner.responses.add(o, n, now) })
}

// OnUndecodable implements [inspect.Handler].
func (c *Conn) OnUndecodable() {
	c.show(evadesDecoding, func(*client, time.Time) {})
	c.Handler.OnUndecodable()
}

// show records that the connection has shown a habit, and calls update with the client's lock held.
func (c *Conn) show(h habit, update func(owner *client, now time.Time)) {
	owner, now := c.client.Load(), time.Now()
	owner.mu.Lock()
	defer owner.mu.Unlock()
	if !c.habits[h] {
		c.habits[h] = true
		owner.habits[h].numOpen++
	}
	owner.habits[h].lastAt = now
	update(owner, now)
}

// Close implements [inspect.Handler].
func (c *Conn) Close() {
	if !c.hasRequest {
		c.show(asksOtherThings, func(*client, time.Time) {}) // list a client that never gets as far as a request
	}

	owner := c.client.Load()
	owner.mu.Lock()
	for h, isShown := range c.habits {
		if isShown {
			owner.habits[h].numOpen--
		}
	}
	if c.habits[evadesDecoding] {
		owner.habits[evadesDecoding].lastAt = time.Now() // the traffic has lasted until now
	}
	owner.mu.Unlock()

	c.roster.leave(owner, c.endpoint)
	c.Handler.Close()
}
