package diagnosis

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Leader returns the leader of the highest raft term in which a member reported
// one, or 0 if none did. A member that is partitioned from its peers reports an
// earlier leader, possibly itself, until its election timeout expires.
func (o *Observations) Leader() (leader quorum.MemberID) {
	var term uint64
	for _, m := range o.respondingMembers() {
		if m.Leader != 0 && m.RaftTerm >= term {
			leader, term = m.Leader, m.RaftTerm
		}
	}
	return leader
}

// IsInSync reports whether a member was seen to follow the leader and to be
// caught up. Responding to Status shows neither, because a member serves it
// from local state even while it is partitioned from its peers.
func (o *Observations) IsInSync(id quorum.MemberID) bool {
	m := o.member(id)
	if m == nil || m.SkipReason != "" || m.Leader == 0 || m.Leader != o.Leader() {
		return false
	}
	// A voter that applied no write and served no linearizable read has not shown
	// that it can reach the leader. Learners refuse such reads.
	if !m.Learner && slices.Contains(o.MembersWithUnverifiedRevision, id) {
		return false
	}
	// It must have committed what any member had applied when the diagnosis
	// started. Its applied index is not used, because after a raft snapshot that
	// index is stale until the next entry.
	return !slices.ContainsFunc(o.respondingMembers(), func(other Member) bool {
		return m.CommitIndex < other.AppliedIndexAtDiagnosisStart
	})
}
