package routing

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// AcceptAny is the value of [Router.AcceptClusterFlagValue] that lets any
// cluster with a leader take over the clients once the cluster that they are
// routed to has stopped responding.
const AcceptAny = "any"

// A ClusterSwitchReason explains why clients are now routed to a different
// cluster.
type ClusterSwitchReason string

const (
	// SwitchRestored means that the new cluster's revision has exceeded its raft
	// index, which proves that it was restored from a snapshot.
	SwitchRestored ClusterSwitchReason = "restored"
	// SwitchContinued means that the new cluster has the old cluster's ID and at
	// least half of its revision, as it does after --force-new-cluster.
	SwitchContinued ClusterSwitchReason = "same_cluster_id"
	// SwitchFromEmpty means that the old cluster had no data to protect.
	SwitchFromEmpty ClusterSwitchReason = "previous_cluster_empty"
	// SwitchMoreWrites means that the choice of the old cluster was tentative (see
	// [ClusterPin.IsProvisional]), and the new cluster has more writes.
	SwitchMoreWrites ClusterSwitchReason = "more_writes"
	// SwitchAccepted means that --accept-cluster allowed the switch.
	SwitchAccepted ClusterSwitchReason = "accepted"
)

// A ClusterSwitch describes a change of the cluster that clients are routed to.
type ClusterSwitch struct {
	From, To            Cluster
	NewClusterEndpoints []endpoint.Endpoint // where To responds
	Reason              ClusterSwitchReason
}

// A ClusterSwitchRefusalReason explains why clients stay with the cluster that
// they are routed to (the pinned cluster) instead of being switched to another
// one that responds at a configured endpoint (the foreign cluster). The values
// are persisted as part of a [ClusterPin].
type ClusterSwitchRefusalReason string

const (
	// RefusalPinnedActive means that clients are not switched to another cluster
	// because the one that they are routed to may still be running.
	RefusalPinnedActive ClusterSwitchRefusalReason = "pinned_active"
	// RefusalNoLeader means that the foreign cluster has no leader.
	RefusalNoLeader ClusterSwitchRefusalReason = "no_leader"
	// RefusalUnrelated means that nothing suggests that the foreign cluster has
	// the clients' data: it is not known to have been restored from a snapshot,
	// and it has another cluster ID or had less than half of the pinned cluster's
	// revision. A cluster that started empty looks like this.
	RefusalUnrelated ClusterSwitchRefusalReason = "unrelated"
	// RefusalConcurrent means that both clusters had a leader at the same time,
	// so the foreign one may lack writes that the pinned one has acknowledged.
	RefusalConcurrent ClusterSwitchRefusalReason = "concurrent"
	// RefusalPrevious means that the foreign cluster was pinned before the
	// current one, and is responding again.
	RefusalPrevious ClusterSwitchRefusalReason = "previous"
)

// A ClusterSwitchRefusal explains why clients are not switched to a different
// cluster that responds at a configured endpoint, and how the operator can
// override that. The zero value means that there is no such cluster.
type ClusterSwitchRefusal struct {
	Reason ClusterSwitchRefusalReason
	// AcceptClusterToken is the value of --accept-cluster that switches to the
	// cluster as soon as it has a leader.
	AcceptClusterToken string
	// RevisionWhenBlocked is the revision that the cluster had when Reason
	// was first observed. It is set for RefusalUnrelated and RefusalConcurrent.
	RevisionWhenBlocked int64
}

