package cluster

import "github.com/etcd-parallax/parallax/cluster/quorum"

// A ConnRevision is the revision that a member had after applying a given
// raft log entry, and the connection on which that was observed.
type ConnRevision struct {
	Conn     *Conn
	Revision int64
}

// RevisionsAtIndex maps member IDs to the revision that each member had after
// applying the same raft log entry.
//
// Members whose revisions have diverged cannot be compared at one revision
// number. They are each read at their revision in this map instead, because
// their state at that point is the result of the same log entries.
type RevisionsAtIndex map[quorum.MemberID]ConnRevision

// Max returns the highest revision in r, or zero if r is empty. A difference
// that is found at these revisions arose no later than that.
func (r RevisionsAtIndex) Max() int64 {
	var highest int64
	for _, observed := range r {
		highest = max(highest, observed.Revision)
	}
	return highest
}

// AdvancedEqually returns the members whose revisions grew by the same amount
// between r and later without a change of connection, provided that they are a
// majority of r. Otherwise it returns nil.
//
// A member outside that majority may be rejecting writes that the others apply.
// It may also have received a snapshot in between, in which case its earlier
// revision no longer describes its data.
func (r RevisionsAtIndex) AdvancedEqually(later RevisionsAtIndex) []quorum.MemberID {
	idsByAdvance := map[int64][]quorum.MemberID{}
	for id, before := range r {
		if after, ok := later[id]; ok && after.Conn == before.Conn {
			advance := after.Revision - before.Revision
			idsByAdvance[advance] = append(idsByAdvance[advance], id)
		}
	}
	for _, ids := range idsByAdvance {
		if quorum.IsMajority(len(ids), len(r)) {
			return ids
		}
	}
	return nil
}
