// Package routing decides which etcd endpoints receive client connections, and
// in what order of preference.
//
// The package does no I/O and does not read the clock. The caller passes the
// time and the probe results of all endpoints to [Router.Update].
//
// # The pinned cluster
//
// Several etcd clusters can respond at the configured endpoints, for example
// after a member has lost its data. A [Router] routes clients to only one of
// them, which is called the pinned cluster. Its identity is held in a
// [ClusterPin] that the caller can persist across restarts. The function
// choosePin implements these rules:
//
//  1. The pin follows the cluster's membership changes. An endpoint with another
//     cluster ID, or whose member list lacks a majority of the pinned voters, is
//     foreign and receives no clients.
//  2. The cluster stays pinned while any of its voters may have responded in the
//     last ten seconds, with or without a leader.
//  3. After that, it is replaced by a foreign cluster that has a leader and was
//     restored from a snapshot, or that has the same ID and at least half of the
//     revision. The Router does not switch back.
//  4. A cluster that started empty, or that had a leader while the pinned cluster
//     had one, replaces it only if the operator accepts it.
//  5. Without a pin, the cluster that has a leader and the most writes is pinned.
//     A single voter is provisional until every endpoint has responded.
//  6. Endpoints that reject the probes cannot be identified. If no endpoint is in
//     rotation, clients are balanced over them.
//
// Decisions are typed values. Package internal/report/status puts them in words.
//
// # Rotation
//
// The candidates for clients are the configured endpoints and, optionally, the
// discovered voters. A candidate is in rotation if it responds to probes, is a voter of
// the pinned cluster, has a leader, serves linearizable reads,
// and has not diverged from the majority. Any other candidate
// has an [Exclusion]. Depending on the reason, it is then used only as a
// fallback, has its clients drained, or receives no clients at all.
//
// Three failed probes drain a member, or two if only it is stalled, provided that a peer
// has passed three: if the whole cluster is slow, moving clients only adds load. The
// member returns once it has been stable, which takes longer each time.
//
// # Ranking
//
// A new connection goes to the first endpoint that can be dialed, in this order:
//
//  1. The endpoints in rotation. Among them, the drawbacks are, from the least to the
//     worst: on another host, discovered, failed its last probe, not checked since it
//     restarted, and a load balancer.
//  2. Members that are recovering from a drain.
//  3. Unidentified endpoints.
//  4. Unhealthy members.
//  5. Divergent members and the load balancers in front of them, because slow
//     is better than wrong.
//  6. Learners and removed members.
//
// Within each of the last three, the silent endpoints come last.
//
// # Leaving a member
//
// If they have somewhere else to go, the connections to a drained member get the
// first [endpoint.Action] that applies:
//
//   - They are closed if it is divergent or silent, because every further response
//     is wrong or will never come. Those to a foreign member are always closed.
//   - They are closed when idle if it has no leader, is not a voter, or has been stalled
//     for ten seconds, because its watches deliver no events.
//   - They are redirected if it is alive but stalled.
//
// The connections to a load balancer are closed if any member is divergent, and drained
// if those of any member must end.
//
// Clients return to a preferred endpoint once it has been in rotation for a minute and
// no incident is open. Endpoints of equal preference are not rebalanced.
package routing

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// An EndpointStatus holds the results of probing one endpoint. Its fields satisfy these
// invariants:
//
//   - At least one of FailedProbes and PassedProbes is zero. Both are until the first probe.
//   - IsLocal and all fields from ClusterID on are zero until a successful response, and
//     while the member refuses the probes of a new connection.
//   - IsCurrent excludes IsDisconnected and StatusRejected. Unless it is set, the fields from
//     ClusterID on may describe an earlier process.
//   - IsLoadBalancer excludes IsInClonedCluster, and is never cleared. The fields from
//     ClusterID on then describe any one of the members behind the endpoint.
type EndpointStatus struct {
	endpoint.Endpoint
	// Configured reports whether the endpoint is in --endpoints. Endpoints that
	// were discovered from the member list receive clients only with
	// [Router.FailoverToDiscovered].
	Configured bool
	// IsLocal reports whether the endpoint is on this host.
	IsLocal bool
	// IsUnchecked reports whether the member may have restarted, and its data has not
	// been found to agree with that of a majority since.
	IsUnchecked bool
	// IsLoop reports whether the endpoint points back at this Parallax instance.
	IsLoop bool
	// IsLoadBalancer reports whether several members respond at the endpoint. A
	// client may then reach a different member than the probes do.
	IsLoadBalancer bool

	// FailedProbes and PassedProbes count the latest probes in a row, so at least one
	// is zero. A probe fails if the endpoint is unreachable, stalled or not serving, or
	// has no leader.
	FailedProbes, PassedProbes int
	// SilentProbes counts the latest probes in a row that got no response of any kind,
	// and SilentFor is the time that they span.
	SilentProbes int
	SilentFor    time.Duration
	// StatusRejected reports whether the endpoint is alive, but Status returned an
	// error or the TLS handshake was rejected.
	StatusRejected          bool
	IsLearner, IsLeaderless bool

	// The remaining fields describe the last successful response. ClusterID is
	// zero if there has been none.
	ClusterID         uint64
	MemberID          quorum.MemberID
	Voters            []Voter // from the member's own list; nil if unknown
	IsInClonedCluster bool    // whether its cluster is a separate copy with the same IDs

	CommitIndex uint64
	Revision    int64

	// ConnectedAt is when the connection of that response was opened. While it stays
	// the same, the member has not restarted.
	ConnectedAt time.Time
	// IsDisconnected is set once that connection has ended.
	IsDisconnected bool
	// IsCurrent is set while the member goes on responding on that connection.
	IsCurrent bool
	// WasRestored is set if a response on that connection has satisfied [ProvesRestore].
	WasRestored bool
}