// A clusterSelectionState holds everything that [choosePin] carries over from
// one update to the next in order to choose the cluster that clients are routed
// to (the pinned cluster). Its methods return modified copies.
type clusterSelectionState struct {
	pin ClusterPin
	// bestCandidate is the responding cluster that [rankCandidates] ranks first.
	// It stands in for the pinned cluster until one has been chosen.
	bestCandidate Cluster
	// bestMayHaveLostData reports whether bestCandidate may be a member that
	// lost its data and formed a new cluster, while the real cluster is at the
	// endpoints that reject the probes. If so, bestCandidate is neither pinned nor
	// preferred for routing.
	bestMayHaveLostData bool
	// lastConnEpochInPinnedCluster holds the [EndpointStatus.ProbeConnEpoch] with
	// which each endpoint last responded as a member of the pinned cluster. A later
	// response with the same epoch shows that the member has not restarted since.
	lastConnEpochInPinnedCluster map[endpoint.Endpoint]uint64
	// lastConnEpochProvingRestore holds the [EndpointStatus.ProbeConnEpoch] with
	// which each endpoint last proved that its cluster was restored from a
	// snapshot. The proof stays valid for as long as that probe connection lasts.
	lastConnEpochProvingRestore map[endpoint.Endpoint]uint64
	// splitBrainSinceByClusterPair holds, for each other cluster, the time since
	// which that cluster and the pinned one have both had a leader. The key is the
	// result of [newAcceptClusterToken] for the two clusters.
	splitBrainSinceByClusterPair map[string]time.Time
}

// A clusterSelectionInput holds the observations and settings for one call of
// choosePin.
type clusterSelectionInput struct {
	now                    time.Time
	statuses               []EndpointStatus
	responding             []EndpointStatus // the statuses for which isResponding is true
	acceptClusterFlagValue string
	// switchGracePeriod is how long the voters of the cluster that clients are
	// routed to must be unreachable before another cluster can replace it.
	switchGracePeriod time.Duration
}

// candidates ranks the clusters that respond at those configured endpoints for
// which include returns true.
func (in clusterSelectionInput) candidates(include func(EndpointStatus) bool) []candidateCluster {
	return rankCandidates(filterEndpoints(in.responding, func(s EndpointStatus) bool {
		return s.Configured && include(s)
	}))
}

// anyConfiguredEndpoint reports whether match is true for some configured
// endpoint.
func (in clusterSelectionInput) anyConfiguredEndpoint(match func(EndpointStatus) bool) bool {
	return slices.ContainsFunc(in.statuses, func(s EndpointStatus) bool { return s.Configured && match(s) })
}

// A clusterSelectionOutcome reports what choosePin has decided.
type clusterSelectionOutcome struct {
	clusterSwitch *ClusterSwitch // nil if the same cluster stays pinned
	// refusals holds, for each configured endpoint where a voter of another
	// cluster responds, the reason why clients are not switched to that cluster.
	refusals map[endpoint.Endpoint]ClusterSwitchRefusal
}

// choosePin decides which cluster clients are routed to (the pinned cluster),
// following the rules in the package comment. It returns the state for the next
// call, and any switch to another cluster that it made or refused. It is a pure
// function: it does not modify its arguments, and its result depends on nothing
// else.
func choosePin(state clusterSelectionState, in clusterSelectionInput) (clusterSelectionState, clusterSelectionOutcome) {
	state.lastConnEpochProvingRestore, in.responding = state.markSnapshotRestoredMembers(in)
	if state.pin.ClusterID == 0 {
		state = state.withInitialPin(in)
	}
	if state.pin.ClusterID == 0 {
		return state, clusterSelectionOutcome{}
	}
	state = state.updatePinVotersAndProgress(in).recordBlockedFailoverTargets(in)

	outcome := clusterSelectionOutcome{
		clusterSwitch: state.findSwitch(in),
		refusals:      map[endpoint.Endpoint]ClusterSwitchRefusal{},
	}
	if change := outcome.clusterSwitch; change != nil {
		pin := state.pin.newPinFor(change.To)
		pin.LineageID = in.now.UnixNano()
		if change.Reason == SwitchRestored || change.Reason == SwitchContinued {
			pin.LineageID = state.pin.LineageID
		}
		if change.Reason == SwitchMoreWrites {
			pin.IsProvisional = true
		} else {
			pin.PreviousCluster = &change.From
		}
		if change.Reason == SwitchContinued {
			// The new cluster continues the data of the old one, so the clusters that
			// were disqualified still lack part of that data and stay disqualified.
			pin.BlockedFailoverTargets = state.pin.BlockedFailoverTargets
		}
		state = state.withNewPin(pin).updatePinVotersAndProgress(in).recordBlockedFailoverTargets(in)
	}

	// While the choice of the clients' cluster is provisional, a cluster with more
	// writes can replace it immediately. Keep it provisional only while the
	// cluster has a single voter and some configured endpoint is not responding or
	// has no leader. A single voter may be a wiped member whose real cluster has
	// not responded yet, whereas several voters are less likely to form a cluster
	// by accident.
	state.pin.IsProvisional = state.pin.IsProvisional && len(state.pin.Voters) == 1 &&
		in.anyConfiguredEndpoint(func(s EndpointStatus) bool { return !s.isResponding() || s.LeaderlessFor > 0 })

	for _, c := range in.candidates(state.pin.IsForeign) {
		for _, ep := range c.endpoints() {
			outcome.refusals[ep] = state.switchRefusalFor(c, in)
		}
	}
	return state, outcome
}

