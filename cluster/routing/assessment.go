package routing

import (
	"slices"
	"time"
)

// An assessment describes the condition of one candidate, in light of the pin and of the candidate's
// history. It says nothing yet about where clients go; see [placement].
type assessment struct {
	EndpointStatus
	// reason is why the candidate is out of rotation, or ReasonNone. since is when that reason,
	// including ReasonNone, began to apply.
	reason ExclusionReason
	since  time.Time

	// isFailing reports whether failed probes justify a drain.
	isFailing bool
	penalty   penalty

	isPinnedVoter bool
	// isAvoided reports whether the endpoint leads directly to a divergent member. mayBeDivergent is
	// also set for a load balancer while any member is divergent.
	isAvoided, mayBeDivergent bool
}

// assessments holds the assessment of every candidate.
type assessments []assessment

func (a assessment) isInRotation() bool { return a.reason == ReasonNone }

// previous returns the assessment of s in the last update, and false if s was not a candidate.
func (r *Router) previous(s EndpointStatus) (assessment, bool) {
	i := slices.IndexFunc(r.assessments, func(a assessment) bool { return a.Endpoint == s.Endpoint })
	if i < 0 {
		return assessment{}, false
	}
	return r.assessments[i], true
}

// assess returns the new assessments of the candidates, in the same order.
func (r *Router) assess(now time.Time, candidates []EndpointStatus) (all assessments) {
	// A failing member is drained only if another member is doing better. If the whole cluster is
	// slow, moving clients would only add load. A divergent member counts here, because
	// hasDrainTarget decides separately whether the clients have somewhere to go.
	hasSteadyMember := slices.ContainsFunc(candidates, func(s EndpointStatus) bool {
		return s.PassedProbes >= probesToDrain && !s.IsLearner && !s.IsLoop && !r.Pin.IsForeign(s)
	})

	// Peers that have taken over a stalled member's requests may be so busy that they miss the odd
	// probe and never become steady. Clients still write through them, so the watches must follow.
	// If the stall is long, it is therefore enough that a peer has stayed in rotation.
	hasServingMember := slices.ContainsFunc(candidates, func(s EndpointStatus) bool {
		prev, wasCandidate := r.previous(s)
		return wasCandidate && prev.isInRotation() && now.Sub(prev.since) >= r.seconds(stalledGraceSeconds)
	})

	for _, s := range candidates {
		a := assessment{EndpointStatus: s, since: now, isPinnedVoter: r.Pin.hasVoter(s), isAvoided: r.Pin.isAvoided(s)}
		a.mayBeDivergent = r.Pin.mayLeadToAvoided(s)

		// Failed probes do not drain a load balancer. They describe only one of the members behind
		// it, and its clients may be connected to the others.
		hasBetterMember := hasSteadyMember || (hasServingMember && s.FailedProbes >= probesInLongStall)
		a.isFailing = s.keepsFailing(candidates) && hasBetterMember && !s.IsLoadBalancer

		prev, wasCandidate := r.previous(s)
		a.penalty = prev.penalty.next(s, a.isFailing)
		a.reason = r.exclusionReason(s, a.penalty.isActive)
		if wasCandidate && a.reason == prev.reason {
			a.since = prev.since
		}
		all = append(all, a)
	}
	return all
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
		// A single failed probe only lowers the rank; see placement.rank. An endpoint that rejects Status
		// is alive even if its earlier connection has ended, and is left to the next case.
		return ReasonUnhealthy
	case s.StatusRejected || r.pinOrBestCluster().relationOf(s) != inPinnedCluster:
		return ReasonUnidentified
	case hasPenalty:
		return ReasonRecovering
	}
	return ReasonNone
}

// A penalty is an exponential backoff that keeps a flapping member from taking its clients back too
// soon. The zero value is a clean record.
type penalty struct {
	probesToReturn int  // consecutive probes to pass; kept afterward as the base for the next penalty
	isActive       bool // the member has yet to pass that many probes
}

// next returns the penalty updated for the status s. isDrained reports whether the member is
// failing badly enough to be drained.
func (p penalty) next(s EndpointStatus, isDrained bool) penalty {
	switch {
	case isDrained && !p.isActive && !s.IsDisconnected && s.ClusterID != 0:
		// A new drain begins. A member that is disconnected or has not identified itself yet is
		// exempt: if it is merely restarting, it had no clients to drain.
		return penalty{min(max(3*p.probesToReturn, minProbesToReturn), maxProbesToReturn), true}
	case s.PassedProbes >= probesToForgive:
		return penalty{}
	case s.PassedProbes >= p.probesToReturn:
		p.isActive = false
	}
	return p
}
