package repair

import (
	"cmp"
	"slices"
)

// statefulSetPrerequisiteOr returns the step that has to precede next in a
// StatefulSet, or else next itself.
//
// A Pod cannot move its data aside or change its own flags, so a learner gets
// an empty data directory by replacing the Pod's volume. The steps that prepare
// for that come before the learner is added, so that the time which they take
// does not count toward the learner's start timeout. They are repeated for a
// learner that was removed, because it has used the new volume.
func (s *ClusterState) statefulSetPrerequisiteOr(next Step) Step {
	if !s.InStatefulSet || next.Action != ActionAddLearner {
		return next
	}
	var predecessor Member
	for _, m := range s.Progress.KnownMembers {
		if m.PeerURL == next.PeerURL {
			predecessor = m
		}
	}
	predecessor.Name = cmp.Or(predecessor.Name, next.Name)

	switch {
	case predecessor.isVoter() && !s.isMarkedDone(ActionCopyDatabase, predecessor.ID):
		return *newStep(ActionCopyDatabase, &predecessor, ReasonVolumeWillDetach)
	case !s.isMarkedDone(ActionRetainVolume, predecessor.ID):
		return *newStep(ActionRetainVolume, &predecessor, ReasonVolumeMayBeDeleted)
	case !s.isMarkedDone(ActionPrepareStatefulSet, predecessor.ID):
		return *newStep(ActionPrepareStatefulSet, &predecessor, ReasonPodMustJoin)
	}
	return next
}

// membersInJoinOrder returns all members seen during the repair, in the order
// in which the removed ones are added again. By default, a StatefulSet creates
// a Pod only if those with lower ordinals are ready, so its members are sorted
// by ordinal.
func (s *ClusterState) membersInJoinOrder() []Member {
	members := slices.Clone(s.Progress.KnownMembers)
	if s.InStatefulSet {
		// The peer URLs differ only in the ordinal, so sorting them by length and
		// then as strings puts the ordinals in numeric order.
		slices.SortStableFunc(members, func(a, b Member) int {
			return cmp.Or(cmp.Compare(len(a.PeerURL), len(b.PeerURL)), cmp.Compare(a.PeerURL, b.PeerURL))
		})
	}
	return members
}
