package verify

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// An Attribution is the result of [Attribute]. It refers to the groups of the
// divergence, and is valid only until they are modified. The zero value has
// neither a majority nor a minority.
type Attribution struct {
	groups   []Group // nil if there is no majority
	majority int     // index in groups
}

// Attribute determines which members of d differ from a majority. Parallax
// reports, drains or proposes to replace a member as divergent only on this
// basis, unless the operator chooses which members to keep.
//
// A group is the majority if it has more than half of the votes of all voters,
// even if they did not respond. A learner has no vote, but can be in the
// minority. If voterIDs is empty, the voters are unknown and there is no
// majority. See "Identifying the divergent member" in docs/design/detection.md.
func Attribute(d Finding, voterIDs []quorum.MemberID) Attribution {
	for i, g := range d.Groups {
		if quorum.HasMajority(g.Members, voterIDs) {
			return Attribution{groups: d.Groups, majority: i}
		}
	}
	return Attribution{}
}

// Majority returns the IDs of the members of the majority group, including
// learners. It returns nil if there is no majority.
func (a Attribution) Majority() []quorum.MemberID {
	if a.groups == nil {
		return nil
	}
	return a.groups[a.majority].Members
}

// Minority returns the sorted IDs of the members outside the majority group,
// including learners. It returns nil if there is no majority.
func (a Attribution) Minority() []quorum.MemberID {
	if a.groups == nil {
		return nil
	}
	var ids []quorum.MemberID
	for i, g := range a.groups {
		if i != a.majority {
			ids = append(ids, g.Members...)
		}
	}
	slices.Sort(ids)
	return ids
}