// withInitialPin makes the first choice of the cluster that clients are routed
// to. It pins the best-ranked responding cluster once every configured endpoint
// has been probed. The pin starts out as provisional, so that a cluster with
// more writes can still replace it, and choosePin makes it final immediately
// unless the cluster has a single voter.
func (st clusterSelectionState) withInitialPin(in clusterSelectionInput) clusterSelectionState {
	candidates := in.candidates(func(EndpointStatus) bool { return true })
	if len(candidates) == 0 {
		return st
	}
	best := candidates[0].Cluster
	st.bestCandidate = best

	// Do not pin a single-voter or empty cluster while a configured endpoint
	// rejects the probes. Wiping a member also disables authentication on it, so a
	// wiped member may be the only one that accepts probes.
	st.bestMayHaveLostData = (len(best.VoterIDs) == 1 || best.wasNeverWritten()) &&
		in.anyConfiguredEndpoint(func(s EndpointStatus) bool { return s.StatusRejected })
	if st.bestMayHaveLostData || in.anyConfiguredEndpoint(func(s EndpointStatus) bool { return !s.Probed }) {
		return st
	}

	pin := st.pin.newPinFor(best)
	pin.LineageID = in.now.UnixNano()
	pin.IsProvisional = true
	return st.withNewPin(pin)
}

// withNewPin returns a state with the given pin. It discards the observations
// that only have a meaning relative to the previously pinned cluster.
func (st clusterSelectionState) withNewPin(pin ClusterPin) clusterSelectionState {
	return clusterSelectionState{pin: pin, lastConnEpochProvingRestore: st.lastConnEpochProvingRestore}
}

// markSnapshotRestoredMembers returns the next value of
// st.lastConnEpochProvingRestore, and a copy of in.responding in which
// hasSnapshotRestoreProof is set for the members known to have been restored
// from a snapshot. A restore is proved by a revision above the raft index. That
// proof has to be remembered, because logins and leases add raft entries but no
// revisions, so it can disappear while the Router is still waiting out
// in.switchGracePeriod for the old cluster.
func (st clusterSelectionState) markSnapshotRestoredMembers(
	in clusterSelectionInput,
) (lastConnEpochProvingRestore map[endpoint.Endpoint]uint64, markedResponding []EndpointStatus) {
	epochs := map[endpoint.Endpoint]uint64{}
	for _, s := range in.statuses {
		epochs[s.Endpoint] = st.lastConnEpochProvingRestore[s.Endpoint]
	}
	responding := slices.Clone(in.responding)
	for i, s := range responding {
		if s.Cluster().wasRestored() {
			epochs[s.Endpoint] = s.ProbeConnEpoch
		}
		responding[i].hasSnapshotRestoreProof = s.ProbeConnEpoch != 0 && s.ProbeConnEpoch == epochs[s.Endpoint] &&
			!s.IsLoadBalancer
	}
	return epochs, responding
}

