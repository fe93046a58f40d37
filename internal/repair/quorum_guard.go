package repair

import "github.com/etcd-parallax/parallax/cluster/quorum"

// isOutOfSync reports whether m responds but cannot be counted toward a quorum.
func (m Member) isOutOfSync() bool { return m.Reachable && m.OutOfSync }

// isInSyncVoter reports whether m is a voter that is reachable and in sync with
// the leader, and can therefore be counted toward a quorum.
func (m Member) isInSyncVoter() bool { return m.isVoter() && m.Reachable && !m.OutOfSync }

func (s *ClusterState) isKeptAndInSync(m Member) bool { return s.isKept(m) && m.isInSyncVoter() }

// hasInSyncQuorumWithout reports whether the reachable, in-sync voters other
// than the given member are a quorum of the current voters.
func (s *ClusterState) hasInSyncQuorumWithout(id ID) bool {
	return s.isQuorum(func(m Member) bool { return m.isInSyncVoter() && m.ID != id })
}

// guardQuorum returns step, or an [ActionWaitForSync] step if step relies on a
// member that responds but is not in sync with the leader. This check is needed
// because [repairRules] plan around members that are down, but assume that a
// member that responds also votes.
func (s *ClusterState) guardQuorum(step Step) Step {
	m := s.blockingMember(step)
	if m == nil {
		return step
	}
	if !s.hasLeader() {
		return *newStep(ActionWaitForSync, m, ReasonNoLeader)
	}
	return *newStep(ActionWaitForSync, m, ReasonOutOfSync)
}

// blockingMember returns an out-of-sync member that makes step unsafe, or nil.
func (s *ClusterState) blockingMember(step Step) *Member {
	isTarget := hasID(step.Member)
	outOfSyncVoter := s.findMember(func(m Member) bool { return m.isVoter() && m.isOutOfSync() && !isTarget(m) })
	voters := s.numVoters()
	remaining := countMembers(s.Members, func(m Member) bool { return m.isInSyncVoter() && !isTarget(m) })

	switch step.Action {
	case ActionStop:
		// A member that bootstrapped a new cluster is no part of this quorum.
		isRebootstrapped := findMemberIn(s.Rebootstrapped, isTarget) != nil
		// Without a leader and enough running members, there is no quorum to
		// lose.
		quorumIsLost := !s.hasLeader() && !s.reachableKeptHaveQuorum()
		if !isRebootstrapped && !quorumIsLost && !quorum.IsMajority(remaining, voters) {
			return outOfSyncVoter
		}
	case ActionRemove:
		removesVoter := s.hasMember(func(m Member) bool { return isTarget(m) && m.isVoter() })
		if removesVoter && !quorum.IsMajority(remaining, voters-1) {
			return outOfSyncVoter
		}
	case ActionMoveLeader, ActionPromoteLearner:
		if m := s.findMember(func(m Member) bool { return isTarget(m) && m.isOutOfSync() }); m != nil {
			return m
		}
		// A promotion enlarges the quorum, and the new voter counts toward it.
		if step.Action == ActionPromoteLearner && !quorum.IsMajority(remaining+1, voters+1) {
			return outOfSyncVoter
		}
	case ActionRestoreConfig, ActionStartControllers, ActionDone:
		return outOfSyncVoter
	}
	return nil
}

// nextToStopOrRemove returns the matching member to stop or remove first. It
// prefers an out-of-sync member, because the quorum does not depend on it.
func (s *ClusterState) nextToStopOrRemove(match func(Member) bool) *Member {
	if m := s.findMember(func(m Member) bool { return match(m) && m.isOutOfSync() }); m != nil {
		return m
	}
	return s.findMember(match)
}