// keepsFailing reports whether enough probes have failed for a drain. One less suffices
// if the member is reachable and has a leader while all others are steady, as during a
// defragmentation, because no lost packet, election or general overload explains that.
func (s EndpointStatus) keepsFailing(candidates []EndpointStatus) bool {
	hasUnsteadyPeer := slices.ContainsFunc(candidates, func(peer EndpointStatus) bool {
		return peer.Endpoint != s.Endpoint && peer.PassedProbes < probesToDrain
	})
	if s.SilentFor == 0 && !s.IsLeaderless && !hasUnsteadyPeer {
		return s.FailedProbes >= probesToDrain-1
	}
	return s.FailedProbes >= probesToDrain
}

// An ExclusionReason explains why an endpoint is out of rotation, meaning that
// it receives new clients only as a fallback, or not at all. The reasons are
// ordered: the higher the value, the worse the endpoint is for clients.
type ExclusionReason int

const (
	// ReasonNone means that the endpoint is in rotation: it is healthy, and
	// receives clients normally.
	ReasonNone ExclusionReason = iota
	// ReasonRecovering means that the member was drained, and has not been stable for
	// long enough since.
	ReasonRecovering
	// ReasonUnidentified means that the endpoint has not been confirmed as a
	// member of the cluster that clients are routed to, or that it rejects Status
	// requests.
	ReasonUnidentified
	// ReasonUnhealthy means that probes fail, or that the connection has ended and the
	// member may have lost its data.
	ReasonUnhealthy
	// ReasonDivergent means that the member has diverged from the majority.
	ReasonDivergent
	// ReasonNotVoter means that the member is a learner, or has been removed.
	ReasonNotVoter
	// ReasonLoop means that the endpoint points back at this Parallax instance.
	ReasonLoop
	// ReasonForeignCluster means that the endpoint belongs to another cluster,
	// where the clients' writes would be lost.
	ReasonForeignCluster
)

// reasonStrings holds the metric label of each reason.
var reasonStrings = [...]string{
	ReasonNone:           "none",
	ReasonRecovering:     "recovering",
	ReasonUnidentified:   "unidentified",
	ReasonUnhealthy:      "unhealthy",
	ReasonDivergent:      "divergent",
	ReasonNotVoter:       "not_voter",
	ReasonLoop:           "loop",
	ReasonForeignCluster: "foreign_cluster",
}