// updatePinVotersAndProgress updates the voters, addresses, revision and raft
// index in st.pin from the latest probe results. It also notes on which probe
// connections the members of that cluster have responded.
func (st clusterSelectionState) updatePinVotersAndProgress(in clusterSelectionInput) clusterSelectionState {
	st.pin = st.pin.withVoters(st.currentVoterIDs(in.responding))
	st.pin = st.pin.withUpdatedVoterAddresses(in.responding).withRevisionAndIndex(in.responding)

	epochs := map[endpoint.Endpoint]uint64{}
	for _, s := range in.statuses {
		epochs[s.Endpoint] = st.lastConnEpochInPinnedCluster[s.Endpoint]
		if s.isResponding() && s.Voters != nil && st.pin.relationOf(s) == inPinnedCluster {
			epochs[s.Endpoint] = s.ProbeConnEpoch
		}
	}
	st.lastConnEpochInPinnedCluster = epochs
	return st
}

// currentVoterIDs returns the voters of the cluster that clients are routed to
// (the pinned cluster), after any membership change that its members report.
func (st clusterSelectionState) currentVoterIDs(responding []EndpointStatus) []uint64 {
	pinned := st.pin.Cluster()
	witnesses := filterEndpoints(responding, func(s EndpointStatus) bool {
		return s.ClusterID == pinned.ID && !s.IsInClonedCluster && s.LeaderlessFor == 0 &&
			slices.Contains(sortedIDs(s.Voters), uint64(s.MemberID))
	})

	// Several removals between two probes can leave a member list without a
	// majority of the pinned voters, which makes the member appear to belong to
	// another cluster. Accept such a list if the probe connection has stayed open
	// since the member last responded as part of the pinned cluster, because
	// wiping a member, restoring it and --force-new-cluster all require a restart.
	// A list that has only shrunk is accepted even if a majority of the pinned
	// voters still report a leader (isConfirmed), because they may not know yet
	// that they were removed. A list that also has new voters is accepted only if
	// there is no such majority.
	isConfirmed := containsMajority(memberIDs(st.pin.votersReportingLeader(responding)), pinned.VoterIDs)
	for _, s := range filterEndpoints(witnesses, st.pin.IsForeign) {
		listed := sortedIDs(s.Voters)
		isSameProcess := s.ProbeConnEpoch != 0 && s.ProbeConnEpoch == st.lastConnEpochInPinnedCluster[s.Endpoint] &&
			!s.IsLoadBalancer
		isPinnedVoter := slices.Contains(pinned.VoterIDs, uint64(s.MemberID))
		hasOnlyShrunk := countCommonVoters(listed, pinned.VoterIDs) == len(listed)
		if isSameProcess && isPinnedVoter && s.Cluster().isContinuationOf(pinned) && (hasOnlyShrunk || !isConfirmed) {
			return listed
		}
	}

	// Members apply a membership change at slightly different times, so take the
	// member list that most of them report. The current list wins a tie, and
	// members that are behind the revision stored in the pin cannot bring back an
	// older list.
	voterIDs, mostMembers := pinned.VoterIDs, 0
	witnesses = slices.DeleteFunc(witnesses, st.pin.IsForeign)
	for _, c := range rankCandidates(witnesses) {
		n := len(memberIDs(c.members))
		isBetter := n > mostMembers || n == mostMembers && slices.Equal(c.VoterIDs, pinned.VoterIDs)
		if isBetter && c.Revision >= pinned.Revision {
			voterIDs, mostMembers = c.VoterIDs, n
		}
	}
	return voterIDs
}

