package routing

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// An EndpointStatus holds the results of probing one endpoint. The caller must maintain these
// invariants:
//
//   - At least one of FailedProbes and PassedProbes is zero. Before the first probe, both are zero.
//   - IsLocal, ClusterID and the fields below ClusterID are zero until a Status request succeeds.
//     They are also zero while the member rejects the probes on a new connection.
//   - If IsCurrent is true, IsDisconnected and StatusRejected are false. If IsCurrent is false,
//     ClusterID and the fields below it may describe an etcd process that has since exited.
//   - Once IsLoadBalancer is true, it stays true, and IsInClonedCluster is false. ClusterID and the
//     fields below it then describe whichever member the probe happened to reach.
type EndpointStatus struct {
	endpoint.Endpoint
	// Configured reports whether the endpoint is in --endpoints. Endpoints that
	// were discovered from the member list receive clients only with
	// [Router.FailoverToDiscovered], or in place of a divergent member.
	Configured bool
	// IsLocal reports whether the endpoint is on this host.
	IsLocal bool
	// IsUnsafeLoopback reports whether the endpoint leads to a plaintext loopback port, although the cluster
	// has other hosts. A remote member may advertise such an address by mistake, and any local user can
	// listen there.
	IsUnsafeLoopback bool
	// IsUnchecked reports whether the member may have restarted since its data was last found to
	// agree with a majority. Most divergences begin with a crash, so new clients prefer members
	// that have been checked.
	IsUnchecked bool
	// IsLoop reports whether the endpoint points back at this Parallax instance.
	IsLoop bool
	// IsLoadBalancer reports whether several members respond at the endpoint. A
	// client may then reach a different member than the probes do.
	IsLoadBalancer bool

	// FailedProbes and PassedProbes are the lengths of the current streak of failures or successes.
	// A probe fails if the endpoint is unreachable, stalled or not serving, or has no leader.
	FailedProbes, PassedProbes int
	// SilentProbes is the length of the current streak of probes that got no response, not even an
	// error. SilentFor is how long the streak has lasted.
	SilentProbes int
	SilentFor    time.Duration
	// StatusRejected reports whether the endpoint is alive, but Status returned an
	// error or the TLS handshake was rejected.
	StatusRejected bool
	// RejectsClients reports whether the TLS handshake of a relayed connection would fail.
	RejectsClients          bool
	IsLearner, IsLeaderless bool

	// The remaining fields describe the last successful Status response and the connection that
	// carried it. ClusterID is zero if there has been no such response.
	ClusterID         uint64
	MemberID          quorum.MemberID
	Voters            []Voter // from the member's own list; nil if unknown
	IsInClonedCluster bool    // whether its cluster is a separate copy with the same IDs

	CommitIndex uint64
	Revision    int64

	// ConnectedAt is when the probe connection that carried the response was opened. As long as
	// ConnectedAt stays the same, the member has not restarted.
	ConnectedAt time.Time
	// IsDisconnected reports whether the probe connection has ended since the response.
	IsDisconnected bool
	// IsCurrent reports whether the member is still responding on the same connection. A single
	// missed probe does not clear it.
	IsCurrent bool
	// WasRestored reports whether any response on the connection has satisfied [ProvesRestore].
	WasRestored bool
}

// keepsFailing reports whether s has failed enough consecutive probes to be drained.
func (s EndpointStatus) keepsFailing(candidates []EndpointStatus) bool {
	hasUnsteadyPeer := slices.ContainsFunc(candidates, func(peer EndpointStatus) bool {
		return peer.Endpoint != s.Endpoint && peer.PassedProbes < probesToDrain
	})

	// If the member is reachable and has a leader, and all of its peers are steady, the failures
	// cannot be blamed on packet loss, an election or cluster-wide overload. The member itself is
	// stalled, as during a defragmentation, so drain it one probe sooner.
	if s.SilentFor == 0 && !s.IsLeaderless && !hasUnsteadyPeer {
		return s.FailedProbes >= probesToDrain-1
	}
	return s.FailedProbes >= probesToDrain
}

// isResponding reports whether the IDs and the member list in s are current. See
// [EndpointStatus.IsCurrent].
func (s EndpointStatus) isResponding() bool { return s.IsCurrent && s.ClusterID != 0 && !s.IsLoop }

// isProbed reports whether at least one probe has finished, successfully or not.
func (s EndpointStatus) isProbed() bool { return s.FailedProbes+s.PassedProbes > 0 }

// Cluster returns the identity and progress of the cluster, as the endpoint last reported them.
// It does not set HasRestoreProof.
func (s EndpointStatus) Cluster() Cluster {
	return Cluster{ID: s.ClusterID, VoterIDs: sortedIDs(s.Voters), Revision: s.Revision, CommitIndex: s.CommitIndex}
}

// filterEndpoints returns the elements of statuses for which keep returns true.
func filterEndpoints(statuses []EndpointStatus, keep func(EndpointStatus) bool) []EndpointStatus {
	return slices.DeleteFunc(slices.Clone(statuses), func(s EndpointStatus) bool { return !keep(s) })
}

func endpointsOf(statuses []EndpointStatus) []endpoint.Endpoint {
	var endpoints []endpoint.Endpoint
	for _, s := range statuses {
		endpoints = append(endpoints, s.Endpoint)
	}
	return endpoints
}
