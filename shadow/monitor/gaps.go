package monitor

import (
	"cmp"
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// mergeGaps turns confirmed gaps between pairs of members into findings that single out a minority
// where possible. exact is the result of groupByRevision. See "Revision comparison" in
// docs/design/detection.md.
func mergeGaps(
	gaps map[pair]divergence.Finding, exact []divergence.Group, voterIDs []quorum.MemberID,
) []divergence.Finding {
	if len(gaps) == 0 {
		return nil
	}

	// Start with the largest gap, but prefer the exact revisions if they show a difference.
	f := slices.MaxFunc(slices.Collect(maps.Values(gaps)), func(a, b divergence.Finding) int {
		return cmp.Compare(a.RevisionGap, b.RevisionGap)
	})
	if len(exact) > 1 {
		f.Groups = exact
		f.RevisionGap = exact[0].Revision - exact[len(exact)-1].Revision
	}

	// If a gap grows with nearly every write, exact revisions are rarely known for a majority. The
	// pairwise gaps may still identify the divergent member.
	if divergence.Attribute(f, voterIDs) == nil {
		if findings := newOffsets(gaps, exact).attribute(voterIDs); findings != nil {
			return findings
		}
	}
	return []divergence.Finding{f}
}

// offsets holds the known gaps between members. For example, o[a][b] == 5 means that a is at least
// 5 revisions ahead of b, and o[b][a] is then -5. Zero means that no gap is known, which does not
// imply that the revisions are equal.
type offsets map[quorum.MemberID]map[quorum.MemberID]int64

// newOffsets returns the offsets between the members that appear in gaps. If exact has the
// revisions of both members of a pair, their difference overrides the gap.
func newOffsets(gaps map[pair]divergence.Finding, exact []divergence.Group) offsets {
	o := offsets{}
	set := func(a, b quorum.MemberID, offset int64) {
		if o[a] == nil {
			o[a] = map[quorum.MemberID]int64{}
		}
		o[a][b] = offset
	}
	for _, gap := range gaps {
		ahead := gap.Groups[0].Members[0]
		behind := gap.Groups[1].Members[0]
		set(ahead, behind, gap.RevisionGap)
		set(behind, ahead, -gap.RevisionGap)
	}

	revisions := map[quorum.MemberID]int64{}
	for _, g := range exact {
		for _, id := range g.Members {
			revisions[id] = g.Revision
		}
	}
	for a := range o {
		for b := range o {
			if revisions[a] != 0 && revisions[b] != 0 {
				o[a][b] = revisions[a] - revisions[b]
			}
		}
	}
	return o
}

// attribute returns a finding for each member that has a gap to a majority of the voters. The gaps
// must all have the same direction, and no gap may be known within that majority. For example, m3
// gets a finding if it is behind both m1 and m2, and those two have no known gap. At most one side
// of a gap is healthy, so such a member cannot be healthy if a majority is.
func (o offsets) attribute(voterIDs []quorum.MemberID) (findings []divergence.Finding) {
	for _, id := range slices.Sorted(maps.Keys(o)) {
		// Try to build such a majority around each voter in turn.
		for _, voter := range voterIDs {
			others := o.onSideOf(voter, id, voterIDs)
			if quorum.HasMajority(others, voterIDs) && !o.hasGapAmong(others) {
				findings = append(findings, o.finding(id, others))
				break
			}
		}
	}
	return findings
}

// onSideOf returns the voters that side with voter against member id: they have no known gap to
// voter, and differ from id in the same direction as voter.
func (o offsets) onSideOf(voter, id quorum.MemberID, voterIDs []quorum.MemberID) []quorum.MemberID {
	return slices.DeleteFunc(slices.Clone(voterIDs), func(other quorum.MemberID) bool {
		return o[voter][other] != 0 || o[id][other] == 0 || (o[id][other] > 0) != (o[id][voter] > 0)
	})
}

func (o offsets) hasGapAmong(ids []quorum.MemberID) bool {
	return slices.ContainsFunc(ids, func(a quorum.MemberID) bool {
		return slices.ContainsFunc(ids, func(b quorum.MemberID) bool { return o[a][b] != 0 })
	})
}

// finding returns the finding that member id is ahead of all of others, or behind all of them. It
// reports the smallest of the gaps, which holds for every pair.
func (o offsets) finding(id quorum.MemberID, others []quorum.MemberID) divergence.Finding {
	var each []int64
	for _, other := range others {
		each = append(each, o[id][other])
	}
	if each[0] > 0 {
		return newGap([]quorum.MemberID{id}, others, slices.Min(each))
	}
	return newGap(others, []quorum.MemberID{id}, -slices.Max(each))
}

// newGap returns the finding that every member in ahead is at least minGap revisions ahead of every
// member in behind.
func newGap(ahead, behind []quorum.MemberID, minGap int64) divergence.Finding {
	return divergence.Finding{Rule: divergence.RuleRevision, RevisionGap: minGap, Groups: []divergence.Group{
		{Members: ahead, State: divergence.State{Side: divergence.Ahead}},
		{Members: behind, State: divergence.State{Side: divergence.Behind}},
	}}
}