// ExclusionReasons returns all reasons except [ReasonNone].
func ExclusionReasons() []ExclusionReason {
	var reasons []ExclusionReason
	for r := ReasonNone + 1; r <= ReasonForeignCluster; r++ {
		reasons = append(reasons, r)
	}
	return reasons
}

// String returns the name of r in metric labels.
func (r ExclusionReason) String() string { return reasonStrings[r] }

// An Exclusion describes an endpoint that is out of rotation, meaning
// that it receives new clients only as a fallback, or not at all.
type Exclusion struct {
	Endpoint endpoint.Endpoint

	Reason ExclusionReason
	// Since is when Reason began to apply.
	Since time.Time
	// Action says what happens to the open connections to the endpoint.
	Action endpoint.Action
	// Status holds the observations that led to Reason.
	Status EndpointStatus
	// ClusterSwitchRefusal explains why clients are not switched to the endpoint's
	// cluster. It is set only while a voter responds there whose cluster is not
	// the one that clients are routed to.
	ClusterSwitchRefusal ClusterSwitchRefusal
}

// A Decision is the result of [Router.Update].
type Decision struct {
	endpoint.Routes
	// Exclusions describes the endpoints that receive new clients only
	// as a fallback, or not at all.
	Exclusions []Exclusion
	// Pin identifies the cluster that clients are routed to. Its ClusterID is zero if
	// none has been chosen yet.
	Pin ClusterPin
	// ClusterSwitch is set if that has changed since the previous decision.
	ClusterSwitch *ClusterSwitch
	// IsBlind is set while the members refuse the probes, so that clients are routed
	// by the health checks alone.
	IsBlind bool
	// LacksFailover is set if the cluster has several voters, but all endpoints that
	// clients could use lead to the same one.
	LacksFailover bool
	// LoadBalancers lists the endpoints through which clients can reach any member.
	// ReliesOnLoadBalancer is set if clients have no others.
	LoadBalancers        []endpoint.Endpoint
	ReliesOnLoadBalancer bool
}

// IsInRotation reports whether ep is healthy and can receive clients.
func (d Decision) IsInRotation(ep endpoint.Endpoint) bool {
	return slices.Contains(slices.Concat(d.Priority...), ep) &&
		!slices.ContainsFunc(d.Exclusions, func(e Exclusion) bool { return e.Endpoint == ep })
}

// IsDrained reports whether a member is among the avoided ones, and clients have been
// able to leave it.
func (d Decision) IsDrained(id quorum.MemberID) bool {
	keepsClients := func(e Exclusion) bool {
		return e.Status.MemberID == id && !e.Status.IsLoadBalancer && e.Action != endpoint.Close
	}
	isOpen := func(ep endpoint.Endpoint) bool { return d.Actions[ep] != endpoint.Close }
	return slices.Contains(d.Pin.AvoidedIDs, id) && !slices.ContainsFunc(d.Exclusions, keepsClients) &&
		!slices.ContainsFunc(d.LoadBalancers, isOpen)
}

const (
	// probesToDrain outlasts a leader election.
	probesToDrain = 3
	// A member that passes probesToAwaitList probes in a row is pinned even without a list.
	probesToAwaitList = 5
	// After probesInLongStall, a member is drained even if its peers miss single probes.
	probesInLongStall = 10
	// A drained member must pass minProbesToReturn probes in a row, and three times as
	// many after each further drain. probesToForgive in a row clear its record.
	minProbesToReturn = 5
	maxProbesToReturn = 300
	probesToForgive   = 600

	// unreachableGraceSeconds is how long a silent member may still be running.
	unreachableGraceSeconds = 10
	// removedGraceSeconds lets a new member appear in all member lists.
	removedGraceSeconds = 3
	// stalledGraceSeconds is how long watches stay on a stalled member. Meanwhile, their
	// clients write through another member without seeing events, and Kubernetes would
	// soon take the missing heartbeats for dead nodes.
	stalledGraceSeconds = 10
	// returnSeconds is how long a preferred member is in rotation before clients return.
	returnSeconds = 60
)

