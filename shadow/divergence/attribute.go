package divergence

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// Attribute returns the sorted IDs of the members of d that differ from a
// majority, or nil if there is no majority. Parallax reports, drains or proposes
// to replace a member as divergent only on this basis, unless the operator
// chooses which members to keep.
//
// A group is the majority if it has more than half of the votes of all voters,
// even if they did not respond. A learner has no vote, but can be in the
// minority. If voterIDs is empty, the voters are unknown and there is no
// majority. See "Identifying the divergent member" in docs/design/detection.md.
func Attribute(d Finding, voterIDs []quorum.MemberID) []quorum.MemberID {
	majority := slices.IndexFunc(d.Groups, func(g Group) bool { return quorum.HasMajority(g.Members, voterIDs) })
	if majority < 0 {
		return nil
	}

	var ids []quorum.MemberID
	for i, g := range d.Groups {
		if i != majority {
			ids = append(ids, g.Members...)
		}
	}
	slices.Sort(ids)
	return ids
}
