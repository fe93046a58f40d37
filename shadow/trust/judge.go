package trust

// This file decides who is to blame for a finding.

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// Judge returns f with its divergent members, and r with any new convictions. f must hold digests instead of
// values. voters is empty if the voters are unknown, in which case f is a tie.
//
// A new conviction can break an earlier tie, so the caller must then pass its ties to [Rejudge].
func Judge(r Record, voters []quorum.MemberID, f divergence.Finding) (Record, divergence.Finding) {
	return trial{Record: r, finding: f, voters: voters}.judge()
}

// Rejudge is like [Judge], for an earlier finding. A member's revision may have changed since, so the marks of
// revisions don't apply.
func Rejudge(r Record, voters []quorum.MemberID, f divergence.Finding) (Record, divergence.Finding) {
	return trial{Record: r, finding: f, voters: voters, isOutdated: f.Rule == divergence.RuleRevision}.judge()
}

func (c trial) judge() (Record, divergence.Finding) {
	r, f, voters := c.Record, c.finding, c.voters
	c.convicted = r.convicted(voters)
	c.trusted = without(voters, c.convicted)
	right, basis := c.findRightGroup()

	var blamed []quorum.MemberID
	if right >= 0 {
		blamed = without(f.Members(), f.Groups[right].Members)
	}
	judged := f.Blame(blamed)
	judged.IsMajorityCopy = basis == majorityIsCopy

	r.Divergent = union(r.Divergent, blamed)
	r.MayShareDamage = r.MayShareDamage || judged.IsMajorityCopy ||
		quorum.HasMajority(union(r.Divergent, divergence.Attribute(f, voters)), voters)
	if f.Rule == divergence.RuleRevision {
		r.Outnumbered = outnumbered(r.Outnumbered, f, voters)
	}
	if !affectsReads(f.Rule) || (basis != byMajority && basis != byDisproof) {
		return r, judged
	}

	if basis == byDisproof {
		r.Disproved = union(r.Disproved, without(blamed, r.Avoided))
	}
	r.Avoided = union(r.Avoided, blamed)
	if f.Rule == divergence.RuleRevision && basis == byMajority {
		// A snapshot can heal one convicted member while another still differs. Having the healed member's revision
		// must not make anyone a copy.
		isHealed := func(m Mark) bool { return slices.Contains(f.Groups[right].Members, m.Member) }
		r.Marks = slices.DeleteFunc(slices.Clone(r.Marks), isHealed)
	}
	for i := range f.Groups {
		if i != right {
			r = r.withMarks(marksOf(f, i, right))
		}
	}
	return r, judged
}

// A basis says why one group of a finding is right, or why none is.
type basis int

const (
	undecided      basis = iota
	majorityIsCopy       // a majority fails a checksum that a trusted voter passes
	byMajority           // the trusted voters of the group are a majority of all voters
	byDisproof           // every other group has a marked record or revision, or fails a checksum
	byDefault            // every other group has only convicted members
)

// A trial holds the inputs of [Judge].
type trial struct {
	Record
	finding                    divergence.Finding
	voters, convicted, trusted []quorum.MemberID
	isOutdated                 bool // the marks may be newer than the finding
}

// findRightGroup returns the index of the group that is right, or -1 in a tie.
func (c trial) findRightGroup() (int, basis) {
	groups := c.finding.Groups
	majority := slices.IndexFunc(groups, func(g divergence.Group) bool {
		return quorum.HasMajority(without(g.Members, c.convicted), c.voters)
	})
	remembered := slices.IndexFunc(groups, func(g divergence.Group) bool {
		return c.hasTrustedVoter(g) && slices.Contains(c.finding.Remembered, g.Members[0])
	})

	// Marks come first, because with five voters, the copies can be a majority of their own.
	unopposed := c.findUnopposed(func(int, int) bool { return false })
	switch unmarked := c.findUnopposed(c.isMarked); {
	case unmarked >= 0 && unmarked != unopposed && unmarked != majority:
		return unmarked, byDisproof
	case majority >= 0 && remembered >= 0 && majority != remembered:
		return -1, majorityIsCopy
	case majority >= 0:
		return majority, byMajority
	case unopposed >= 0:
		return unopposed, byDefault
	case remembered >= 0:
		return remembered, byDisproof
	}
	return -1, undecided
}