// A Router computes routing decisions from successive probe results. The zero
// value is ready to use. A Router is not safe for concurrent use.
type Router struct {
	// Pin identifies the cluster that clients are routed to. It may be set to a
	// saved value before the first call to Update, which then maintains it. Only the
	// caller changes its AvoidedIDs, between calls to Update.
	Pin ClusterPin
	// AcceptClusterFlagValue is the value of --accept-cluster, with which the
	// operator allows a switch to another cluster that would otherwise be refused.
	// It is a [ClusterSwitchRefusal.AcceptClusterToken], [AcceptAny] or empty, and
	// may be changed between calls to Update.
	AcceptClusterFlagValue string
	// FailoverToDiscovered lets clients use the pinned cluster's other voters too. See
	// "Ranking" in the package comment.
	FailoverToDiscovered bool
	// IsIncidentOpen keeps clients from returning to a preferred member, which may be
	// the one that differs. It may be changed between calls to Update.
	IsIncidentOpen bool
	// TimeUnit replaces one second in all of the Router's time limits, so that
	// tests can run faster. Zero means one second.
	TimeUnit time.Duration

	// exclusions has an entry for each candidate that the latest Update
	// did not consider fit to receive clients normally.
	exclusions map[endpoint.Endpoint]Exclusion
	penalties  map[endpoint.Endpoint]penalty
	// inRotationSince has an entry for each endpoint without an exclusion.
	inRotationSince map[endpoint.Endpoint]time.Time
	// adopted holds the discovered endpoints that may have clients, and when each was last
	// among the statuses.
	adopted map[endpoint.Endpoint]time.Time

	// clusterSelectionState is the state of the policy that chooses the clients'
	// cluster. Update copies Router.Pin into it before it runs the policy, and
	// copies the result back afterwards.
	clusterSelectionState clusterSelectionState
}

// A penalty keeps a member that fails intermittently from taking clients back.
type penalty struct {
	probesToReturn int
	isActive       bool
}

// next returns the penalty after a probe. A member that is merely restarting had no
// clients to drain, and gets none.
func (p penalty) next(s EndpointStatus, isDrained bool) penalty {
	switch {
	case isDrained && !p.isActive && !s.IsDisconnected && s.ClusterID != 0:
		return penalty{min(max(3*p.probesToReturn, minProbesToReturn), maxProbesToReturn), true}
	case s.PassedProbes >= probesToForgive:
		return penalty{}
	case s.PassedProbes >= p.probesToReturn:
		p.isActive = false
	}
	return p
}

// seconds returns n seconds, scaled by r.TimeUnit.
func (r *Router) seconds(n int) time.Duration {
	return time.Duration(n) * cmp.Or(r.TimeUnit, time.Second)
}

