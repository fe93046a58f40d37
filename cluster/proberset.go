package cluster

import (
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A proberSet holds the prober of each known endpoint. The map is copied on write, so any goroutine
// may read it without a lock. There must be only one writer: after NewTracker returns, only the
// [Tracker.Run] goroutine calls ensure and retain.
type proberSet struct {
	newProber  func(endpoint.Endpoint) *prober
	byEndpoint atomic.Pointer[map[endpoint.Endpoint]*prober]
}

func newProberSet(newProber func(endpoint.Endpoint) *prober) *proberSet {
	s := &proberSet{newProber: newProber}
	s.byEndpoint.Store(&map[endpoint.Endpoint]*prober{})
	return s
}

// at returns the prober of ep, or nil if there is none.
func (s *proberSet) at(ep endpoint.Endpoint) *prober { return (*s.byEndpoint.Load())[ep] }

// all returns all probers, sorted by URL. The caller may modify the slice.
func (s *proberSet) all() []*prober {
	byURL := func(a, b *prober) int { return strings.Compare(a.url, b.url) }
	return slices.SortedFunc(maps.Values(*s.byEndpoint.Load()), byURL)
}

// ensure returns the prober of ep, adding it if necessary.
func (s *proberSet) ensure(ep endpoint.Endpoint) *prober {
	if s.at(ep) == nil {
		next := maps.Clone(*s.byEndpoint.Load())
		next[ep] = s.newProber(ep)
		s.byEndpoint.Store(&next)
	}
	return s.at(ep)
}

// retain removes the probers for whose URL keep returns false, and closes their connections.
func (s *proberSet) retain(keep func(url string) bool) {
	next := map[endpoint.Endpoint]*prober{}
	for _, p := range s.all() {
		// Leave a busy prober for a later call. Its probe may have opened a connection that is not
		// in p.state yet, and that nothing would close.
		if keep(p.url) || p.isInFlight() {
			next[p.endpoint] = p
			continue
		}

		p.auth.close()
		if conn := p.state.Load().conn; conn != nil {
			conn.close()
		}
	}
	s.byEndpoint.Store(&next)
}