// recordBlockedFailoverTargets adds to [ClusterPin.BlockedFailoverTargets] the
// other clusters that must not take over the clients later, because they may
// not have the clients' data. An entry is dropped when its endpoint rejoins the
// cluster that clients are routed to, because a future restore on that host may
// produce the same IDs.
func (st clusterSelectionState) recordBlockedFailoverTargets(in clusterSelectionInput) clusterSelectionState {
	records := map[endpoint.Endpoint]BlockedFailoverTarget{}
	maps.Copy(records, st.pin.BlockedFailoverTargets)
	for _, s := range in.responding {
		// Forget that a disqualified cluster responded at this endpoint only if the
		// member there returned its member list. Without the list, a wiped member
		// looks like a member of the cluster that clients are routed to.
		if s.Voters != nil && st.pin.relationOf(s) == inPinnedCluster {
			delete(records, s.Endpoint)
		}
	}
	st.pin.BlockedFailoverTargets = records

	pinned := st.pin.Cluster()
	votersWithLeader := memberIDs(st.pin.votersReportingLeader(in.responding))
	concurrentSince := map[string]time.Time{}
	for _, c := range in.candidates(st.pin.IsForeign) {
		record, found := st.pin.lookUpBlockedFailoverTarget(c.Cluster)
		switch {
		case found:
		case !c.hasLeader:
			continue
		case reasonToAllowSwitch(c.Cluster, pinned) == "":
			record = BlockedFailoverTarget{Reason: RefusalUnrelated, RevisionWhenBlocked: c.Revision}
		case len(votersWithLeader) == 0:
			continue
		default:
			token := newAcceptClusterToken(pinned, c.Cluster)
			since, ok := st.splitBrainSinceByClusterPair[token]
			if !ok {
				since = in.now
			}
			concurrentSince[token] = since

			// Unless the conflict is certain, disqualify c only after both clusters have
			// had a leader for the grace period. A short overlap is normal during a
			// recovery: a minority notices only after an election timeout that it has
			// lost its leader, and a member started with --force-new-cluster can make
			// its former peers exit.
			isCertain := c.hasRestoreNotInheritedFrom(pinned) && containsMajority(votersWithLeader, pinned.VoterIDs)
			if !isCertain && in.now.Sub(since) < in.switchGracePeriod {
				continue
			}
			record = BlockedFailoverTarget{Reason: RefusalConcurrent, RevisionWhenBlocked: c.Revision}
		}
		record.ClusterID, record.VoterIDs = c.ID, c.VoterIDs
		for _, ep := range c.endpoints() {
			records[ep] = record
		}
	}

	if len(records) == 0 {
		st.pin.BlockedFailoverTargets = nil
	}
	st.splitBrainSinceByClusterPair = concurrentSince
	return st
}

// lookUpBlockedFailoverTarget returns the entry of p.BlockedFailoverTargets
// that prevents clients from being switched to c automatically, if there is
// one. A cluster that was disqualified as unrelated, for example because it
// started empty, qualifies again once it has been restored from a snapshot.
func (p ClusterPin) lookUpBlockedFailoverTarget(c Cluster) (target BlockedFailoverTarget, isBlocked bool) {
	byURL := func(a, b endpoint.Endpoint) int { return strings.Compare(a.String(), b.String()) }
	for _, ep := range slices.SortedFunc(maps.Keys(p.BlockedFailoverTargets), byURL) {
		record := p.BlockedFailoverTargets[ep]
		if record.appliesTo(c) && (record.Reason != RefusalUnrelated || !c.wasRestored()) {
			return record, true
		}
	}
	return BlockedFailoverTarget{}, false
}

// reasonToAllowSwitch returns why c can take the place of pinned, the cluster
// that clients are routed to. It returns "" if pinned has data and nothing
// suggests that c has that data too.
func reasonToAllowSwitch(c, pinned Cluster) ClusterSwitchReason {
	switch {
	case c.hasRestoreNotInheritedFrom(pinned):
		return SwitchRestored
	case c.isContinuationOf(pinned):
		return SwitchContinued
	case pinned.wasNeverWritten():
		return SwitchFromEmpty
	}
	return ""
}

// findSwitch returns the switch to the best-ranked other cluster that may take
// over the clients now, or nil if they stay with their current cluster.
func (st clusterSelectionState) findSwitch(in clusterSelectionInput) *ClusterSwitch {
	pinned := st.pin.Cluster()
	for _, c := range in.candidates(st.pin.IsForeign) {
		var reason ClusterSwitchReason
		switch {
		case !c.hasLeader:
			continue
		case in.acceptClusterFlagValue == newAcceptClusterToken(pinned, c.Cluster):
			reason = SwitchAccepted
		case st.pin.IsProvisional && c.committedWritesUpperBound() > pinned.committedWritesUpperBound():
			reason = SwitchMoreWrites
		case st.switchRefusalFor(c, in).Reason == "":
			reason = reasonToAllowSwitch(c.Cluster, pinned)
		case in.acceptClusterFlagValue == AcceptAny && !st.pin.mayHaveLiveVoter(in):
			reason = SwitchAccepted
		default:
			continue
		}
		return &ClusterSwitch{From: pinned, To: c.Cluster, NewClusterEndpoints: c.endpoints(), Reason: reason}
	}
	return nil
}