// Update decides which cluster clients are routed to, stores it in r.Pin, and
// returns the current routing decision. statuses describes all known endpoints,
// with the configured ones in their configured order.
func (r *Router) Update(now time.Time, statuses []EndpointStatus) Decision {
	input := clusterSelectionInput{
		now:                    now,
		statuses:               statuses,
		responding:             filterEndpoints(statuses, EndpointStatus.isResponding),
		acceptClusterFlagValue: r.AcceptClusterFlagValue,
		switchGracePeriod:      r.seconds(unreachableGraceSeconds),
	}
	var outcome clusterSelectionOutcome
	r.clusterSelectionState.pin = r.Pin
	r.clusterSelectionState, outcome = choosePin(r.clusterSelectionState, input)
	avoidedIDs := r.Pin.AvoidedIDs // a new pin starts without them
	r.Pin = r.clusterSelectionState.pin
	r.Pin.AvoidedIDs = avoidedIDs

	candidates := r.selectCandidates(input)
	r.updateExclusions(now, candidates)

	decision := Decision{Pin: r.Pin, ClusterSwitch: outcome.clusterSwitch}
	decision.IsBlind = input.anyConfiguredEndpoint(func(s EndpointStatus) bool { return s.StatusRejected }) &&
		!input.anyConfiguredEndpoint(func(s EndpointStatus) bool {
			return !s.isProbed() || (s.isResponding() && !r.Pin.IsForeign(s))
		})
	decision.Priority = r.groupByPriority(candidates)
	decision.Actions = r.returnActions(now, candidates)
	for _, s := range candidates {
		e, isExcluded := r.exclusions[s.Endpoint]
		if !isExcluded {
			continue
		}
		if e.Reason < ReasonLoop && !r.hasDrainTarget(candidates, r.Pin.isAvoided(s)) {
			e.Action = endpoint.Keep
		}
		if e.Action != endpoint.Keep {
			decision.Actions[s.Endpoint] = e.Action
		}
		e.ClusterSwitchRefusal = outcome.refusals[s.Endpoint]
		decision.Exclusions = append(decision.Exclusions, e)
	}
	r.leaveLoadBalancers(candidates, decision.Actions)
	r.drainForgotten(now, decision.Actions)
	decision.LacksFailover = r.lacksFailover(candidates)
	balancers := filterEndpoints(candidates, func(s EndpointStatus) bool { return s.IsLoadBalancer })
	decision.LoadBalancers = endpointsOf(balancers)
	if len(balancers) > 0 && len(balancers) == len(candidates) {
		// Discovering the members takes a few probes.
		decision.ReliesOnLoadBalancer = !r.FailoverToDiscovered || balancers[0].PassedProbes >= probesToDrain
	}
	return decision
}

// leaveLoadBalancers ends the connections that may lead through a load balancer to a
// member that its other clients have to leave, provided that they can do without it.
func (r *Router) leaveLoadBalancers(candidates []EndpointStatus, actions map[endpoint.Endpoint]endpoint.Action) {
	members := filterEndpoints(candidates, func(s EndpointStatus) bool { return !s.IsLoadBalancer })
	isInRotation := func(s EndpointStatus) bool { return r.exclusions[s.Endpoint].Reason == ReasonNone }
	isLeft := func(s EndpointStatus) bool { return actions[s.Endpoint] >= endpoint.CloseWhenIdle }
	for _, s := range candidates {
		switch {
		case !s.IsLoadBalancer || !slices.ContainsFunc(members, isInRotation):
		case r.mayBeDivergent(s):
			actions[s.Endpoint] = endpoint.Close
		case slices.ContainsFunc(members, isLeft):
			actions[s.Endpoint] = max(actions[s.Endpoint], endpoint.CloseWhenIdle)
		}
	}
}

// mayBeDivergent reports whether a connection to an endpoint can reach a divergent member.
func (r *Router) mayBeDivergent(s EndpointStatus) bool {
	return r.Pin.isAvoided(s) || (s.IsLoadBalancer && len(r.Pin.AvoidedIDs) > 0)
}

// updateExclusions replaces r.exclusions, r.penalties and r.inRotationSince.
func (r *Router) updateExclusions(now time.Time, candidates []EndpointStatus) {
	hasSteadyMember := slices.ContainsFunc(candidates, func(s EndpointStatus) bool {
		return s.PassedProbes >= probesToDrain && !s.IsLearner && !s.IsLoop && !r.Pin.IsForeign(s)
	})
	// A member that misses a probe now and then is not steady, but clients write through it.
	hasServingMember := slices.ContainsFunc(candidates, func(s EndpointStatus) bool {
		since, isInRotation := r.inRotationSince[s.Endpoint]
		return isInRotation && now.Sub(since) >= r.seconds(stalledGraceSeconds)
	})
	exclusions := map[endpoint.Endpoint]Exclusion{}
	penalties := map[endpoint.Endpoint]penalty{}
	inRotationSince := map[endpoint.Endpoint]time.Time{}
	for _, s := range candidates {
		hasBetterMember := hasSteadyMember || (hasServingMember && s.FailedProbes >= probesInLongStall)
		// The clients of a load balancer may be connected to other members.
		isFailing := s.keepsFailing(candidates) && hasBetterMember && !s.IsLoadBalancer
		penalties[s.Endpoint] = r.penalties[s.Endpoint].next(s, isFailing)

		e := Exclusion{Endpoint: s.Endpoint, Status: s, Since: now}
		e.Reason = r.exclusionReason(s, penalties[s.Endpoint].isActive)
		if prev := r.exclusions[s.Endpoint]; e.Reason == prev.Reason {
			e.Since = prev.Since
		}
		e.Action = r.action(e, now.Sub(e.Since), isFailing)
		if e.Reason != ReasonNone {
			exclusions[s.Endpoint] = e
		} else {
			inRotationSince[s.Endpoint] = cmp.Or(r.inRotationSince[s.Endpoint], now)
		}
	}
	r.exclusions = exclusions
	r.penalties = penalties
	r.inRotationSince = inRotationSince
}

