package monitor

import (
	"cmp"
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// mergeGaps returns the findings that stand for all confirmed gaps. exact is the
// result of groupByRevision. See "Revision check" in docs/design/detection.md.
func mergeGaps(gaps map[pair]verify.Finding, exact []verify.Group, voterIDs []quorum.MemberID) []verify.Finding {
	if len(gaps) == 0 {
		return nil
	}
	f := slices.MaxFunc(slices.Collect(maps.Values(gaps)), func(a, b verify.Finding) int {
		return cmp.Compare(a.RevisionGap, b.RevisionGap)
	})
	if len(exact) > 1 {
		f.Groups = exact
		f.RevisionGap = exact[0].Revision - exact[len(exact)-1].Revision
	}
	if verify.Attribute(f, voterIDs) == nil {
		if findings := newOffsets(gaps, exact).attribute(voterIDs); findings != nil {
			return findings
		}
	}
	return []verify.Finding{f}
}

// offsets holds in [a][b] how far the revision of member a is at least above that of
// member b or, if it is negative, below. It is zero if no gap is known.
type offsets map[quorum.MemberID]map[quorum.MemberID]int64

// newOffsets returns the offsets that the gaps prove, except that exact revisions
// take precedence.
func newOffsets(gaps map[pair]verify.Finding, exact []verify.Group) offsets {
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

// attribute returns a finding for each member that is behind each of a majority of
// the voters, or ahead of each, if no gap is known among those.
func (o offsets) attribute(voterIDs []quorum.MemberID) (findings []verify.Finding) {
	for _, id := range slices.Sorted(maps.Keys(o)) {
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

// onSideOf returns the voters that have no gap to voter, and differ from member id in
// the same direction as it does.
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

// finding describes a member that differs from all others in the same direction.
func (o offsets) finding(id quorum.MemberID, others []quorum.MemberID) verify.Finding {
	var each []int64
	for _, other := range others {
		each = append(each, o[id][other])
	}
	if each[0] > 0 {
		return newGap([]quorum.MemberID{id}, others, slices.Min(each))
	}
	return newGap(others, []quorum.MemberID{id}, -slices.Max(each))
}

// newGap returns the finding that the revision of each member in ahead exceeds that
// of each in behind by at least minGap.
func newGap(ahead, behind []quorum.MemberID, minGap int64) verify.Finding {
	return verify.Finding{Rule: verify.RuleRevision, RevisionGap: minGap, Groups: []verify.Group{
		{Members: ahead, State: verify.State{Side: verify.Ahead}},
		{Members: behind, State: verify.State{Side: verify.Behind}},
	}}
}