// findUnopposed returns the index of a group with a trusted voter, such that every other group has only
// convicted members or is disproved. It returns -1 unless there is exactly one such group.
func (c trial) findUnopposed(isDisproved func(i, right int) bool) int {
	found := -1
	for right, candidate := range c.finding.Groups {
		isOpposed := !c.hasTrustedVoter(candidate)
		for i, g := range c.finding.Groups {
			isOpposed = isOpposed || (i != right && c.canOppose(g, candidate) && !isDisproved(i, right))
		}
		switch {
		case isOpposed:
		case found >= 0:
			return -1
		default:
			found = right
		}
	}
	return found
}

// canOppose reports whether g's word counts against candidate. A learner's doesn't count against a majority.
func (c trial) canOppose(g, candidate divergence.Group) bool {
	hasLearner := len(without(without(g.Members, c.convicted), c.voters)) > 0
	return c.hasTrustedVoter(g) || (hasLearner && !quorum.HasMajority(candidate.Members, c.voters))
}

func (c trial) hasTrustedVoter(g divergence.Group) bool {
	return quorum.CountVoters(g.Members, c.trusted) > 0
}

// isMarked reports whether group i, compared with the group right, has what a member was convicted for.
func (c trial) isMarked(i, right int) bool {
	if c.finding.Groups[i].Side != 0 {
		return false // members on one side need not have the same revision
	}
	return !c.isOutdated &&
		slices.ContainsFunc(marksOf(c.finding, i, right), func(m Mark) bool { return slices.Contains(c.Marks, m) })
}

// outnumbered updates the list of outnumbered members with a finding about revisions. A member stays listed
// until it is seen in a majority, because a finding that omits a stopped member says nothing about that member.
func outnumbered(ids []quorum.MemberID, f divergence.Finding, voters []quorum.MemberID) []quorum.MemberID {
	for _, g := range f.Groups {
		if quorum.HasMajority(g.Members, voters) {
			ids = without(ids, g.Members)
		} else if quorum.HasMajority(without(f.Members(), g.Members), voters) {
			ids = union(ids, g.Members)
		}
	}
	return ids
}

// Replaces reports whether next says more than previous, an earlier finding on the same subject. Both have been
// judged. A member that did not respond must not erase what is known about it.
func Replaces(next, previous *divergence.Finding, voters []quorum.MemberID) bool {
	switch isTie, wasTie := len(next.Divergent) == 0, len(previous.Divergent) == 0; {
	case isTie && !wasTie:
		// After {m1, m2} versus {m3}, a tie between m1 and m3 is nothing new, but a tie between m1 and m2 is.
		numSides := 0
		for _, g := range next.Groups {
			if len(without(g.Members, previous.Divergent)) > 0 {
				numSides++
			}
		}
		return numSides > 1
	case wasTie && !isTie:
		// A tie between m2 and m3 doesn't end because m3 has stopped, and m2 differs only from the convicted m1.
		hasMajority := quorum.HasMajority(without(next.Members(), next.Divergent), voters)
		return hasMajority || len(without(previous.Members(), next.Members())) == 0
	}
	return true
}

// Join returns a tie with more members on one side, given that the members in agreeing have since been seen to
// agree on its subject. ok is false unless they include that one side, no member of another, and a new member.
//
// After a tie between m1 and m2, the runbook has the operator stop m1 and start m3. m1 is then never compared
// with a majority, but is outvoted all the same once m3 agrees with m2.
func Join(tie divergence.Finding, agreeing []quorum.MemberID) (_ divergence.Finding, ok bool) {
	newcomers := without(agreeing, tie.Members())
	i := slices.IndexFunc(tie.Groups, func(g divergence.Group) bool {
		return slices.Equal(union(g.Members, newcomers), union(agreeing, nil))
	})
	if i < 0 || len(newcomers) == 0 {
		return tie, false
	}
	tie.Groups = slices.Clone(tie.Groups)
	tie.Groups[i].Members = union(agreeing, nil)
	return tie, true
}