// returnActions returns [endpoint.Return] for each endpoint whose clients should go back
// to a preferred one. The result is not nil.
func (r *Router) returnActions(now time.Time, candidates []EndpointStatus) map[endpoint.Endpoint]endpoint.Action {
	actions := map[endpoint.Endpoint]endpoint.Action{}
	for _, target := range candidates {
		since, isInRotation := r.inRotationSince[target.Endpoint]
		isSettled := isInRotation && now.Sub(since) >= r.seconds(returnSeconds)
		if !isSettled || target.IsUnchecked || target.PassedProbes < probesToDrain || r.IsIncidentOpen {
			continue
		}
		for _, s := range candidates {
			// Behind a load balancer, the watches that stay could stall unnoticed.
			if !s.IsLoadBalancer && s.lastingDrawbacks() > target.lastingDrawbacks() {
				actions[s.Endpoint] = endpoint.Return
			}
		}
	}
	return actions
}

// action returns what happens to the connections of an endpoint whose exclusion has
// lasted for the given time, provided that they have somewhere else to go.
func (r *Router) action(e Exclusion, elapsed time.Duration, isFailing bool) endpoint.Action {
	s := e.Status
	isRemoved := e.Reason == ReasonNotVoter && elapsed >= r.seconds(removedGraceSeconds)
	switch {
	case e.Reason >= ReasonLoop, r.Pin.isAvoided(s), isFailing && s.SilentProbes >= probesToDrain:
		return endpoint.Close
	case (s.IsLearner || isRemoved) && !s.IsLoadBalancer:
		return endpoint.CloseWhenIdle
	case !isFailing:
		return endpoint.Keep
	case s.IsLeaderless || elapsed >= r.seconds(stalledGraceSeconds):
		return endpoint.CloseWhenIdle
	}
	return endpoint.Redirect
}

// pinOrBestCandidate returns r.Pin or, while the first probes are still running
// and no cluster has been chosen, a temporary pin of the best-ranked cluster
// that has responded so far.
func (r *Router) pinOrBestCandidate() ClusterPin {
	if r.Pin.ClusterID == 0 && !r.clusterSelectionState.bestMayHaveLostData {
		return r.Pin.newPinFor(r.clusterSelectionState.bestCandidate)
	}
	return r.Pin
}

// ClusterID returns the ID of the cluster that clients are routed to or, until
// one has been chosen, of the best-ranked cluster that has responded. It
// returns zero if there is neither.
func (r *Router) ClusterID() uint64 {
	return cmp.Or(r.Pin.ClusterID, r.clusterSelectionState.bestCandidate.ID)
}

// hasDrainTarget reports whether drained clients have a member to go to. So that they do
// not see older data there, it must have passed its last probe, unless their own member
// is divergent.
func (r *Router) hasDrainTarget(candidates []EndpointStatus, isAvoided bool) bool {
	anyInRotation := len(r.exclusions) < len(candidates)
	return slices.ContainsFunc(candidates, func(s EndpointStatus) bool {
		reason := r.exclusions[s.Endpoint].Reason
		isFallback := reason == ReasonRecovering || (reason == ReasonUnidentified && s.StatusRejected)
		return (reason == ReasonNone || (isFallback && r.admits(s, candidates) && !anyInRotation)) &&
			(s.FailedProbes == 0 || isAvoided)
	})
}

