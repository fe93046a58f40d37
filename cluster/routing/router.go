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
// A configured endpoint is in rotation if it responds to probes, is a voter of
// the pinned cluster, has a leader, has applied the commit index of ten seconds
// ago, and has not diverged from the majority. Any other configured endpoint
// has an [Exclusion]. Depending on the reason, it is then used only as a
// fallback, has its clients drained, or receives no clients at all.
package routing

import (
	"cmp"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// An EndpointStatus holds the results of probing one endpoint.
type EndpointStatus struct {
	endpoint.Endpoint
	// Configured reports whether the endpoint is in --endpoints. Endpoints that
	// were discovered from the member list never receive clients.
	Configured bool
	// IsLocal reports whether the endpoint is on this host.
	IsLocal bool
	// IsLoop reports whether the endpoint points back at this Parallax instance.
	IsLoop bool
	// IsLoadBalancer reports whether several members respond at the endpoint. A
	// client may then reach a different member than the probes do.
	IsLoadBalancer bool

	// Probed reports whether at least one probe has finished.
	Probed bool
	// UnreachableFor is how long the endpoint has not responded in any way, or
	// zero if it is responding.
	UnreachableFor time.Duration
	// IsSlow reports whether the endpoint responds to health checks but does not
	// respond to Status in time.
	IsSlow bool
	// IsStalled reports whether the endpoint is slow while the other endpoints
	// respond promptly, as it is during a defragmentation. It implies IsSlow.
	IsStalled bool
	// IsNotServing reports whether the health check returns NOT_SERVING.
	IsNotServing bool
	// StatusRejected reports whether the endpoint is alive, but Status returned
	// an error or the TLS handshake was rejected.
	StatusRejected bool
	// MayHaveRestarted reports whether the probe connection has ended since the
	// endpoint last responded.
	MayHaveRestarted bool
	// ProbeConnEpoch identifies the probe connection, so that a restart of the
	// member can be ruled out: two responses with the same nonzero epoch come from
	// the same etcd process.
	ProbeConnEpoch uint64

	// The remaining fields describe the last successful response. ClusterID is
	// zero if there has been none.
	ClusterID                 uint64
	MemberID                  quorum.MemberID
	Voters                    []Voter // from the member's own list; nil if unknown
	IsInClonedCluster         bool    // whether its cluster is a separate copy with the same IDs
	IsLearner                 bool
	LeaderlessFor             time.Duration // how long the member has reported having no leader
	CommitIndex, AppliedIndex uint64
	Revision                  int64

	// hasSnapshotRestoreProof reports whether a response on the current probe
	// connection has proved that the cluster was restored from a snapshot. It is
	// set by [clusterSelectionState.markSnapshotRestoredMembers].
	hasSnapshotRestoreProof bool
}

// An ExclusionReason explains why an endpoint is out of rotation, meaning that
// it receives new clients only as a fallback, or not at all. The reasons are
// ordered: the higher the value, the worse the endpoint is for clients.
type ExclusionReason int

const (
	// ReasonNone means that the endpoint is in rotation: it is healthy, and
	// receives clients normally.
	ReasonNone ExclusionReason = iota
	// ReasonUnidentified means that the endpoint has not been confirmed as a
	// member of the cluster that clients are routed to, or that it rejects Status
	// requests.
	ReasonUnidentified
	// ReasonLagging means that the member has not yet applied all entries that the
	// cluster had committed ten seconds ago.
	ReasonLagging
	// ReasonDivergent means that the member has diverged from the majority.
	ReasonDivergent
	// ReasonRestarted means that the probe connection has ended. The member may
	// have lost its data, and has to be probed again.
	ReasonRestarted
	// ReasonSlow means that the member is alive but does not respond to Status.
	ReasonSlow
	// ReasonStalled means that the member is alive, and is the only one that
	// does not respond to Status.
	ReasonStalled
	// ReasonNotServing means that the member's health check returns NOT_SERVING.
	ReasonNotServing
	// ReasonUnreachable means that the endpoint does not respond at all.
	ReasonUnreachable
	// ReasonNoLeader means that the member reports that it has no leader.
	ReasonNoLeader
	// ReasonLearner means that the member is a learner.
	ReasonLearner
	// ReasonRemoved means that the member is not in the cluster's member list.
	ReasonRemoved
	// ReasonLoop means that the endpoint points back at this Parallax instance.
	ReasonLoop
	// ReasonForeignCluster means that the endpoint belongs to another cluster,
	// where the clients' writes would be lost.
	ReasonForeignCluster
)

// reasonStrings holds the metric label of each reason.
var reasonStrings = [...]string{
	ReasonNone:           "none",
	ReasonUnidentified:   "unidentified",
	ReasonLagging:        "lagging",
	ReasonDivergent:      "divergent",
	ReasonRestarted:      "restarted",
	ReasonSlow:           "slow",
	ReasonStalled:        "stalled",
	ReasonNotServing:     "not_serving",
	ReasonUnreachable:    "unreachable",
	ReasonNoLeader:       "no_leader",
	ReasonLearner:        "learner",
	ReasonRemoved:        "removed",
	ReasonLoop:           "loop",
	ReasonForeignCluster: "foreign_cluster",
}

// ExclusionReasons returns all reasons except [ReasonNone].
func ExclusionReasons() []ExclusionReason {
	var reasons []ExclusionReason
	for r := ReasonUnidentified; r <= ReasonForeignCluster; r++ {
		reasons = append(reasons, r)
	}
	return reasons
}

// String returns the name of r in metric labels.
func (r ExclusionReason) String() string { return reasonStrings[r] }

// An Exclusion describes a configured endpoint that is out of rotation, meaning
// that it receives new clients only as a fallback, or not at all.
type Exclusion struct {
	Endpoint endpoint.Endpoint
	MemberID quorum.MemberID // zero if unknown
	Reason   ExclusionReason
	// Since is when Reason began to apply.
	Since time.Time
	// DrainClients reports whether existing client connections to the endpoint
	// are drained or closed.
	DrainClients bool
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
	// Exclusions describes the configured endpoints that receive new clients only
	// as a fallback, or not at all.
	Exclusions []Exclusion
	// ServedCluster describes the cluster that clients are routed to. Its ID is
	// zero if none has been chosen yet.
	ServedCluster Cluster
	// LineageID is the [ClusterPin.LineageID] of ServedCluster. It stays the same
	// when clients are switched to a cluster that was restored from a snapshot or
	// that continues the old one's data, and changes with any other switch.
	LineageID int64
	// SuggestedEndpointsFlag is a value for --endpoints that adds the voters of
	// ServedCluster that respond only at addresses that are not configured. It is
	// nil if there are none.
	SuggestedEndpointsFlag []endpoint.Endpoint

	// The remaining fields describe what has changed since the previous decision.

	// ClusterSwitch is non-nil if clients are now routed to a different cluster.
	ClusterSwitch *ClusterSwitch
	// NewDrains holds the exclusions of the endpoints whose clients have just
	// begun to be drained or refused, or are now drained or refused for a
	// different reason.
	NewDrains []Exclusion
	// BackInRotation holds the endpoints that were drained earlier, and now
	// receive clients normally again.
	BackInRotation []endpoint.Endpoint
}

// maxLagSeconds is how long a member may take to apply a committed entry before
// it is used only as a fallback ([ReasonLagging]). A snapshot transfer or a
// slow disk causes more lag than this.
const maxLagSeconds = 10

// Clients are drained from a member only after it has been unreachable, without
// a leader, or missing from the member list for this long. A leader election
// takes less time, and so does the propagation of a new member to all member
// lists.
const (
	unreachableGraceSeconds = 10
	leaderlessGraceSeconds  = 5
	removedGraceSeconds     = 3
)

// A Router computes routing decisions from successive probe results. The zero
// value is ready to use. A Router is not safe for concurrent use.
type Router struct {
	// Pin identifies the cluster that clients are routed to. It may be set to a
	// saved value before the first call to Update, which then maintains it.
	Pin ClusterPin
	// AcceptClusterFlagValue is the value of --accept-cluster, with which the
	// operator allows a switch to another cluster that would otherwise be refused.
	// It is a [ClusterSwitchRefusal.AcceptClusterToken], [AcceptAny] or empty, and
	// may be changed between calls to Update.
	AcceptClusterFlagValue string
	// TimeUnit replaces one second in all of the Router's time limits, so that
	// tests can run faster. Zero means one second.
	TimeUnit time.Duration

	// exclusions has an entry for each configured endpoint that the latest Update
	// did not consider fit to receive clients normally.
	exclusions map[endpoint.Endpoint]exclusionState
	// commitHistory holds recent values of the cluster's commit index, which are
	// used to detect lagging members. It is sorted by time and has at most one
	// sample per second. It keeps only one sample that is older than
	// maxLagSeconds.
	commitHistory []commitSample

	// clusterSelectionState is the state of the policy that chooses the clients'
	// cluster. Update copies Router.Pin into it before it runs the policy, and
	// copies the result back afterwards.
	clusterSelectionState clusterSelectionState
}

// exclusionState is what a Router retains between updates about an endpoint
// that has an [Exclusion].
type exclusionState struct {
	Exclusion
	clusterCommitAtDrainStart uint64 // the cluster's commit index when draining started
	// wasReasonListedInNewDrains is true once [Decision.NewDrains] has announced
	// that the endpoint's clients are drained for the current Reason, so that the
	// announcement is not repeated.
	wasReasonListedInNewDrains bool
	// wasListedInNewDrains is true once [Decision.NewDrains] has announced that the
	// endpoint's clients are drained, even if Reason has changed since. The
	// endpoint's recovery is then announced too.
	wasListedInNewDrains bool
}

// A commitSample is the cluster's commit index at one time.
type commitSample struct {
	observedAt time.Time
	index      uint64
}

// seconds returns n seconds, scaled by r.TimeUnit.
func (r *Router) seconds(n int) time.Duration {
	return time.Duration(n) * cmp.Or(r.TimeUnit, time.Second)
}

// Update decides which cluster clients are routed to, stores it in r.Pin, and
// returns the current routing decision. statuses describes all known endpoints,
// with the configured ones in their configured order. divergentIDs lists the
// members whose data has diverged from the majority.
func (r *Router) Update(now time.Time, statuses []EndpointStatus, divergentIDs []quorum.MemberID) Decision {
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
	r.Pin = r.clusterSelectionState.pin
	r.Pin.DivergentIDs = divergentIDs

	decision := Decision{
		ServedCluster:          r.Pin.Cluster(),
		LineageID:              r.Pin.LineageID,
		SuggestedEndpointsFlag: r.Pin.suggestEndpointsFlag(input),
		ClusterSwitch:          outcome.clusterSwitch,
	}
	minAppliedIndex := r.recordCommitIndex(now, statuses)
	configured := filterEndpoints(statuses, func(s EndpointStatus) bool { return s.Configured })

	// Clients that are moved to another member should not see older data than
	// before. drainIndex is the highest commit index at which a current drain
	// began. Clients are drained only if a member has applied that index, and such
	// members are preferred.
	var drainIndex uint64
	exclusions := map[endpoint.Endpoint]exclusionState{}
	for _, s := range configured {
		reason, drain := r.exclusionReason(now, s, minAppliedIndex)
		if r.Pin.isDivergent(s) {
			// A divergent member is drained whatever else is wrong with it.
			reason, drain = max(reason, ReasonDivergent), true
		}
		if reason == ReasonNone {
			continue
		}
		current := Exclusion{
			Endpoint:             s.Endpoint,
			MemberID:             s.MemberID,
			Reason:               reason,
			Since:                now,
			DrainClients:         drain,
			Status:               s,
			ClusterSwitchRefusal: outcome.refusals[s.Endpoint],
		}
		state := r.exclusions[s.Endpoint].updatedWith(current, r.latestCommitIndex())
		exclusions[s.Endpoint] = state
		if drain {
			drainIndex = max(drainIndex, state.clusterCommitAtDrainStart)
		}
	}
	// The commit index decreases if the cluster is restored from a backup.
	drainIndex = min(drainIndex, r.latestCommitIndex())
	prevExclusions := r.exclusions
	r.exclusions = exclusions

	var hasDrainTarget bool
	decision.Priority, hasDrainTarget = r.groupByPriority(configured, drainIndex)

	for _, s := range configured {
		state, excluded := r.exclusions[s.Endpoint]
		if !excluded {
			if prevExclusions[s.Endpoint].wasListedInNewDrains {
				decision.BackInRotation = append(decision.BackInRotation, s.Endpoint)
			}
			continue
		}

		switch {
		case state.Reason >= ReasonLoop:
			decision.Excluded = append(decision.Excluded, s.Endpoint)
		case state.DrainClients && hasDrainTarget:
			decision.Draining = append(decision.Draining, s.Endpoint)
		default:
			state.DrainClients = false
		}
		if state.DrainClients && !state.wasReasonListedInNewDrains {
			decision.NewDrains = append(decision.NewDrains, state.Exclusion)
			state.wasReasonListedInNewDrains, state.wasListedInNewDrains = true, true
			r.exclusions[s.Endpoint] = state
		}
		decision.Exclusions = append(decision.Exclusions, state.Exclusion)
	}
	return decision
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

// groupByPriority groups the endpoints that may receive new connections, from
// most to least preferred. Healthy endpoints that have applied the raft index
// drainIndex come first, local ones before remote ones. Drained clients can be
// moved to those endpoints, and hasDrainTarget reports whether there are any.
// The others follow as fallbacks, ordered by exclusion reason. Endpoints that
// point back at this Parallax instance or belong to another cluster are
// omitted.
func (r *Router) groupByPriority(
	configured []EndpointStatus, drainIndex uint64,
) (groups [][]endpoint.Endpoint, hasDrainTarget bool) {
	const (
		localGroup         = 0
		remoteGroup        = 1
		firstFallbackGroup = 2
	)
	groups = make([][]endpoint.Endpoint, len(reasonStrings)+1)
	// If the members refuse the probes, no endpoint can be identified, so none is
	// in rotation. In that case, the loop accepts an endpoint that is alive but
	// rejects Status as a target for drained clients.
	anyInRotation := len(r.exclusions) < len(configured)
	for _, s := range configured {
		reason := r.exclusions[s.Endpoint].Reason
		if reason >= ReasonLoop {
			continue
		}
		group := firstFallbackGroup + int(reason)
		if reason == ReasonNone && s.AppliedIndex >= drainIndex {
			hasDrainTarget = true
			group = remoteGroup
			if s.IsLocal {
				group = localGroup
			}
		}
		if reason == ReasonUnidentified && s.StatusRejected && !anyInRotation {
			hasDrainTarget = true
		}
		groups[group] = append(groups[group], s.Endpoint)
	}
	groups = slices.DeleteFunc(groups, func(group []endpoint.Endpoint) bool { return len(group) == 0 })
	return groups, hasDrainTarget
}

// updatedWith returns s updated with current, the endpoint's latest exclusion.
// commitIndex is the cluster's commit index, which is saved if a drain may
// begin now. [Exclusion.Since] is kept as long as the reason stays the same.
func (s exclusionState) updatedWith(current Exclusion, commitIndex uint64) exclusionState {
	if s.Reason != current.Reason {
		return exclusionState{
			Exclusion:                 current,
			clusterCommitAtDrainStart: commitIndex,
			wasListedInNewDrains:      s.wasListedInNewDrains,
		}
	}
	current.Since = s.Since
	if current.DrainClients && !s.DrainClients { // the grace period has just ended
		s.clusterCommitAtDrainStart = commitIndex
	}
	refusal, prevRefusal := current.ClusterSwitchRefusal, s.ClusterSwitchRefusal
	if refusal.Reason != "" &&
		(refusal.Reason != prevRefusal.Reason || refusal.AcceptClusterToken != prevRefusal.AcceptClusterToken) {
		// The endpoint is drained because it belongs to another cluster. Report the
		// drain again, because the reason for not switching to that cluster or its
		// --accept-cluster token has changed, and the operator needs different
		// advice.
		s.wasReasonListedInNewDrains = false
	}
	s.Exclusion = current
	return s
}

// exclusionReason returns why the endpoint of s should not receive clients
// normally, or ReasonNone if it should, and whether its existing clients should
// be drained. A member is lagging if it has not applied minAppliedIndex.
//
// A load balancer is not drained because of the state of one member behind it,
// since its clients may be connected to other members. The exception is a
// member that belongs to a cluster other than the one in r.Pin.
func (r *Router) exclusionReason(
	now time.Time, s EndpointStatus, minAppliedIndex uint64,
) (reason ExclusionReason, drain bool) {
	switch {
	case s.IsLoop:
		return ReasonLoop, true
	case r.Pin.relationOf(s) == inForeignCluster:
		return ReasonForeignCluster, true
	case !s.Probed:
		return ReasonUnidentified, false
	case s.UnreachableFor > 0:
		return ReasonUnreachable, s.UnreachableFor >= r.seconds(unreachableGraceSeconds) && !s.IsLoadBalancer
	case s.IsLearner:
		return ReasonLearner, !s.IsLoadBalancer
	case r.Pin.relationOf(s) == notInMemberList:
		prev := r.exclusions[s.Endpoint]
		graceExpired := prev.Reason == ReasonRemoved && now.Sub(prev.Since) >= r.seconds(removedGraceSeconds)
		return ReasonRemoved, graceExpired && !s.IsLoadBalancer
	case s.LeaderlessFor > 0:
		return ReasonNoLeader, s.LeaderlessFor >= r.seconds(leaderlessGraceSeconds) && !s.IsLoadBalancer
	case s.IsNotServing:
		return ReasonNotServing, !s.IsLoadBalancer
	case s.IsStalled:
		return ReasonStalled, !s.IsLoadBalancer
	case s.IsSlow:
		return ReasonSlow, false
	case s.MayHaveRestarted:
		return ReasonRestarted, false
	case s.StatusRejected || r.pinOrBestCandidate().relationOf(s) != inPinnedCluster:
		return ReasonUnidentified, false
	case s.AppliedIndex < minAppliedIndex && !s.IsLoadBalancer:
		return ReasonLagging, false
	}
	return ReasonNone, false
}

// recordCommitIndex stores in r.commitHistory the current commit index of the
// cluster that clients are routed to. It returns the commit index of
// maxLagSeconds ago, which a member must have applied in order not to count as
// lagging, or zero if the history is shorter than that.
func (r *Router) recordCommitIndex(now time.Time, statuses []EndpointStatus) (pastIndex uint64) {
	var index uint64
	for _, s := range statuses {
		if r.pinOrBestCandidate().relationOf(s) == inPinnedCluster &&
			s.UnreachableFor < r.seconds(unreachableGraceSeconds) {
			index = max(index, s.CommitIndex)
		}
	}

	last := len(r.commitHistory) - 1
	switch {
	case last >= 0 && index < r.commitHistory[last].index:
		// The cluster was restored or replaced, so the history no longer applies.
		r.commitHistory = []commitSample{{now, index}}
	case last < 0 || now.Sub(r.commitHistory[last].observedAt) >= r.seconds(1):
		r.commitHistory = append(r.commitHistory, commitSample{now, index})
	}

	maxLag := r.seconds(maxLagSeconds)
	for len(r.commitHistory) > 1 && now.Sub(r.commitHistory[1].observedAt) >= maxLag {
		r.commitHistory = r.commitHistory[1:]
	}
	if oldest := r.commitHistory[0]; now.Sub(oldest.observedAt) >= maxLag {
		return oldest.index
	}
	return 0
}

// latestCommitIndex returns the cluster's commit index from the newest sample
// that recordCommitIndex has stored.
func (r *Router) latestCommitIndex() uint64 { return r.commitHistory[len(r.commitHistory)-1].index }
