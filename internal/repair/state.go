package repair

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// isKept reports whether m is a kept member: a voter that is not marked for
// replacement, and therefore stays in the cluster with its data.
func (s *ClusterState) isKept(m Member) bool {
	return m.isVoter() && !s.isMarkedForReplacement(m.ID)
}

func (s *ClusterState) isKeptAndReachable(m Member) bool { return s.isKept(m) && m.Reachable }

func (s *ClusterState) isKeptAndUnreachable(m Member) bool { return s.isKept(m) && !m.Reachable }

func (s *ClusterState) isKeptAndDown(m Member) bool { return s.isKept(m) && m.isDown() }

// isReplaced reports whether m is a replaced member: a voter that is marked to
// be removed and then added again with an empty data directory.
func (s *ClusterState) isReplaced(m Member) bool {
	return m.isVoter() && s.isMarkedForReplacement(m.ID)
}

func (s *ClusterState) isMarkedForReplacement(id ID) bool {
	return slices.Contains(s.Progress.MembersToReplace, id)
}

// canRestartReplaced reports whether m is a voter marked for replacement that
// is down but could be started again, because as far as is known, it still has
// its data.
func (s *ClusterState) canRestartReplaced(m Member) bool {
	return s.isReplaced(m) && m.isDown() && !slices.Contains(s.Progress.Wiped, m.ID)
}

// replacedMayRestartItself reports whether m is a voter marked for replacement
// that is down but might come back on its own: it still has its data, and the
// operator has not confirmed that it is stopped.
func (s *ClusterState) replacedMayRestartItself(m Member) bool {
	return s.canRestartReplaced(m) && !slices.Contains(s.Progress.StoppedMembers, m.ID)
}

// isComparedAndCurrent reports whether the member's data has been compared with
// that of other members, and the member was running when the cluster last had a
// leader. Such a member has missed no writes, so no raft snapshot overwrites
// its data when it starts.
func (s *ClusterState) isComparedAndCurrent(id ID) bool {
	wasCompared := slices.Contains(s.Progress.FullyScannedMembers, id) || s.isInAnyDivergence(id)
	return wasCompared && !slices.Contains(s.Progress.MembersMissingWrites, id)
}

func (s *ClusterState) isInAnyDivergence(id ID) bool {
	return slices.ContainsFunc(s.Divergences, func(d Divergence) bool { return d.involves(id) })
}

func (s *ClusterState) numVoters() int { return countMembers(s.Members, Member.isVoter) }

// isQuorum reports whether the matching members are as many as a majority of
// the current voters.
func (s *ClusterState) isQuorum(match func(Member) bool) bool {
	return quorum.IsMajority(countMembers(s.Members, match), s.numVoters())
}

// hasQuorumWithout reports whether the voters other than ids, running or not,
// are a quorum of the current voters.
func (s *ClusterState) hasQuorumWithout(ids []ID) bool {
	return s.isQuorum(func(m Member) bool { return m.isVoter() && !slices.Contains(ids, m.ID) })
}

// keptHaveQuorum reports whether the voters that are not marked for
// replacement, running or not, are a quorum of the current voters.
func (s *ClusterState) keptHaveQuorum() bool { return s.hasQuorumWithout(s.Progress.MembersToReplace) }

// reachableKeptHaveQuorum reports whether the reachable voters that are not
// marked for replacement are a quorum of the current voters. If they are not,
// another unmarked voter has to start before a stopped member can be removed.
func (s *ClusterState) reachableKeptHaveQuorum() bool { return s.isQuorum(s.isKeptAndReachable) }

// hasLeader reports whether the cluster has a leader, reachable or not.
func (s *ClusterState) hasLeader() bool {
	return s.hasMember(func(m Member) bool { return m.IsLeader })
}

// reachableLeader returns the leader, or nil if there is no reachable leader.
func (s *ClusterState) reachableLeader() *Member {
	return s.findMember(func(m Member) bool { return m.IsLeader && m.Reachable })
}

// allMembersAgree reports whether every member is reachable and a complete,
// up-to-date scan found no divergence.
func (s *ClusterState) allMembersAgree() bool {
	if !s.ScanComplete || s.ScanMissedRecentWrites {
		return false
	}
	if len(s.Divergences) > 0 || len(s.Rebootstrapped) > 0 {
		return false
	}
	return !s.hasMember(func(m Member) bool { return !m.Reachable })
}

// hasUnresolvedDivergence reports whether the voters that are not marked for
// replacement disagree with each other on anything, so that it has yet to be
// decided which of them are correct.
func (s *ClusterState) hasUnresolvedDivergence() bool {
	return slices.ContainsFunc(s.Divergences, s.isUnresolved)
}

// isUnresolved reports whether d would remain after the planned replacements,
// because voters that are not marked for replacement are in more than one of
// its groups. Learners are ignored, because they have no vote and cannot become
// the leader.
func (s *ClusterState) isUnresolved(d Divergence) bool {
	groupsWithKept := 0
	for _, group := range d.AgreeingGroups {
		if s.hasMember(func(m Member) bool { return s.isKept(m) && slices.Contains(group, m.ID) }) {
			groupsWithKept++
		}
	}
	return groupsWithKept > 1
}

// originalMemberAt returns the first member that was seen at peerURL during the
// repair, as opposed to a replacement that was added there later. It returns
// the zero Member if there is none.
func (s *ClusterState) originalMemberAt(peerURL string) Member {
	if m := findMemberIn(s.Progress.KnownMembers, hasPeerURL(peerURL)); m != nil {
		return *m
	}
	return Member{}
}

// firstStopped returns the matching member that the operator reported as
// stopped earliest, or nil.
func (s *ClusterState) firstStopped(match func(Member) bool) *Member {
	for _, id := range s.Progress.StoppedMembers {
		if m := s.findMember(func(m Member) bool { return m.ID == id && match(m) }); m != nil {
			return m
		}
	}
	return nil
}

// maxDBSize returns the size in bytes of the largest member database.
func (s *ClusterState) maxDBSize() int64 {
	var size int64
	for _, m := range s.Members {
		size = max(size, m.DBSize)
	}
	return size
}

// findMember returns a copy of the first matching member in the member list, or
// nil.
func (s *ClusterState) findMember(match func(Member) bool) *Member {
	return findMemberIn(s.Members, match)
}

// hasMember reports whether the member list contains a matching member.
func (s *ClusterState) hasMember(match func(Member) bool) bool {
	return slices.ContainsFunc(s.Members, match)
}

// findMemberIn returns a copy of the first matching element of members, or nil.
func findMemberIn(members []Member, match func(Member) bool) *Member {
	i := slices.IndexFunc(members, match)
	if i < 0 {
		return nil
	}
	m := members[i]
	return &m
}

func countMembers(members []Member, match func(Member) bool) int {
	n := 0
	for _, m := range members {
		if match(m) {
			n++
		}
	}
	return n
}

// hasID returns a predicate that matches the member with the given ID.
func hasID(id ID) func(Member) bool {
	return func(m Member) bool { return m.ID == id }
}

// hasPeerURL returns a predicate that matches members with the given peer URLs.
func hasPeerURL(peerURL string) func(Member) bool {
	return func(m Member) bool { return m.PeerURL == peerURL }
}

// unionIDs returns a copy of ids, extended by the elements of more that it does
// not contain yet.
func unionIDs(ids []ID, more ...ID) []ID {
	ids = slices.Clone(ids)
	for _, id := range more {
		if !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// filterOut returns a copy of items without the elements that match.
func filterOut[T any](items []T, match func(T) bool) []T {
	return slices.DeleteFunc(slices.Clone(items), match)
}
