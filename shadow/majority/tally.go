package majority

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// disputeTime is how long two members that have differed do not vouch for each other.
// Their later revisions can be equal again before clients avoid one of them.
const disputeTime = 5 * time.Second

// A span is the changes that some responses reveal: those of the revisions above after, up
// to and including last. For a read, the two are equal.
type span struct{ after, last int64 }

// A comparison holds the result of comparing two members' watches.
type comparison struct {
	members [2]quorum.MemberID
	// Both members have made the same changes in equal. It is zero unless both are being
	// watched, and equal.last is below equal.after until both have reached that revision.
	equal span
	// differs is set while the latest revision that was compared is not the same on both.
	differs    bool
	disputedAt time.Time
}

// other returns the partner of a member. ok is false if the member is not in the pair.
func (p comparison) other(id quorum.MemberID) (_ quorum.MemberID, ok bool) {
	if id == p.members[0] {
		return p.members[1], true
	}
	return p.members[0], id == p.members[1]
}

func (p comparison) isDisputed(now time.Time) bool { return now.Sub(p.disputedAt) < disputeTime }

func (p comparison) hasReached(revision int64) bool {
	return p.equal.last >= max(revision, p.equal.after, 1)
}

// A Tie is a confirmed difference between the members on which no majority agrees.
type Tie int32

const (
	// NoTie means that there is none.
	NoTie Tie = iota
	// TieOverData means that stored records differ. That withholds nothing, because a single
	// lost key would otherwise stop all clients.
	TieOverData
	// TieOverRevisions means that the members have made different numbers of changes.
	TieOverRevisions
)

// A tally holds everything on which a verdict depends.
type tally struct {
	voters  []quorum.MemberID
	avoided []quorum.MemberID
	pairs   []comparison
	tie     Tie
}

// A verdict is what the voters have to say about a span on one member.
type verdict int

const (
	// silent means that too few voters have reported the span, and none disagrees.
	silent verdict = iota
	// disputed means that too few voters agree, and at least one disagrees.
	disputed
	// agreedTooLate means that a majority agrees now, but its comparison began too late for
	// the span. Waiting would not change that.
	agreedTooLate
	// agreed means that a majority has made the same changes.
	agreed
)

// mustWait reports whether the response must still be held.
func (v verdict) mustWait() bool { return v == silent || v == disputed }

func (t tally) hasVote(id quorum.MemberID) bool {
	return slices.Contains(t.voters, id) && !slices.Contains(t.avoided, id)
}

// decide returns the verdict on a member's responses. It is a pure function. See
// docs/design/majority.md for the proof.
func (t tally) decide(member quorum.MemberID, s span, now time.Time) verdict {
	var numReached, numCompared int
	if t.hasVote(member) {
		numReached, numCompared = 1, 1
	}
	isDisputed := false
	for _, p := range t.pairs {
		switch peer, ok := p.other(member); {
		case !ok || !t.hasVote(peer):
		case p.isDisputed(now):
			isDisputed = true
		case p.hasReached(s.last):
			numReached++
			if p.equal.after <= s.after {
				numCompared++
			}
		}
	}
	switch {
	case quorum.IsMajority(numCompared, len(t.voters)):
		return agreed
	case isDisputed:
		return disputed
	case quorum.IsMajority(numReached, len(t.voters)):
		return agreedTooLate
	case t.tie == TieOverRevisions: // the watches need not have shown it yet
		return disputed
	}
	return silent
}
