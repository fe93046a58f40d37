package monitor

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A StatusSample holds the fields of one Status response that the checks use.
type StatusSample struct {
	MemberID     quorum.MemberID
	Epoch        uint64 // identifies the TCP connection on which the response arrived
	Revision     int64
	RaftIndex    uint64 // the member's commit index
	AppliedIndex uint64
	RaftTerm     uint64
	LeaderID     quorum.MemberID
	IsLearner    bool
}

// isValid reports whether s could have come from an etcd member. Even an empty
// store has revision 1.
func (s StatusSample) isValid() bool {
	return s.Epoch != 0 && s.Revision > 0
}

// canFollow reports whether s could be a later response from the same process
// as earlier: it arrived on the same connection, and neither the revision nor a
// raft index has decreased. The raft term is ignored, because a member that is
// applying a backlog reports the terms of those old entries.
func (s StatusSample) canFollow(earlier StatusSample) bool {
	return s.isValid() && s.MemberID == earlier.MemberID && s.Epoch == earlier.Epoch &&
		s.Revision >= earlier.Revision && s.RaftIndex >= earlier.RaftIndex && s.AppliedIndex >= earlier.AppliedIndex
}

// A groupList groups members by the state that they returned. Groups are kept
// in the order in which their states were first added.
type groupList []verify.Group

// add adds a member to the group with the given state, and creates that group
// if necessary.
func (l *groupList) add(memberID quorum.MemberID, state verify.State) {
	i := slices.IndexFunc(*l, func(g verify.Group) bool { return g.State == state })
	if i < 0 {
		*l = append(*l, verify.Group{State: state})
		i = len(*l) - 1
	}

	group := &(*l)[i]
	if pos, found := slices.BinarySearch(group.Members, memberID); !found {
		group.Members = slices.Insert(group.Members, pos, memberID)
	}
}

// allEntriesAreWrites reports whether every log entry in (lowIndex, highIndex]
// is known to have incremented the revision. If so, none of them granted a
// lease or changed the membership, because such entries leave the revision
// unchanged.
//
// lowRevision must have been read after the applied index lowIndex, so it is at
// least the revision after that entry. highRevision must have been read just
// before the trusted commit index highIndex, so it is at most the revision
// after that entry. An entry increments the revision at most once, so if the
// revisions are as far apart as the indexes, every entry incremented it.
func allEntriesAreWrites(lowIndex uint64, lowRevision int64, highIndex uint64, highRevision int64) bool {
	if highIndex <= lowIndex {
		return true
	}
	if lowRevision <= 0 || highRevision <= lowRevision {
		return false
	}
	return uint64(highRevision-lowRevision) >= highIndex-lowIndex
}
