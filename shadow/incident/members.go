package incident

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// SetMembers records the ID and the member list of the cluster.
//
// hasQuorum reports whether a majority of the voters returned this list. A list
// without a quorum provides member names until a better one arrives, but never
// resolves a divergence or ends an incident.
//
// isServedCluster reports whether this is known to be the cluster to which
// clients are routed. If it is false, a list with a new cluster ID is ignored,
// because one of the endpoints may belong to a foreign cluster.
func (t *Tracker) SetMembers(clusterID uint64, members []Member, hasQuorum, isServedCluster bool, at time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.clusterID == 0 {
		t.clusterID = clusterID
	}
	if clusterID != t.clusterID {
		if !hasQuorum || !isServedCluster {
			return
		}
		t.abandon(at, CloseCause{Kind: CauseClusterReplaced, NewClusterID: clusterID})
		t.clusterID = clusterID
		t.members, t.voterIDs = nil, nil
	}
	t.isServedCluster = t.isServedCluster || isServedCluster
	t.memberListHasQuorum = hasQuorum

	votersKnown := len(t.voterIDs) > 0
	if !hasQuorum {
		if !votersKnown && !slices.Equal(members, t.members) {
			t.members = slices.Clone(members)
			t.notify()
		}
		return
	}
	if !votersKnown || !slices.Equal(members, t.members) {
		t.applyMemberList(members, at)
	}
}

// applyMemberList replaces the members and voters with a new list on which a
// majority agrees.
func (t *Tracker) applyMemberList(members []Member, at time.Time) {
	t.notify()
	if len(t.voterIDs) == 0 {
		// This is the first such list, so the divergences that were found just
		// after startup can now be attributed.
		for _, d := range t.tracked {
			d.votersUnknown = false
		}
	}

	t.members = slices.Clone(members)
	t.voterIDs = nil
	for _, m := range members {
		if m.IsVoter {
			t.voterIDs = append(t.voterIDs, m.ID)
		}
	}

	t.pruneRemovedMembers()
	if t.isOpen {
		t.rescanAfter = at
	}
	// A different set of voters can turn a group into a majority.
	for _, d := range t.tracked {
		t.proposeDrain(d)
		t.requireScanOfMinority(d)
	}
	if len(members) < 2 {
		t.abandon(at, CloseCause{Kind: CauseTooFewMembers})
	}
}

// pruneRemovedMembers removes the members that are no longer in the member list
// from all divergences and counts, and stops draining them. Operators repair a
// divergent member by removing or replacing it, so that is also recorded as the
// cause for the closing event.
func (t *Tracker) pruneRemovedMembers() {
	currentIDs := memberIDs(t.members)
	isRemoved := func(id quorum.MemberID) bool { return !slices.Contains(currentIDs, id) }

	for _, reported := range t.reportedMembers {
		if reported.ID == unattributed || !isRemoved(reported.ID) {
			continue
		}
		if slices.ContainsFunc(t.members, func(m Member) bool { return reported.Matches(m.ref()) }) {
			t.closeCause = CloseCause{Kind: CauseMemberReplaced, Member: reported.MemberRef}
		} else {
			t.closeCause = CloseCause{Kind: CauseMemberRemoved, Member: reported.MemberRef}
		}
	}

	// A divergence with one remaining group stays until those members have been
	// compared once more. With none, there is nothing left to compare.
	for _, d := range slices.Clone(t.tracked) {
		t.dropRemovedMembers(d)
		if len(d.groups) == 0 {
			t.removeTracked(d, time.Time{}, CauseUnknown)
		}
	}

	t.removeKeyMismatches(func(m keyMismatch) bool { return slices.ContainsFunc(m.members, isRemoved) })
	maps.DeleteFunc(t.untracked, func(key countKey, _ *untrackedCount) bool {
		return key.memberID != unattributed && isRemoved(key.memberID)
	})
	maps.DeleteFunc(t.drainCandidates, func(id quorum.MemberID, _ time.Time) bool { return isRemoved(id) })
	maps.DeleteFunc(t.revisions, func(id quorum.MemberID, _ revisionSample) bool { return isRemoved(id) })
	maps.DeleteFunc(t.lastDisputedAt, func(id quorum.MemberID, _ time.Time) bool { return isRemoved(id) })
	maps.DeleteFunc(t.reconnectedAt, func(id quorum.MemberID, _ time.Time) bool { return isRemoved(id) })
}

// dropRemovedMembers removes from the groups of d all members that are not in
// the member list, provided that a majority has agreed on a list. It reports
// whether at least two groups remain.
func (t *Tracker) dropRemovedMembers(d *divergence) (stillDiverges bool) {
	if len(t.voterIDs) > 0 {
		removed := without(d.members(), memberIDs(t.members))
		for i := range d.groups {
			d.groups[i].Members = without(d.groups[i].Members, removed)
		}
		d.groups = slices.DeleteFunc(d.groups, func(g verify.Group) bool { return len(g.Members) == 0 })
	}
	return len(d.groups) > 1
}

func memberIDs(members []Member) []quorum.MemberID {
	ids := make([]quorum.MemberID, len(members))
	for i, m := range members {
		ids[i] = m.ID
	}
	return ids
}

// lookupMember returns the member with the given ID. If the member list does
// not have it, as happens right after a restart of Parallax, the name is taken
// from the last event.
func (t *Tracker) lookupMember(id quorum.MemberID) MemberRef {
	if i := slices.IndexFunc(t.members, func(m Member) bool { return m.ID == id }); i >= 0 {
		return t.members[i].ref()
	}
	for _, reported := range t.reportedMembers {
		if reported.ID == id {
			return reported.MemberRef
		}
	}
	return MemberRef{ID: id}
}

func (t *Tracker) lookupMembers(ids []quorum.MemberID) []MemberRef {
	var members []MemberRef
	for _, id := range ids {
		members = append(members, t.lookupMember(id))
	}
	return members
}

func (m Member) ref() MemberRef {
	return MemberRef{ID: m.ID, Name: m.Name}
}
