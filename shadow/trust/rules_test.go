package trust_test

// This file holds the rules that model_test.go checks after each event.

import (
	"slices"

	"github.com/etcd-parallax/parallax/shadow/trust"
)

// A rule is a property of the verdicts. The empty rule stands for none.
type rule string

const (
	convictionStands   rule = "a conviction stands until the incident closes"
	closesOnAgreement  rule = "an incident closes only when the convicted members agree with all running members"
	closesEventually   rule = "an incident closes when all members run and agree"
	needsEvidence      rule = "a conviction needs a majority with a vote, a checksum, or the very record or revision"
	outvotedIsDrained  rule = "a member that differs from a majority with a vote is convicted"
	copyIsDrained      rule = "a copy of the first fault is convicted"
	spotlessIsTrusted  rule = "a proxy that saw the first verdict convicts no member that has never had damage"
	tieNeedsTwoVotes   rule = "a tie needs two members with a vote that differ"
	differenceIsTie    rule = "members with a vote that differ are tied"
	clientsAreMoved    rule = "clients leave convicted members, and outnumbered ones if another member has a vote"
	survivorsAreNamed  rule = "the members with a vote are survivors if they are no majority"
	survivorServes     rule = "a member that differs only from convicted members serves, unless they outnumber it"
	outnumberedIsMute  rule = "a member does not serve once a majority has made other changes"
	oneHistoryIsServed rule = "at most one history is acknowledged"
)

// A memory holds the evidence that a proxy has been shown during its incident. The rules judge verdicts by it.
type memory struct {
	// outvoted has a bit for each state of a subject that a majority with a vote, or a checksum, has refuted.
	outvoted [numSubjects]uint8
	// offRevision holds the members whose revision has been refuted. A revision changes with each write,
	// so the revision that such a member has now counts as refuted.
	offRevision set
	// differs holds, for each member, the members from which it has differed since all members last ran. A tie may
	// last that long, because its end takes a comparison of all its members, and of a majority with a vote.
	differs [maxVoters]set
	// outnumbered holds the members whose revision a majority has contradicted, and no majority has had since.
	outnumbered set
	// mayBeOutnumbered is like outnumbered, except that it keeps a member if the running members merely agree
	// while others are stopped. That can be the agreement of a convicted member with its own copy.
	mayBeOutnumbered set
}

// bit returns the bit for a state, which can be an offset as low as -2.
func bit(state int8) uint8 { return 1 << (state + 2) }

// refuted returns the members whose state of a subject is refuted by a majority of members with a vote, or by a
// checksum that such a member passes.
func refuted(c cluster, on subject, convicted set, hasChecksums bool) (byMajority, byChecksum set) {
	for i := range c.up.all {
		if c.isMajority(c.like(i, on) &^ convicted) {
			byMajority = c.up &^ c.like(i, on)
		}
	}
	if passing := c.passChecksum(on); hasChecksums && !passing.within(convicted) {
		byChecksum = c.up &^ passing
	}
	return byMajority, byChecksum
}

// after returns the memory of a proxy that has also seen c, having convicted the given members before.
func (m memory) after(c cluster, convicted set, hasChecksums bool) memory {
	m.outnumbered &= c.voters
	m.mayBeOutnumbered &= c.voters
	m.offRevision &= c.voters
	for i := range maxVoters {
		m.differs[i] &= c.voters
		if !c.voters.has(i) {
			m.differs[i] = 0
		}
	}
	if !c.hasQuorum() {
		return m
	}

	for on := range numSubjects {
		byMajority, byChecksum := refuted(c, on, convicted, hasChecksums)
		for i := range (byMajority | byChecksum).all {
			m.outvoted[on] |= bit(c.stores[i][on])
		}
		if on == revision {
			m.offRevision |= byMajority
		}
	}
	for i := range c.up.all {
		if c.up == c.voters {
			m.differs[i] = 0
		}
		m.differs[i] |= c.up &^ c.twins(i)
		if like := c.like(i, revision); c.isMajority(like) {
			m.outnumbered &^= only(i)
			if like != c.up || c.up == c.voters {
				m.mayBeOutnumbered &^= only(i)
			}
		} else if c.isMajority(c.up &^ like) {
			m.outnumbered |= only(i)
			m.mayBeOutnumbered |= only(i)
		}
	}
	return m
}

// withConvicted returns m after the given members have been convicted.
func (m memory) withConvicted(c cluster, convicted set) memory {
	for i := range convicted.all {
		if c.like(i, revision)&m.offRevision != 0 && c.like(i, revision) != c.up {
			m.offRevision |= only(i)
		}
	}
	return m
}

// hasOutvotedState reports whether member i has a record or a revision that has been refuted.
func (m memory) hasOutvotedState(c cluster, i int) bool {
	for on, state := range c.stores[i] {
		if m.outvoted[on]&bit(state) != 0 {
			return true
		}
	}
	return c.like(i, revision)&m.offRevision != 0
}

