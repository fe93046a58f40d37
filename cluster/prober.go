package cluster

import (
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A prober holds what is known about one endpoint. It outlives its connections. The fields from cfg
// through requestSlot are set at construction.
type prober struct {
	cfg       *Config
	endpoint  endpoint.Endpoint
	url       string
	auth      *authSession
	loopToken []byte // see newLoopToken
	// requestSlot is a semaphore that allows one shadow request in flight.
	requestSlot chan struct{}

	// state is never nil and is copied on write, so any goroutine may read it. Only the endpoint's
	// probe writes it, and an endpoint has at most one probe in flight.
	state atomic.Pointer[probeState]

	// listing and clone hold what the [Tracker.Run] goroutine has found out between the probes. Each
	// is nil until then.
	listing atomic.Pointer[listing]
	clone   atomic.Pointer[cloneMark]
	// mismatch is written only by [Tracker.watchHostNames].
	mismatch atomic.Pointer[nameMismatch]

	// isProbing is set while a probe started by runProbeRound is in flight.
	isProbing atomic.Bool
	isLoop    atomic.Bool // the endpoint points back at this process
	isForeign atomic.Bool // the endpoint does not belong to the pinned cluster

	// verified is nil until [Member.MarkVerified] is called.
	verified atomic.Pointer[verification]
	// cloneCheck is used only by the [Tracker.Run] goroutine.
	cloneCheck cloneCheckSchedule

	certificateExpiry atomic.Pointer[time.Time] // nil before the first TLS handshake
}

// newProber returns a prober for ep. It neither connects nor adds the prober to t.probers.
func (t *Tracker) newProber(ep endpoint.Endpoint) *prober {
	p := &prober{
		cfg:         t.cfg,
		endpoint:    ep,
		url:         ep.String(),
		auth:        t.newAuthSession(),
		loopToken:   newLoopToken(),
		requestSlot: make(chan struct{}, 1),
	}
	// Unlike Config.wouldDowngradeTLS, this test exempts Unix sockets, where the password does not
	// cross the network.
	p.auth.wouldDowngradeTLS = ep.Scheme == "http" && t.cfg.hasTLSEndpoint()
	p.state.Store(&probeState{})
	return p
}

func (p *prober) isInFlight() bool { return p.isProbing.Load() }

// isResponseExpected reports whether a probe is in flight and the previous probe was not silent.
// That includes an endpoint's first probe, so that the initial routes are not based on whichever
// minority responds first.
func (p *prober) isResponseExpected() bool {
	return p.isInFlight() && p.state.Load().last.status != statusSilent
}

// belongsTo reports whether the endpoint last responded with the given cluster ID and is not known
// to be a clone or otherwise foreign.
func (p *prober) belongsTo(clusterID uint64) bool {
	state := p.state.Load()
	return state.clusterID == clusterID && p.kind(state) != kindClone && !p.isForeign.Load()
}

// identifiesAs reports whether the endpoint last responded as the given member and is usable for
// shadow reads.
func (p *prober) identifiesAs(memberID quorum.MemberID) bool {
	state := p.state.Load()
	return state.memberID == memberID && p.kind(state) == kindMember
}

// kind returns what kind of server the probes in state have reached.
func (p *prober) kind(state *probeState) endpointKind {
	if mark := p.clone.Load(); mark != nil && mark.memberID == state.memberID && state.kind == kindMember {
		return kindClone
	}
	return state.kind
}

// memberList returns the newest list of the member that state describes, or nil if it is unknown.
func (p *prober) memberList(state *probeState) []*pb.Member {
	l := p.listing.Load()
	if l != nil && l.conn == state.statusConn && l.identity == state.identity && !l.listedAt.Before(state.listedAt) {
		return l.members
	}
	return state.memberList
}

// knowsOfOtherHost reports whether the endpoint, or a member that it lists, may be on another host.
func (p *prober) knowsOfOtherHost() bool {
	return !p.endpoint.IsLoopback() || slices.ContainsFunc(p.memberList(p.state.Load()), hasRemotePeerURL)
}

// isOnPlaintextLoopback reports whether the probes reach a loopback address without TLS, perhaps through a
// host name.
func (p *prober) isOnPlaintextLoopback() bool {
	return !p.endpoint.UsesTLS() && (p.endpoint.IsLoopback() || p.state.Load().conn.remoteAddr().IsLoopback())
}

// sharesRaftGroup reports whether two different members list each other and follow the same leader
// in the same term. This distinguishes a member with a damaged member list from a member that was
// wiped or restored on its own, which lists only itself.
func (p *prober) sharesRaftGroup(other *prober) bool {
	a, b := p.state.Load(), other.state.Load()
	return a.clusterID == b.clusterID && a.memberID != b.memberID && p.kind(a) != kindClone &&
		findMember(p.memberList(a), b.memberID) != nil && findMember(other.memberList(b), a.memberID) != nil &&
		a.status.GetLeader() != 0 && a.status.GetLeader() == b.status.GetLeader() &&
		a.status.GetRaftTerm() == b.status.GetRaftTerm()
}
