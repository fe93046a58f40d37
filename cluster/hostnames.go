package cluster

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A probe keeps its connection for as long as the server runs, whatever happens to the host name.
// Clients must reach the same server, or they could write to a cluster that Parallax has never seen.
// The routes therefore carry the probed address, and the lookups in this file only serve to tell the
// operator that a name has moved, and to leave a server that is known to be the wrong one.
const (
	// lookupIntervalSeconds is the time between two lookups of a host name.
	lookupIntervalSeconds = 30
	// lookupsUntilMoved is the number of consecutive answers that must omit the probed address. One
	// is not enough, because nameservers can disagree for a while after a change.
	lookupsUntilMoved = 3
)

// A MovedName describes an endpoint whose host name no longer resolves to the server that Parallax
// is connected to.
type MovedName struct {
	Endpoint endpoint.Endpoint
	// Probed is the address that Parallax and its clients still use.
	Probed netip.Addr
	// Resolved holds the addresses in the latest answer. It is not empty.
	Resolved []string
}

// MovedNames returns the endpoints whose names have moved, sorted by URL. An entry appears within
// about 90 seconds of the change, and disappears when the name returns or the old server stops. It
// does no I/O.
func (t *Tracker) MovedNames() (moved []MovedName) {
	for _, p := range t.probers.all() {
		if m := p.mismatch.Load(); m.hasMoved() && m.conn == p.namedConn() {
			moved = append(moved, MovedName{Endpoint: p.endpoint, Probed: m.conn.remoteAddr(), Resolved: m.resolved})
		}
	}
	return moved
}

// A nameMismatch counts the consecutive answers that have omitted the address of conn. It is
// immutable once stored in a prober, and nil if the latest answer included the address.
type nameMismatch struct {
	conn       *Conn
	numLookups int
	resolved   []string // the latest answer
}

func (m *nameMismatch) hasMoved() bool { return m != nil && m.numLookups >= lookupsUntilMoved }

// next returns the mismatch after a lookup that has resolved the host name of conn.
func (m *nameMismatch) next(conn *Conn, resolved []string) *nameMismatch {
	isProbed := func(text string) bool {
		addr, _ := netip.ParseAddr(text) // the zero Addr matches no connection
		return addr.Unmap().WithZone("") == conn.remoteAddr().WithZone("")
	}
	switch {
	case slices.ContainsFunc(resolved, isProbed):
		return nil
	case m == nil || m.conn != conn:
		return &nameMismatch{conn: conn, numLookups: 1, resolved: resolved}
	}
	return &nameMismatch{conn: conn, numLookups: m.numLookups + 1, resolved: resolved}
}

// namedConn returns the live probe connection of an endpoint that has a host name, or nil. It is
// nil for a load balancer too, whose clients are meant to reach any of its addresses.
func (p *prober) namedConn() *Conn {
	state := p.state.Load()
	if p.endpoint.HostName() == "" || state.kind == kindLoadBalancer {
		return nil
	}
	if !state.conn.Alive() || !state.conn.remoteAddr().IsValid() {
		return nil
	}
	return state.conn
}

// mustStayWithOldServer reports whether the probes must keep a hung connection, because a new one
// would follow the host name away from a server that may still be running. A long defragmentation or
// a short partition would otherwise hand the endpoint over to another cluster for good.
func (p *prober) mustStayWithOldServer(state *probeState) bool {
	m := p.mismatch.Load()
	return m != nil && m.conn == state.conn &&
		state.silence.duration < routing.UnreachableGraceSeconds*p.cfg.timeUnit
}

// watchHostNames looks up the endpoints' host names periodically until ctx is canceled. It runs
// apart from the probes, which a silent nameserver must not delay.
func (t *Tracker) watchHostNames(ctx context.Context) {
	ticker := time.NewTicker(lookupIntervalSeconds * t.cfg.timeUnit)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		var wg sync.WaitGroup
		for _, p := range t.probers.all() {
			if conn := p.namedConn(); conn != nil {
				wg.Go(func() { t.cfg.runWithRecover(func() { p.lookUpHostName(ctx, conn, t.View().MemberList()) }) })
			}
		}
		wg.Wait()
	}
}

// reachesWrongMember reports whether the endpoint is a member's client URL, but another member responds
// there. That happens if a Pod gets the old address of another Pod while DNS is stale.
func (p *prober) reachesWrongMember(list []*pb.Member) bool {
	advertises := func(m *pb.Member) bool { return advertisesEndpoint(m, p.endpoint) }
	responder := findMember(list, p.state.Load().memberID)
	return responder != nil && !advertises(responder) && slices.ContainsFunc(list, advertises)
}

// lookUpHostName compares the address of conn with a new answer for the endpoint's host name.
func (p *prober) lookUpHostName(ctx context.Context, conn *Conn, list []*pb.Member) {
	resolved, err := p.cfg.LookupHost(ctx, p.endpoint.HostName())
	if err != nil || len(resolved) == 0 {
		// Without an answer, there is no sign that the name has either moved or returned.
		return
	}

	prev := p.mismatch.Load()
	next := prev.next(conn, resolved)
	if next != nil && (p.isForeign.Load() || p.reachesWrongMember(list)) {
		// This is the wrong server, so there is no reason to stay with it. The name may now lead to
		// the right one.
		conn.isEnded.Store(true)
		return
	}
	p.mismatch.Store(next)

	log := p.cfg.Logger.With("endpoint", p.url, "address", conn.remoteAddr().String())
	switch {
	case next.hasMoved() && !prev.hasMoved():
		log.Warn("host name no longer resolves to the etcd server in use", "new_addresses", resolved,
			"hint", "Parallax follows the name once the old server stops, or after a restart, but another "+
				"cluster may then need --accept-cluster; see 'parallax runbook moved-name'")
	case next == nil && prev.hasMoved():
		log.Info("host name resolves to the etcd server in use again")
	}
}