// isOutvotedInAbsence reports whether member i has stopped after differing from a member whose revision a majority
// with a vote now has.
func (m memory) isOutvotedInAbsence(c cluster, i int, convicted set) bool {
	for j := range (m.differs[i] & c.up).all {
		if !c.up.has(i) && c.isMajority(c.like(j, revision)&^convicted) {
			return true
		}
	}
	return false
}

// checkChange returns a rule that a proxy has broken by changing its verdict on seeing c. m includes c.
func checkChange(before, after verdict, c cluster, m memory) rule {
	stillConvicted := before.convicted & c.voters
	areAllEqual := false
	for i := range c.up.all {
		areAllEqual = c.twins(i) == c.up
	}
	switch {
	case after.isOpen && !stillConvicted.within(after.convicted):
		return convictionStands
	case before.isOpen && !after.isOpen && (!areAllEqual || !stillConvicted.within(c.up)):
		return closesOnAgreement
	case after.isOpen && areAllEqual && c.up == c.voters:
		return closesEventually
	}
	for i := range (after.convicted &^ before.convicted).all {
		if !m.hasOutvotedState(c, i) && !m.isOutvotedInAbsence(c, i, before.convicted) {
			return needsEvidence
		}
	}
	return ""
}

func areSurvivorsRight(v verdict, c cluster) bool {
	withVote := c.voters &^ v.convicted
	if c.isMajority(withVote) {
		return v.survivors == 0
	}
	// A removal can leave half of the voters convicted, without any copy among them.
	return v.survivors == withVote || (v.survivors == 0 && c.isInRepair())
}

// checkVerdict returns a rule that a proxy's verdict on c breaks.
func checkVerdict(v verdict, c cluster, m memory) rule {
	if !c.hasQuorum() {
		return ""
	}
	withVote, serving := c.voters&^v.convicted, v.serving(c)
	wantAvoided := v.convicted
	if !withVote.within(v.outnumbered) {
		wantAvoided |= v.outnumbered
	}
	mayBeTied := false
	for i := range withVote.all {
		mayBeTied = mayBeTied || m.differs[i]&withVote != 0
	}
	switch {
	case !mayBeTied && (v.tie != trust.NoTie || v.tied != 0):
		return tieNeedsTwoVotes
	case !areSurvivorsRight(v, c):
		return survivorsAreNamed
	case v.avoided != wantAvoided:
		return clientsAreMoved
	case serving&m.outnumbered != 0:
		return outnumberedIsMute
	}

	for i := range (c.up & withVote).all {
		opponents := c.up & withVote &^ c.twins(i)
		switch {
		case opponents != 0 && c.isMajority(c.twins(i)&withVote):
			return outvotedIsDrained
		case opponents != 0 && (v.tie == trust.NoTie || !v.tied.has(i)):
			return differenceIsTie
		case !mayBeTied && !m.mayBeOutnumbered.has(i) && !serving.has(i):
			return survivorServes
		}
	}
	return ""
}

// checkWitness returns a rule that is broken by the verdict of a proxy that saw m1's conviction for the first
// fault, and whose incident is still open.
//
// A proxy that started later cannot follow these rules. If it sees only two copies and one healthy member, nothing
// tells it that the majority is wrong.
func checkWitness(v verdict, w world, first store) rule {
	if v.convicted&w.spotless != 0 {
		return spotlessIsTrusted
	}
	var copies, healthy set
	for i := range w.up.all {
		switch w.stores[i] {
		case first:
			copies |= only(i)
		case store{}:
			healthy |= only(i)
		}
	}
	// With a third kind of member, it is open whom the copies are to be compared with.
	isOnlyFault := (w.up &^ v.convicted).within(copies | healthy)
	hasHealthyVoter := !healthy.within(v.convicted)
	if w.hasQuorum() && isRecognizable(w, first) && isOnlyFault && hasHealthyVoter && !copies.within(v.convicted) {
		return copyIsDrained
	}
	return ""
}

// isRecognizable reports whether a copy of the first fault can be told from a healthy member. A revision is only
// high or low next to another, so a copy that has no wrong record is recognized only beside m1.
func isRecognizable(w world, first store) bool {
	return first[firstKey] != intact || (w.up.has(0) && w.ids[0] == 1 && w.stores[0] == first)
}

// isDecidable reports whether a proxy that saw m1's conviction can still tell which members are healthy.
func isDecidable(v verdict, w world, first store) bool {
	// Once a healthy member is in a true tie, a snapshot from its opponent makes a majority against it.
	if v.tied&w.spotless != 0 && (w.hasSecondFault || !isRecognizable(w, first)) {
		return false
	}
	// Revisions are only relative. If m1 has been healed and another member is ahead, m1 is still behind, and the
	// healthy members look like its copies.
	isAnyAhead := slices.ContainsFunc(w.stores[:], func(s store) bool { return s[revision] > 0 })
	return first[revision] == 0 || w.stores[0][revision] != 0 || !isAnyAhead
}

// areOneHistory reports whether the serving members make the same changes. Members that have skipped different
// writes, but equally many, do.
func areOneHistory(c cluster, serving set) bool {
	for i := range serving.all {
		return serving.within(c.like(i, revision))
	}
	return true
}
