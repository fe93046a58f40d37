package incident

import (
	"cmp"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A divergence accumulates each [verify.Finding] that was confirmed for one
// subject, together with what is needed to attribute and to resolve it.
type divergence struct {
	subject

	// groups holds no values; see [verify.Group.WithoutValue]. A group's Revision
	// is the mod revision of a key. For a revision gap it is the store revision
	// after a common log index, so that subtracting the revisions of two groups
	// gives the size of the gap.
	groups []verify.Group

	// These two fields are set only for keys. confirmedRevision is the highest
	// revision at which the members differed. It is reset to zero when the
	// cluster is restored to an earlier revision.
	createRevision    int64
	confirmedRevision int64

	firstFoundAt time.Time
	confirmedAt  time.Time // when the divergence was last confirmed
	lastMatchAt  time.Time // when the members last agreed after confirmedAt; unused for keys
	wasReported  bool      // the key has been listed in an event

	// votersUnknown is set if no majority agreed on the member list when the
	// divergence was last confirmed. No minority is reported in that case.
	votersUnknown bool

	// disputedPairs lists the pairs of members that are confirmed to differ
	// while no majority has shown which of the two is in the minority.
	disputedPairs [][2]quorum.MemberID
}

// A subject identifies what members disagree on.
type subject struct {
	rule verify.Rule // empty for a key
	name string      // the key, lease ID or member ID; empty for a revision gap
}

func (s subject) isKey() bool {
	return s.rule == ""
}

// splitByContent separates a key's differences in content from those in
// revisions alone. byContent has one group for each distinct content.
// byRevision[i] divides the members of byContent.groups[i] by their revisions.
// Any of these may have only one group.
func (d *divergence) splitByContent() (byContent *divergence, byRevision []*divergence) {
	newPart := func() *divergence {
		return &divergence{
			confirmedAt:   d.confirmedAt,
			votersUnknown: d.votersUnknown,
		}
	}
	byContent = newPart()
	byContent.subject = d.subject
	byContent.createRevision = d.createRevision
	byContent.confirmedRevision = d.confirmedRevision

	for _, g := range d.groups {
		i := slices.IndexFunc(byContent.groups, func(other verify.Group) bool { return other.HasSameContent(g.State) })
		if i < 0 {
			i = len(byContent.groups)
			byContent.groups = append(byContent.groups, g)
			byRevision = append(byRevision, newPart())
		} else {
			byContent.groups[i].Members = slices.Concat(byContent.groups[i].Members, g.Members)
		}
		byRevision[i].groups = append(byRevision[i].groups, g)
	}
	return byContent, byRevision
}

// members returns the IDs of the members of all groups.
func (d *divergence) members() []quorum.MemberID {
	var ids []quorum.MemberID
	for _, g := range d.groups {
		ids = append(ids, g.Members...)
	}
	return ids
}

// differingPairs returns all pairs of members that are in different groups,
// with the lower ID first.
func (d *divergence) differingPairs() [][2]quorum.MemberID {
	var pairs [][2]quorum.MemberID
	for i, g := range d.groups {
		for _, other := range d.groups[:i] {
			for _, a := range g.Members {
				for _, b := range other.Members {
					pairs = append(pairs, [2]quorum.MemberID{min(a, b), max(a, b)})
				}
			}
		}
	}
	return pairs
}

// updateDisputedPairs updates d.disputedPairs from a new result for the same
// subject, which must not have been merged with earlier results. A result
// without a majority adds its pairs. A result with a majority settles each pair
// of which either one member is in its minority or both members responded.
func (d *divergence) updateDisputedPairs(result *divergence, voterIDs []quorum.MemberID) {
	majority := result.majority(voterIDs)
	if majority == nil {
		for _, pair := range result.differingPairs() {
			if !slices.Contains(d.disputedPairs, pair) {
				d.disputedPairs = append(d.disputedPairs, pair)
			}
		}
		return
	}

	responders := result.members()
	minority := without(responders, majority.Members)
	d.disputedPairs = slices.DeleteFunc(d.disputedPairs, func(pair [2]quorum.MemberID) bool {
		return slices.Contains(minority, pair[0]) || slices.Contains(minority, pair[1]) ||
			containsAll(responders, pair[:])
	})
}

// attribute counts the votes for the groups of d. There is no majority if the
// voters were unknown when d was last confirmed.
func (d *divergence) attribute(voterIDs []quorum.MemberID) verify.Attribution {
	if d.votersUnknown {
		return verify.Attribution{}
	}
	return verify.Attribute(verify.Finding{Groups: d.groups}, voterIDs)
}

// majority returns the element of d.groups that has a majority of the votes, or
// nil if there is none or it cannot be determined.
func (d *divergence) majority(voterIDs []quorum.MemberID) *verify.Group {
	if i, ok := d.attribute(voterIDs).MajorityIndex(); ok {
		return &d.groups[i]
	}
	return nil
}

// forEachMinority calls visit for each member outside the majority, with the
// category and the amount that the divergence adds to that member's counts. If
// there is no majority, it calls visit once with the ID unattributed. It does
// nothing if fewer than two groups remain.
func (d *divergence) forEachMinority(
	voterIDs []quorum.MemberID, visit func(memberID quorum.MemberID, c Category, amount int64),
) {
	if len(d.groups) < 2 {
		return
	}

	majority := d.majority(voterIDs)
	if majority == nil {
		keyCategory := DifferentKeys
		if slices.ContainsFunc(d.groups, func(g verify.Group) bool { return g.KV == nil }) {
			keyCategory = MissingKeys
		}
		lowest, highest := d.groups[0].Revision, d.groups[0].Revision
		for _, g := range d.groups {
			lowest = min(lowest, g.Revision)
			highest = max(highest, g.Revision)
		}
		visit(unattributed, d.category(keyCategory), d.countAmount(highest, lowest))
		return
	}

	for i := range d.groups {
		g := &d.groups[i]
		keyCategory := DifferentKeys
		switch {
		case g == majority:
			continue
		case g.KV == nil:
			keyCategory = MissingKeys
		case majority.KV == nil:
			keyCategory = ExtraKeys
		}
		for _, id := range g.Members {
			visit(id, d.category(keyCategory), d.countAmount(g.Revision, majority.Revision))
		}
	}
}

// countAmount returns what the divergence adds to a member's count. For a
// revision gap it is the signed distance of the member's revision from the
// reference revision. Any other divergence counts as one.
func (d *divergence) countAmount(revision, reference int64) int64 {
	if d.rule != verify.RuleRevision || revision == reference {
		return 1
	}
	return revision - reference
}

// category returns keyCategory if the subject is a key, and otherwise the
// category of the rule that found the divergence.
func (d *divergence) category(keyCategory Category) Category {
	if category, ok := CategoryFor(d.rule); ok {
		return category
	}
	return keyCategory
}

// mergePrevious adds to d the members that were part of the previous result for
// the same subject but did not respond this time. They keep the state in which
// they were last seen.
//
// Merging must not create a majority out of results from different times, which
// could blame a healthy member (the no false positives guarantee in
// docs/design/guarantees.md). A member enters the minority only if a majority
// disagreed with it within one comparison, and stays there until a later result
// shows otherwise.
func (d *divergence) mergePrevious(previous *divergence, voterIDs []quorum.MemberID) {
	oldMajority, newMajority := previous.majority(voterIDs), d.majority(voterIDs)
	if newMajority == nil && oldMajority != nil {
		newMajority = d.successorOfMajority(previous, oldMajority)
		if newMajority != nil {
			d.votersUnknown = false
		}
	}

	responders := d.members()
	var carriedOver []verify.Group
	for i, old := range previous.groups {
		if oldMajority != nil && newMajority != nil {
			// Preserve the group's distance from the majority's revision.
			old.Revision += newMajority.Revision - oldMajority.Revision
		}

		absent := without(old.Members, responders)
		switch {
		case len(absent) == 0:
		case newMajority == nil:
			// Give each absent member its own group, because together they
			// could be mistaken for a majority.
			for _, id := range absent {
				old.Members = []quorum.MemberID{id}
				carriedOver = append(carriedOver, old)
			}
		case oldMajority == nil || oldMajority == &previous.groups[i]:
			// These members were never in a minority, so do not blame them now.
			newMajority.Members = slices.Sorted(slices.Values(slices.Concat(newMajority.Members, absent)))
		default:
			old.Members = absent
			carriedOver = append(carriedOver, old)
		}
	}
	d.groups = append(d.groups, carriedOver...)
}

// successorOfMajority returns the group of d that continues the majority of the
// previous result. That is the only group with a member that was not in the
// previous minority. It returns nil unless there is exactly one such group.
func (d *divergence) successorOfMajority(previous *divergence, oldMajority *verify.Group) *verify.Group {
	oldMinority := without(previous.members(), oldMajority.Members)
	var successor *verify.Group
	for i, g := range d.groups {
		if containsAll(oldMinority, g.Members) {
			continue
		}
		if successor != nil {
			return nil
		}
		successor = &d.groups[i]
	}
	return successor
}

// isLessInformativeThan reports whether d is a revision gap between just two
// members, without a majority, while existing has a majority and does not place
// both members in the same group.
func (d *divergence) isLessInformativeThan(existing *divergence, voterIDs []quorum.MemberID) bool {
	if d.rule != verify.RuleRevision || len(d.members()) > 2 {
		return false
	}
	if d.majority(voterIDs) != nil || existing.majority(voterIDs) == nil {
		return false
	}
	return !slices.ContainsFunc(existing.groups, func(g verify.Group) bool {
		return containsAll(g.Members, d.members())
	})
}

// resolutionCause returns why a divergent key is now equal, for use in the
// closing event, or CauseUnknown. current holds the sorted key-value pairs on
// which the members now agree. A client must have rewritten the key if its mod
// revision is higher than any group's, and must have deleted it if the majority
// had it and it is now gone.
func (d *divergence) resolutionCause(current []kvcheck.KV, voterIDs []quorum.MemberID) CauseKind {
	i, present := slices.BinarySearchFunc(current, d.name, func(kv kvcheck.KV, name string) int {
		return cmp.Compare(string(kv.Key), name)
	})
	hadCurrentRevision := func(g verify.Group) bool { return g.Revision >= current[i].ModRevision }
	majority := d.majority(voterIDs)

	switch {
	case d.confirmedRevision == 0: // reset by Tracker.RecordRevision
		return CauseRestored
	case present && !slices.ContainsFunc(d.groups, hadCurrentRevision):
		return CauseKeyRewritten
	case !present && majority != nil && majority.KV != nil:
		return CauseKeyDeleted
	}
	return CauseUnknown
}
