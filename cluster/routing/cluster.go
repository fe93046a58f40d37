package routing

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A Cluster holds the identity of one etcd cluster, and the revision and raft
// commit index that its members reported when they were probed.
type Cluster struct {
	ID          uint64   `json:"cluster_id"`
	VoterIDs    []uint64 `json:"voter_ids"` // in ascending order
	Revision    int64    `json:"revision"`
	CommitIndex uint64   `json:"raft_index"` // zero if unknown

	// HasRestoreProof reports whether an earlier probe response satisfied [ProvesRestore]. The
	// proof must be remembered because logins and leases add raft entries but no revisions, so the
	// raft index can catch up with the revision.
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

// lagTolerance is the factor by which a revision or raft index may trail the pinned value and still
// count as kept. The member that survives an outage may have been lagging, so it cannot be required
// to have reached the pinned values. The counters that a cluster has kept show where it came from:
//
//	Origin               Revision     Raft index   Recognized by
//	--force-new-cluster  kept         kept         isContinuationOf
//	snapshot restore     as saved     starts over  hasRestoreNotInheritedFrom
//	wiped member         starts at 1  starts over  neither
const lagTolerance = 2

// hasRestoreNotInheritedFrom reports whether c comes from a new snapshot restore, as opposed to an
// old restore that is part of the pinned cluster's own history.
func (c Cluster) hasRestoreNotInheritedFrom(pinned Cluster) bool {
	// After a restore with --bump-revision, the revision stays above the raft index, so a member
	// that is later started with --force-new-cluster looks restored too. Tell the two apart by the
	// raft index: --force-new-cluster keeps the log, whereas a restore starts a new log.
	//
	// The pin does not need to remember HasRestoreProof for this. Once its raft index has caught up
	// with its revision, a restarted member no longer looks restored either.
	isInherited := pinned.wasRestored() && c.isContinuationOf(pinned) &&
		lagTolerance*c.CommitIndex >= pinned.CommitIndex
	return c.wasRestored() && !isInherited
}

// isContinuationOf reports whether c appears to have the pinned cluster's data under a different
// member list, as it does after --force-new-cluster.
//
// The test is a heuristic: c must have the same cluster ID and at least half of the pinned
// revision. With the pin at revision 1000, it accepts a survivor that lagged at 990, but not a
// wiped member that kept its IDs and started again at 1.
func (c Cluster) isContinuationOf(pinned Cluster) bool {
	return c.ID == pinned.ID && lagTolerance*c.Revision >= pinned.Revision
}

// wasNeverWritten reports whether no key has ever been written to c. etcd starts at revision 1.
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

// isSameAs reports whether c and earlier are two observations of the same cluster, meaning that c
// has the same cluster ID and a majority of the earlier voters.
func (c Cluster) isSameAs(earlier Cluster) bool {
	// A restore can reproduce all of the IDs, but it starts a new raft log, and counts as a new
	// cluster.
	isNewRestore := c.wasRestored() && c.CommitIndex < earlier.CommitIndex
	return c.ID == earlier.ID && quorum.HasMajority(c.VoterIDs, earlier.VoterIDs) && !isNewRestore
}

// HasIDsOf reports whether c has the same cluster ID and the same voters as other.
func (c Cluster) HasIDsOf(other Cluster) bool {
	return c.ID == other.ID && slices.Equal(c.VoterIDs, other.VoterIDs)
}

// newAcceptClusterToken returns the value of --accept-cluster that moves clients from pinned to
// other. The token is 12 hex digits and depends on both clusters, so a token that the operator
// leaves in the configuration does not authorize a different switch, or the way back.
func newAcceptClusterToken(pinned, other Cluster) string {
	identity := fmt.Append(nil, pinned.ID, pinned.VoterIDs, other.ID, other.VoterIDs)
	if other.HasIDsOf(pinned) {
		// An emptied cluster has the same IDs every time, so tell the losses apart by what was lost.
		identity = fmt.Append(identity, " ", pinned.Revision, pinned.CommitIndex)
	}
	sum := sha256.Sum256(identity)
	return hex.EncodeToString(sum[:6])
}

// An observedCluster is a cluster that clients could be routed to, together
// with the probe results of its voters that are responding.
type observedCluster struct {
	Cluster
	hasLeader bool
	members   []EndpointStatus
}

// endpoints returns the endpoints at which c responds.
func (c observedCluster) endpoints() []endpoint.Endpoint { return endpointsOf(c.members) }

// rankClusters groups responding endpoints into clusters by cluster ID and
// member list, and returns the clusters from best to worst choice for clients.
// Clusters with a leader come first, then those with more writes, and then
// those with more voters. Learners are skipped because they return no member
// list, and clones (see [EndpointStatus.IsInClonedCluster]) because their IDs
// do not distinguish them from the cluster that they were copied from.
func rankClusters(responding []EndpointStatus) []observedCluster {
	var clusters []observedCluster
	for _, s := range responding {
		if s.IsLearner || s.IsInClonedCluster {
			continue
		}

		voterIDs := sortedIDs(s.Voters)
		i := slices.IndexFunc(clusters, func(c observedCluster) bool {
			return c.ID == s.ClusterID && slices.Equal(c.VoterIDs, voterIDs)
		})
		if i < 0 {
			i = len(clusters)
			clusters = append(clusters, observedCluster{Cluster: Cluster{ID: s.ClusterID, VoterIDs: voterIDs}})
		}

		c := &clusters[i]
		c.Revision = max(c.Revision, s.Revision)
		c.CommitIndex = max(c.CommitIndex, s.CommitIndex)
		// WasRestored comes from earlier responses. Behind a load balancer, they may have come from
		// a different etcd process, so only the current revision and index count.
		c.HasRestoreProof = c.HasRestoreProof || (s.WasRestored && !s.IsLoadBalancer)
		c.hasLeader = c.hasLeader || !s.IsLeaderless
		c.members = append(c.members, s)
	}

	// Sort by writes and voters, then move the clusters that have a leader to the front.
	var withLeader, leaderless []observedCluster
	slices.SortStableFunc(clusters, func(a, b observedCluster) int {
		return cmp.Or(cmp.Compare(b.committedWritesUpperBound(), a.committedWritesUpperBound()),
			cmp.Compare(len(b.VoterIDs), len(a.VoterIDs)))
	})
	for _, c := range clusters {
		if len(c.VoterIDs) == 0 { // no member list, so assume that all voters have responded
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
