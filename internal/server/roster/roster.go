// Package roster keeps track of a proxy's clients, so that the status can say which of them are protected. A client
// is everything that shares an address, a certificate name, a user agent and a protocol. The package does no I/O.
package roster

import (
	"maps"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	// Window is how long a client is remembered after its last connection, and how far its counts go back.
	Window = 5 * time.Minute
	// maxDeparted limits the clients that are remembered without a connection. The proxy's limit on connections
	// bounds the others.
	maxDeparted = 1024
)

// An ID identifies a client. The client chooses its names, so escape them before displaying them.
type ID struct {
	inspect.Client
	// UserAgent comes from a connection's first request, and is empty until then.
	UserAgent string
	Protocol  Protocol
}

// A Client describes one client at one moment.
type Client struct {
	ID
	Standing Standing
	// Connections counts the open connections to each endpoint.
	Connections map[endpoint.Endpoint]int
	// LastRequestAt is zero if there has been no request.
	LastRequestAt time.Time
	// Responses covers the last [Window], and the current minute.
	Responses Counts
	// HasProtectedResponse is set if a response was protected on an open connection, or within the [Window].
	HasProtectedResponse bool
}

// A Roster lists the clients of a proxy. It is safe for concurrent use.
type Roster struct {
	waitsForMajority bool

	// mu is taken only when a connection joins or leaves a client, and before the client's own lock.
	mu        sync.Mutex
	connected map[ID]*client
	departed  *simplelru.LRU[ID, *client]
}

// New returns an empty Roster for a proxy that has --wait-for-majority or not.
func New(waitsForMajority bool) *Roster {
	departed, _ := simplelru.NewLRU[ID, *client](maxDeparted, nil) // fails only for an invalid size
	return &Roster{waitsForMajority: waitsForMajority, connected: map[ID]*client{}, departed: departed}
}

// join adds a connection to ep to the client id.
func (r *Roster) join(id ID, ep endpoint.Endpoint) *client {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := r.connected[id]
	if c == nil {
		if c, _ = r.departed.Peek(id); c == nil {
			c = &client{id: id, isGated: r.waitsForMajority, conns: map[endpoint.Endpoint]int{}}
		}
		r.departed.Remove(id)
		r.connected[id] = c
	}
	c.conns[ep]++
	return c
}

// leave reverses join.
func (r *Roster) leave(c *client, ep endpoint.Endpoint) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if c.conns[ep]--; c.conns[ep] == 0 {
		delete(c.conns, ep)
	}
	if len(c.conns) == 0 {
		delete(r.connected, c.id)
		if c.isActive(time.Now()) {
			r.departed.Add(c.id, c)
		}
	}
}

// Clients returns the clients that are connected or have been active within the [Window], in no particular order.
func (r *Roster) Clients() []Client {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()

	clients := make([]Client, 0, len(r.connected)+r.departed.Len())
	for _, c := range r.connected {
		described := c.describe(now)
		described.Connections = maps.Clone(c.conns)
		clients = append(clients, described)
	}
	for _, c := range r.departed.Values() {
		if c.isActive(now) {
			clients = append(clients, c.describe(now))
		}
	}
	return clients
}