// switchRefusalFor returns why clients are not switched to c automatically. The
// Reason of the result is empty if nothing prevents the switch. Permanent
// reasons take precedence, so that the operator is not told to wait for a
// switch that will never happen.
func (st clusterSelectionState) switchRefusalFor(c candidateCluster, in clusterSelectionInput) ClusterSwitchRefusal {
	pinned := st.pin.Cluster()
	refusal := ClusterSwitchRefusal{AcceptClusterToken: newAcceptClusterToken(pinned, c.Cluster)}
	record, isDisqualified := st.pin.lookUpBlockedFailoverTarget(c.Cluster)
	switch {
	case st.pin.PreviousCluster != nil && c.isSameAs(*st.pin.PreviousCluster):
		refusal.Reason = RefusalPrevious
	case isDisqualified:
		refusal.Reason, refusal.RevisionWhenBlocked = record.Reason, record.RevisionWhenBlocked
	case reasonToAllowSwitch(c.Cluster, pinned) == "":
		refusal.Reason, refusal.RevisionWhenBlocked = RefusalUnrelated, c.Revision
	case !c.hasLeader:
		refusal.Reason = RefusalNoLeader
	case st.pin.mayHaveLiveVoter(in):
		refusal.Reason = RefusalPinnedActive
	}
	return refusal
}

// mayHaveLiveVoter reports whether a voter of the cluster that p identifies may
// have responded within in.switchGracePeriod, in which case it is too early to
// switch to another cluster. An endpoint that is slow, rejects probes or has
// not been probed yet may be such a voter. An endpoint that another cluster has
// taken over is not, so a switch does not have to wait once all endpoints have
// been taken over.
func (p ClusterPin) mayHaveLiveVoter(in clusterSelectionInput) bool {
	return slices.ContainsFunc(in.statuses, func(s EndpointStatus) bool {
		return !p.IsForeign(s) && !s.IsLoop && !s.IsLearner && s.UnreachableFor < in.switchGracePeriod
	})
}

// suggestEndpointsFlag returns a value for --endpoints that includes the voters
// of p's cluster that respond only at addresses that are not configured, and so
// receive no clients. It returns nil if there are no such voters.
func (p ClusterPin) suggestEndpointsFlag(in clusterSelectionInput) []endpoint.Endpoint {
	var usable []EndpointStatus
	hasUnreachable := false
	for _, s := range filterEndpoints(in.statuses, func(s EndpointStatus) bool { return s.Configured }) {
		switch {
		case s.IsLoadBalancer:
			// Do not suggest adding voters to --endpoints, because clients may
			// already reach all of them through this load balancer.
			return nil
		case s.isResponding() && p.relationOf(s) == inPinnedCluster:
			usable = append(usable, s)
		case !p.IsForeign(s) && s.UnreachableFor < in.switchGracePeriod:
			// Suggest nothing yet, because the endpoint may still recover within the
			// grace period.
			return nil
		case !s.isResponding():
			hasUnreachable = true
		}
	}
	if hasUnreachable && len(usable) > 0 {
		// Suggest nothing, because clients are being served, and the suggested list
		// would omit a member that is merely down.
		return nil
	}

	numConfigured := len(usable)
	for _, s := range p.votersReportingLeader(in.responding) {
		if !s.Configured && !slices.Contains(memberIDs(usable), uint64(s.MemberID)) {
			usable = append(usable, s)
		}
	}
	if len(usable) == numConfigured {
		return nil
	}
	return endpointsOf(usable)
}
