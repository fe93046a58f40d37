package routing

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// selectCandidates returns the endpoints that may have clients. A discovered endpoint
// stays among them whatever becomes of it, so that its clients can be made to leave.
func (r *Router) selectCandidates(in clusterSelectionInput) (candidates []EndpointStatus) {
	if r.adopted == nil {
		r.adopted = map[endpoint.Endpoint]time.Time{}
	}
	for _, s := range in.statuses {
		switch _, isAdopted := r.adopted[s.Endpoint]; {
		case s.Configured:
		case isAdopted || (r.FailoverToDiscovered && r.canAdopt(s, in)):
			r.adopted[s.Endpoint] = in.now
		default:
			continue
		}
		candidates = append(candidates, s)
	}
	return candidates
}

// canAdopt reports whether a discovered endpoint leads to a healthy voter that no
// configured endpoint leads to.
func (r *Router) canAdopt(s EndpointStatus, in clusterSelectionInput) bool {
	// Without TLS, the data would be exposed. With unexpected TLS, clients would get the
	// permissions of a certificate without having been authenticated for it.
	if s.UsesTLS() != in.anyConfiguredEndpoint(EndpointStatus.UsesTLS) {
		return false
	}
	mayBeConfigured := in.anyConfiguredEndpoint(func(other EndpointStatus) bool {
		return !other.isProbed() || (other.MemberID == s.MemberID && !other.IsLoadBalancer && !r.Pin.IsForeign(other))
	})
	return !mayBeConfigured && !s.IsLoadBalancer && s.Voters != nil && r.Pin.hasVoter(s) &&
		r.exclusionReason(s, false) == ReasonNone
}

// drainForgotten drains the adopted endpoints that are no longer probed, because their
// members were removed, for long enough that no connection remains.
func (r *Router) drainForgotten(now time.Time, actions map[endpoint.Endpoint]endpoint.Action) {
	const drainSeconds = 60
	for ep, seenAt := range r.adopted {
		if now.Sub(seenAt) > r.seconds(drainSeconds) {
			delete(r.adopted, ep)
		} else if now.After(seenAt) {
			actions[ep] = endpoint.CloseWhenIdle
		}
	}
}

// lacksFailover computes [Decision.LacksFailover]. It gives the benefit of the doubt to
// unidentified endpoints, and waits for a few probes, in which others may be discovered.
func (r *Router) lacksFailover(candidates []EndpointStatus) bool {
	isUnknown := func(s EndpointStatus) bool { return s.MemberID == 0 || s.IsLoadBalancer }
	voters := filterEndpoints(candidates, r.Pin.hasVoter)
	return len(r.Pin.Voters) > 1 && !slices.ContainsFunc(candidates, isUnknown) &&
		len(memberIDs(voters)) == 1 && voters[0].PassedProbes >= probesToDrain
}