// admits reports whether an endpoint may get new clients, if only as a fallback. A
// discovered one must be responding as a voter of the pinned cluster. If clients would
// otherwise fall back on a divergent member, its last response is enough.
func (r *Router) admits(s EndpointStatus, candidates []EndpointStatus) bool {
	if s.Configured {
		return r.exclusions[s.Endpoint].Reason < ReasonLoop
	}
	hasDivergentFallback := slices.ContainsFunc(candidates, func(other EndpointStatus) bool {
		return other.Configured && r.mayBeDivergent(other)
	})
	return (s.isResponding() || hasDivergentFallback) && r.Pin.hasVoter(s) &&
		r.exclusions[s.Endpoint].Reason < ReasonDivergent
}

// groupByPriority groups the endpoints that may receive new connections by their
// rank, from most to least preferred.
func (r *Router) groupByPriority(candidates []EndpointStatus) (groups [][]endpoint.Endpoint) {
	byRank := map[rank][]endpoint.Endpoint{}
	for _, s := range candidates {
		if rank := r.rankOf(s); r.admits(s, candidates) {
			byRank[rank] = append(byRank[rank], s.Endpoint)
		}
	}
	for _, rank := range slices.SortedFunc(maps.Keys(byRank), rank.compare) {
		groups = append(groups, byRank[rank])
	}
	return groups
}

// A rank orders endpoints by their exclusion, and then by their drawbacks. See
// "Ranking" in the package comment.
type rank struct {
	reason    ExclusionReason
	drawbacks int // a set of the following bits
}

// Each drawback outweighs all earlier ones together.
const (
	drawbackRemote = 1 << iota
	drawbackDiscovered
	drawbackFailedProbe
	drawbackUnchecked
	drawbackLoadBalancer
	// drawbackSilent sets a member apart during an election, when all are unhealthy.
	drawbackSilent
)

func (a rank) compare(b rank) int {
	return cmp.Or(cmp.Compare(a.reason, b.reason), cmp.Compare(a.drawbacks, b.drawbacks))
}

func drawbackIf(applies bool, drawback int) int {
	if applies {
		return drawback
	}
	return 0
}

// lastingDrawbacks returns the drawbacks that do not depend on the member's health.
func (s EndpointStatus) lastingDrawbacks() int {
	return drawbackIf(!s.IsLocal, drawbackRemote) |
		drawbackIf(!s.Configured, drawbackDiscovered) |
		drawbackIf(s.IsLoadBalancer, drawbackLoadBalancer)
}

func (r *Router) rankOf(s EndpointStatus) rank {
	result := rank{reason: r.exclusions[s.Endpoint].Reason}
	if r.mayBeDivergent(s) {
		result.reason = max(result.reason, ReasonDivergent)
	}
	switch {
	case result.reason == ReasonNone:
		result.drawbacks = s.lastingDrawbacks() |
			drawbackIf(s.FailedProbes > 0, drawbackFailedProbe) |
			drawbackIf(s.IsUnchecked, drawbackUnchecked)
	case result.reason >= ReasonUnhealthy:
		result.drawbacks = drawbackIf(s.SilentFor > 0 || s.IsDisconnected, drawbackSilent)
	}
	return result
}

// exclusionReason returns the worst reason that applies to an endpoint.
func (r *Router) exclusionReason(s EndpointStatus, hasPenalty bool) ExclusionReason {
	switch relation := r.Pin.relationOf(s); {
	case s.IsLoop:
		return ReasonLoop
	case relation == inForeignCluster:
		return ReasonForeignCluster
	case s.IsLearner || relation == notInMemberList:
		return ReasonNotVoter
	case r.Pin.isAvoided(s):
		return ReasonDivergent
	case s.FailedProbes > 1 || s.IsLeaderless || (s.IsDisconnected && !s.StatusRejected):
		return ReasonUnhealthy
	case s.StatusRejected || r.pinOrBestCandidate().relationOf(s) != inPinnedCluster:
		return ReasonUnidentified
	case hasPenalty:
		return ReasonRecovering
	}
	return ReasonNone
}
