package server

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/proxy"
)

// A containmentState is what [decideContainment] carries from one update to the next.
type containmentState struct {
	// drained holds the avoided members whose first drain has been handled, by this
	// process or an earlier one.
	drained []quorum.MemberID
	avoided []quorum.MemberID // as of the previous update
	repeats map[quorum.MemberID]repeatedReset
}

// A repeatedReset waits for the cluster to pass the last revision that clients can have
// seen on a member. The clients of kube-apiserver list again only if its own new list
// is beyond their revision.
type repeatedReset struct {
	closedAt time.Time
	revision int64
	isFinal  bool // revision comes from a probe after closedAt
}

// A containmentInput holds the observations and settings for one decision.
type containmentInput struct {
	routingUpdate
	now           time.Time
	resetsWatches bool
	// divergent lists the members whose keys differ. Clients avoid them only while the
	// others are a majority.
	divergent []quorum.MemberID
	// hasClients and mayHaveServed have an entry for each divergent or avoided member. The
	// latter refers to the time since its last clean scan.
	hasClients, mayHaveServed map[quorum.MemberID]bool
	probes                    map[quorum.MemberID]revisionProbe
}

// A revisionProbe is the last revision that a member has reported.
type revisionProbe struct {
	revision    int64
	requestedAt time.Time
	isUp        bool
}

// A containmentDecision lists the actions to take and the events to record.
type containmentDecision struct {
	drains []memberDrain
	// lifted lists the divergent members that clients no longer avoid.
	lifted []quorum.MemberID
	// resetAgain lists the members whose second reset is due.
	resetAgain     []quorum.MemberID
	areCachesStale bool
}

// A memberDrain records that clients have just left a member. If caches is
// [report.CachesReset], their watches have to be reset.
type memberDrain struct {
	id     quorum.MemberID
	closed []proxy.Client
	caches report.CacheState
}

// decideContainment returns the next state, and what to do. It does no I/O, reads no clock,
// and does not modify its arguments.
func decideContainment(state containmentState, in containmentInput) (containmentState, containmentDecision) {
	var decision containmentDecision
	next := containmentState{avoided: in.Pin.AvoidedIDs, repeats: map[quorum.MemberID]repeatedReset{}}
	maps.Copy(next.repeats, state.repeats)
	for _, id := range next.avoided {
		wasDrained := slices.Contains(state.drained, id)
		if drain := in.drainOf(id); len(drain.closed) > 0 || (in.IsDrained(id) && !wasDrained) {
			decision.drains = append(decision.drains, drain)
			if drain.caches == report.CachesReset {
				next.repeats[id] = repeatedReset{closedAt: in.now}
			}
		}
		// A member on which clients fall back has to be drained anew.
		if in.IsDrained(id) || (wasDrained && !in.hasClients[id]) {
			next.drained = append(next.drained, id)
		}
	}

	for _, id := range in.divergent {
		if slices.Contains(state.avoided, id) && !slices.Contains(next.avoided, id) {
			decision.lifted = append(decision.lifted, id)
		}
		if in.hasClients[id] && !slices.Contains(next.drained, id) {
			decision.areCachesStale = true
		}
	}
	if in.ClusterSwitch != nil && len(next.repeats) > 0 {
		clear(next.repeats) // their revisions are those of the old cluster
		decision.areCachesStale = true
	}
	decision.resetAgain = in.advanceRepeats(next.repeats)
	return next, decision
}

// drainOf describes the connections to an avoided member that the update has closed.
func (in containmentInput) drainOf(id quorum.MemberID) memberDrain {
	drain := memberDrain{id: id, caches: report.CachesStale}
	for _, e := range in.Exclusions {
		if e.Status.MemberID == id && !e.Status.IsLoadBalancer {
			drain.closed = append(drain.closed, in.closed[e.Endpoint]...)
		}
	}
	if id == in.Pin.AvoidedIDs[0] { // these count for only one member
		for _, ep := range in.LoadBalancers {
			drain.closed = append(drain.closed, in.closed[ep]...)
		}
	}
	switch {
	case len(drain.closed) == 0 && !in.mayHaveServed[id]:
		drain.caches = report.CachesUnaffected
	case in.resetsWatches:
		drain.caches = report.CachesReset
	}
	return drain
}

// advanceRepeats removes and returns the second resets that are due. It also removes those
// that the first makes unnecessary.
func (in containmentInput) advanceRepeats(repeats map[quorum.MemberID]repeatedReset) (due []quorum.MemberID) {
	var clusterRevision int64
	for id, probe := range in.probes {
		if probe.isUp && !slices.Contains(in.Pin.AvoidedIDs, id) {
			clusterRevision = max(clusterRevision, probe.revision)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(repeats)) {
		r := repeats[id]
		if !r.isFinal {
			r.revision = max(r.revision, in.probes[id].revision)
			r.isFinal = in.probes[id].requestedAt.After(r.closedAt)
			repeats[id] = r
		}
		switch {
		case clusterRevision <= r.revision:
		case in.now.Sub(r.closedAt) >= proxy.ResetDelay:
			due = append(due, id)
			delete(repeats, id)
		case r.isFinal:
			delete(repeats, id)
		}
	}
	return due
}
