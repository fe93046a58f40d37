package routing

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A Cluster holds the identity of one etcd cluster, and the revision and raft
// commit index that its members reported when they were probed.
type Cluster struct {
	ID          uint64   `json:"cluster_id"`
	VoterIDs    []uint64 `json:"voter_ids"` // in ascending order
	Revision    int64    `json:"revision"`
	CommitIndex uint64   `json:"raft_index"` // zero if unknown

	// HasRestoreProof reports whether an earlier probe response proved that
	// the cluster was restored from a snapshot, which its revision and raft index
	// may no longer show.
	HasRestoreProof bool `json:"restored,omitempty"`
}

// ProvesRestore reports whether a cluster must have been restored from a snapshot.
//
// A revision above the raft index proves it, because every revision takes at
// least one raft entry, and a restore keeps the revision but starts a new log.
// A false result proves nothing: the restore of a snapshot with only a few
// revisions is not recognized.
func ProvesRestore(revision int64, commitIndex uint64) bool {
	return commitIndex > 0 && revision > int64(commitIndex)
}

func (c Cluster) wasRestored() bool {
	return c.HasRestoreProof || ProvesRestore(c.Revision, c.CommitIndex)
}

// hasRestoreNotInheritedFrom reports whether c shows signs of a snapshot
// restore that it has not inherited from pinned, the cluster that clients are
// routed to. The signs can be inherited because after a restore with
// --bump-revision, the revision stays above the raft index, even on a member
// that is later started with --force-new-cluster. Unlike a restored member,
// such a member keeps its raft log, so it is recognized by a raft index that is
// at least half that of pinned.
func (c Cluster) hasRestoreNotInheritedFrom(pinned Cluster) bool {
	isInherited := pinned.wasRestored() && c.isContinuationOf(pinned) && 2*c.CommitIndex >= pinned.CommitIndex
	return c.wasRestored() && !isInherited
}

// isContinuationOf reports whether c appears to have the data of pinned (the
// cluster that clients are routed to) under a different member list, as it does
// after --force-new-cluster. That requires the same cluster ID and at least
// half of the revision of pinned. Half is enough because the surviving member
// may have been behind, whereas a member that lost its data but kept its IDs
// starts again at revision 1.
func (c Cluster) isContinuationOf(pinned Cluster) bool {
	return c.ID == pinned.ID && 2*c.Revision >= pinned.Revision
}

// wasNeverWritten reports whether no key has ever been written to c.
func (c Cluster) wasNeverWritten() bool { return c.Revision <= 1 }

// committedWritesUpperBound returns an upper bound on the number of writes that
// c has committed since it was created or restored. Unlike the revision, it is
// not inflated by a restore with --bump-revision.
func (c Cluster) committedWritesUpperBound() int64 {
	if c.wasRestored() {
		return min(c.Revision, int64(c.CommitIndex))
	}
	return c.Revision
}

// isSameAs reports whether c is the cluster that was observed as earlier,
// meaning that it has the same cluster ID and a majority of the earlier voters.
// A cluster that was restored from a snapshot and has a lower raft index than
// earlier counts as a different cluster, even if it has the same IDs.
func (c Cluster) isSameAs(earlier Cluster) bool {
	isNewRestore := c.wasRestored() && c.CommitIndex < earlier.CommitIndex
	return c.ID == earlier.ID && containsMajority(c.VoterIDs, earlier.VoterIDs) && !isNewRestore
}

// newAcceptClusterToken returns the value of --accept-cluster with which the
// operator moves the clients from the cluster pinned to the cluster other. The
// token depends on both clusters, so one that is left in the configuration no
// longer applies once clients are routed to a different cluster.
func newAcceptClusterToken(pinned, other Cluster) string {
	sum := sha256.Sum256(fmt.Append(nil, pinned.ID, pinned.VoterIDs, other.ID, other.VoterIDs))
	return hex.EncodeToString(sum[:6])
}

// A candidateCluster is a cluster that clients could be routed to, together
// with the probe results of its voters that are responding.
type candidateCluster struct {
	Cluster
	hasLeader bool
	members   []EndpointStatus
}

// endpoints returns the endpoints at which c responds.
func (c candidateCluster) endpoints() []endpoint.Endpoint { return endpointsOf(c.members) }

// rankCandidates groups responding endpoints into clusters by cluster ID and
// member list, and returns the clusters from best to worst choice for clients.
// Clusters with a leader come first, then those with more writes, and then
// those with more voters. Learners are skipped because they return no member
// list, and clones (see [EndpointStatus.IsInClonedCluster]) because their IDs
// do not distinguish them from the cluster that they were copied from.
func rankCandidates(responding []EndpointStatus) []candidateCluster {
	var candidates []candidateCluster
	for _, s := range responding {
		if s.IsLearner || s.IsInClonedCluster {
			continue
		}
		voterIDs := sortedIDs(s.Voters)
		i := slices.IndexFunc(candidates, func(c candidateCluster) bool {
			return c.ID == s.ClusterID && slices.Equal(c.VoterIDs, voterIDs)
		})
		if i < 0 {
			i = len(candidates)
			candidates = append(candidates, candidateCluster{Cluster: Cluster{ID: s.ClusterID, VoterIDs: voterIDs}})
		}
		c := &candidates[i]
		c.Revision = max(c.Revision, s.Revision)
		c.CommitIndex = max(c.CommitIndex, s.CommitIndex)
		c.HasRestoreProof = c.HasRestoreProof || (s.WasRestored && !s.IsLoadBalancer)
		c.hasLeader = c.hasLeader || !s.IsLeaderless
		c.members = append(c.members, s)
	}

	var withLeader, leaderless []candidateCluster
	slices.SortStableFunc(candidates, func(a, b candidateCluster) int {
		return cmp.Or(cmp.Compare(b.committedWritesUpperBound(), a.committedWritesUpperBound()),
			cmp.Compare(len(b.VoterIDs), len(a.VoterIDs)))
	})
	for _, c := range candidates {
		if len(c.VoterIDs) == 0 { // the members returned no list
			c.VoterIDs = memberIDs(c.members)
		}
		if c.hasLeader {
			withLeader = append(withLeader, c)
		} else {
			leaderless = append(leaderless, c)
		}
	}
	return append(withLeader, leaderless...)
}

// isResponding reports whether the IDs and the member list in s are current,
// because the member responded to its latest Status request on a connection
// that is still open.
func (s EndpointStatus) isResponding() bool { return s.IsCurrent && s.ClusterID != 0 && !s.IsLoop }

func (s EndpointStatus) isProbed() bool { return s.FailedProbes+s.PassedProbes > 0 }

// Cluster returns the facts that the endpoint last reported about its cluster.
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
