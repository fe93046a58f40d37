package cluster

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A connPool owns a Tracker's connections, one for each endpoint, and the state
// that they share. Only the Tracker.Run goroutine adds and removes connections,
// but any goroutine may look them up.
type connPool struct {
	cfg *Config
	// onStateChange is called when the TCP connection to an endpoint in the pool
	// ends, or the endpoint turns out to point back at this process.
	onStateChange func()

	epochCounter      atomic.Uint64                 // the last epoch assigned to any connection
	statusHandler     atomic.Pointer[statusHandler] // set by Tracker.OnStatus
	permissionWarning sync.Once                     // logs only the first denied shadow read

	mu         sync.Mutex
	byEndpoint map[endpoint.Endpoint]*endpointConn
}

func newConnPool(cfg *Config, onStateChange func()) *connPool {
	return &connPool{cfg: cfg, onStateChange: onStateChange, byEndpoint: map[endpoint.Endpoint]*endpointConn{}}
}

// get returns the connection to ep, or nil if there is none.
func (p *connPool) get(ep endpoint.Endpoint) *endpointConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byEndpoint[ep]
}

// all returns the connections to all endpoints, in no particular order.
func (p *connPool) all() []*endpointConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Values(p.byEndpoint))
}

// getOrCreate returns the connection to ep, and adds one if there is none.
func (p *connPool) getOrCreate(ep endpoint.Endpoint) (*endpointConn, error) {
	if c := p.get(ep); c != nil {
		return c, nil
	}

	auth := p.newAuthSession()
	auth.wouldDowngradeTLS = ep.Scheme == "http" && p.cfg.hasTLSEndpoint()
	c, err := p.newEndpointConn(ep, p.cfg.DialTimeout, auth)
	if err != nil {
		return nil, err
	}
	c.onStateChange = p.onStateChange
	c.resetsAuthOnReconnect = true

	p.mu.Lock()
	defer p.mu.Unlock()
	p.byEndpoint[ep] = c
	return c, nil
}

// closeExcept closes and removes the connections to all URLs for which keep
// returns false.
func (p *connPool) closeExcept(keep func(url string) bool) {
	var unused []*endpointConn
	p.mu.Lock()
	for ep, c := range p.byEndpoint {
		if !keep(c.url) {
			unused = append(unused, c)
			delete(p.byEndpoint, ep)
		}
	}
	p.mu.Unlock()

	// Closing a gRPC connection can be slow, so do it without holding the lock.
	for _, c := range unused {
		c.close()
		c.auth.close()
	}
}
