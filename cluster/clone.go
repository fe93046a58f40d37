package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// maxCloneCheckSeconds caps the interval between clone checks of an endpoint.
const maxCloneCheckSeconds = 60

// A cloneDetector distinguishes the cluster from a running copy that has the same IDs. It stores
// its results in the probers. Only the [Tracker.Run] goroutine uses it. See "Cloned clusters" in
// docs/design/detection.md.
type cloneDetector struct{ cfg *Config }

// A cloneMark says that the member that responds at an endpoint belongs to a clone.
type cloneMark struct {
	memberID quorum.MemberID
	message  string // for the endpoint's Problem
}

// detect marks the endpoints that belong to a clone of the cluster, and reports whether it found a
// new one.
//
// A backup that is restored with the original's peer URLs and cluster token has the same IDs. If
// both clusters are running, comparing their members would report a divergence although each is
// healthy. A single member cannot have two raft logs, so a member that responds at an address that
// is not in the member list is also queried at its listed addresses. Nothing is marked if the
// responses are inconclusive.
func (d cloneDetector) detect(ctx context.Context, probers []*prober, clusterID uint64, list []*pb.Member) bool {
	// Run the checks concurrently, so that a hung member does not delay the other checks.
	var found atomic.Bool
	var wg sync.WaitGroup
	for _, p := range probers {
		// If no check is due, m is nil and has no URLs.
		m := d.startCheckIfDue(p, clusterID, list)
		for _, url := range m.GetClientURLs() {
			ep, err := parseAdvertisedURL(url)
			if err != nil || d.cfg.checkAdvertised(m, ep) != nil {
				continue
			}
			wg.Go(func() {
				d.cfg.runWithRecover(func() {
					if !d.haveDifferentRaftLogs(ctx, p, ep) {
						return
					}
					message := fmt.Sprintf("the endpoint identifies itself as %s, but so does %s, which has a "+
						"different raft log; these are two clusters with the same IDs (one may be a restored copy), "+
						"so list only one of them in --endpoints", m.GetName(), url)
					p.clone.Store(&cloneMark{memberID: quorum.MemberID(m.GetID()), message: message})
					found.Store(true)
				})
			})
		}
	}
	wg.Wait()
	return found.Load()
}

// startCheckIfDue advances p's schedule if a clone check is due, and returns the entry of list that
// the caller must check p against. Otherwise, it returns nil. A new connection resets the schedule
// and clears p's clone mark.
//
// The check is repeated because the member may have been too busy to respond, and because a clone
// is indistinguishable until its log differs. The interval doubles up to a minute.
func (d cloneDetector) startCheckIfDue(p *prober, clusterID uint64, list []*pb.Member) *pb.Member {
	// Start over on a new connection, because a member of the original cluster may have taken over
	// the clone's address.
	schedule := &p.cloneCheck
	if conn := p.state.Load().statusConn; schedule.conn != conn {
		*schedule = cloneCheckSchedule{conn: conn}
		p.clone.Store(nil)
	}

	state := p.state.Load()
	if state.last.status != statusOK || state.clusterID != clusterID || p.kind(state) != kindMember {
		return nil
	}

	// The process at a member's advertised address is taken to be the real member.
	m := findMember(list, state.memberID)
	if m == nil || advertisesEndpoint(m, p.endpoint) {
		return nil
	}
	if time.Since(schedule.lastCheckedAt) < schedule.interval {
		return nil
	}

	schedule.lastCheckedAt = time.Now()
	schedule.interval = min(max(2*schedule.interval, d.cfg.timeUnit), maxCloneCheckSeconds*d.cfg.timeUnit)
	return m
}

// A cloneCheckSchedule is the backoff state for checking whether an endpoint belongs to a cloned
// cluster. It applies to one connection.
type cloneCheckSchedule struct {
	conn          *Conn
	lastCheckedAt time.Time
	interval      time.Duration
}

// choose decides whether the original cluster or its clone is compared. It sorts probers in place,
// because the first confirmed member list wins. Endpoints that already serve shadow reads come
// first, which keeps the choice stable. Within each group, the configured endpoints come in their
// order, followed by the discovered endpoints.
//
// If the chosen cluster has become unreachable, for example because the operator shut it down after
// the warning, all clone marks are cleared so that the remaining cluster is compared instead.
func (d cloneDetector) choose(view *View, probers []*prober, clusterID uint64) {
	rank := func(p *prober) int {
		position := slices.Index(d.cfg.Endpoints, p.endpoint)
		if position < 0 {
			position = len(d.cfg.Endpoints)
		}
		if m := view.Member(p.state.Load().memberID); m == nil || m.prober != p {
			position += len(d.cfg.Endpoints) + 1
		}
		return position
	}
	slices.SortFunc(probers, func(a, b *prober) int {
		return cmp.Or(rank(a)-rank(b), strings.Compare(a.url, b.url))
	})

	anyResponds := slices.ContainsFunc(probers, func(p *prober) bool {
		return p.belongsTo(clusterID) && !p.state.Load().isUnresponsive()
	})
	if !anyResponds {
		for _, p := range probers {
			p.clone.Store(nil)
		}
	}
}

// haveDifferentRaftLogs reports whether p and otherEndpoint provably reach two different etcd
// processes that have the same cluster ID and member ID.
//
// It requests the status from p, from otherEndpoint, and from p again. If the connection of p is
// still alive, its process was running the whole time. The revision and raft indexes of a running
// process never decrease, so if one of them decreases between consecutive responses, otherEndpoint
// is a different process.
func (d cloneDetector) haveDifferentRaftLogs(ctx context.Context, p *prober, otherEndpoint endpoint.Endpoint) bool {
	ctx, cancel := context.WithTimeout(ctx, d.cfg.timeUnit)
	defer cancel()

	// The temporary prober only supplies the settings for one connection, and is never probed. It
	// can borrow p's auth session because both addresses normally lead to the same process. If a
	// clone hangs on the token, the check times out and is inconclusive.
	own := p.state.Load()
	other := (&prober{
		cfg: d.cfg, endpoint: otherEndpoint, url: otherEndpoint.String(), auth: p.auth, loopToken: newLoopToken(),
	}).newConn(d.cfg.TLSConfigFor)
	defer other.close()

	var prev progress
	decreased := false
	for _, conn := range []*Conn{own.conn, other, own.conn} {
		resp, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		current := progressOf(resp)
		if err != nil || current.identity != own.identity {
			return false
		}
		decreased = decreased || current.isBehind(prev)
		prev = current
	}
	return decreased && own.conn.Alive()
}
