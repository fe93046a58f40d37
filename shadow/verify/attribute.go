package verify

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A QuorumConfig determines how [Attribute] counts votes. The callers of
// Attribute know different things about the cluster, and all such differences
// are expressed here. With the zero value, no member is ever in the minority.
type QuorumConfig struct {
	// Config holds the voters and the known snapshot transfers. Members that are
	// not listed as voters, such as learners, have no vote but can be in the
	// minority. An empty list means that the voters are unknown.
	quorum.Config

	// VotersUnknown prevents an attribution even if VoterIDs is not empty,
	// because the list could not be confirmed when the members were compared.
	VotersUnknown bool

	// TransfersPending prevents an attribution until the snapshot counters of
	// the members have been read. A caller that cannot wait for them leaves it
	// unset, and must report the minority with a caveat.
	TransfersPending bool

	// MajorityAgreedAt is when a majority of independent members last agreed on
	// the subject of the divergence. Transfers that are known to have happened
	// later do not invalidate that vote. If it is zero, all transfers count.
	MajorityAgreedAt time.Time
}

// An Outcome reports whether a divergence has a majority and, if not, why.
type Outcome uint8

const (
	// VotersUnknown means that the votes could not be counted, because the set of
	// voters is not known.
	VotersUnknown Outcome = iota
	// TransfersPending means that the votes were not counted, because it is not
	// known yet which of them are independent.
	TransfersPending
	// VotesMissing means that no group has a majority, but the voters that did
	// not respond could still give one to a group.
	VotesMissing
	// NoMajority means that no group can reach a majority, as in a tie.
	NoMajority
	// Attributed means that a group of members that agree has a majority of the
	// votes. Voters whose databases originate from the same member, through
	// snapshot transfers, count as one vote.
	Attributed
)

// An Attribution is the result of [Attribute]. It refers to the groups of the
// divergence, and is valid only until they are modified. The zero value has
// neither a majority nor a minority.
type Attribution struct {
	Outcome Outcome

	groups   []Group
	majority int           // index in groups; valid only if Outcome is Attributed
	votes    quorum.Config // the voters and the transfers that were counted
}

// Attribute determines which members of d differ from a majority. Parallax
// reports, drains or proposes to replace a member as divergent only on this
// basis, unless the operator chooses which members to keep.
//
// A group is the majority if it has more than half of the votes of all voters,
// even if they did not respond. Members that are connected by snapshot
// transfers have one vote between them, because a snapshot carries the sender's
// corruption. See "Identifying the divergent member" in
// docs/design/detection.md.
func Attribute(d Divergence, config QuorumConfig) Attribution {
	a := Attribution{groups: d.Groups, votes: config.withoutLaterTransfers()}
	if config.VotersUnknown || len(config.VoterIDs) == 0 {
		a.Outcome = VotersUnknown
		return a
	}
	if config.TransfersPending {
		a.Outcome = TransfersPending
		return a
	}

	groups := make([]quorum.Group, len(d.Groups))
	for i, g := range d.Groups {
		groups[i].Members = g.Members
	}
	switch winner, result := a.votes.Tally(groups...); result {
	case quorum.VoteWon:
		a.Outcome = Attributed
		a.majority = winner
	case quorum.VotePending:
		a.Outcome = VotesMissing
	case quorum.VoteLost:
		a.Outcome = NoMajority
	}
	return a
}

// withoutLaterTransfers returns the voters, and the transfers that may have
// happened before c.MajorityAgreedAt.
func (c QuorumConfig) withoutLaterTransfers() quorum.Config {
	if c.MajorityAgreedAt.IsZero() {
		return c.Config
	}
	isLater := func(t quorum.SnapshotTransfer) bool { return t.NotBefore.After(c.MajorityAgreedAt) }
	return quorum.Config{VoterIDs: c.VoterIDs, Transfers: slices.DeleteFunc(slices.Clone(c.Transfers), isLater)}
}

// MajorityIndex returns the index of the majority in
// [Divergence.AgreeingGroups]. If there is no majority, it returns -1 and
// false.
func (a Attribution) MajorityIndex() (index int, ok bool) {
	if a.Outcome != Attributed {
		return -1, false
	}
	return a.majority, true
}

// Majority returns the IDs of the members of the majority group, including
// learners. It returns nil if there is no majority.
func (a Attribution) Majority() []quorum.MemberID {
	if a.Outcome != Attributed {
		return nil
	}
	return a.groups[a.majority].Members
}

// Minority returns the sorted IDs of the members outside the majority group,
// including learners. It returns nil if there is no majority.
func (a Attribution) Minority() []quorum.MemberID {
	if a.Outcome != Attributed {
		return nil
	}
	var ids []quorum.MemberID
	for i, g := range a.groups {
		if i != a.majority {
			ids = append(ids, g.Members...)
		}
	}
	slices.Sort(ids)
	return ids
}

// SharedVotes returns each set of two or more voters that are in the same group
// and count as one vote, because they are connected by snapshot transfers.
func (a Attribution) SharedVotes() [][]quorum.MemberID {
	var shared [][]quorum.MemberID
	for _, g := range a.groups {
		for _, ids := range a.votes.IndependentVotes(quorum.Group{Members: g.Members}) {
			if len(ids) > 1 {
				shared = append(shared, ids)
			}
		}
	}
	return shared
}

// IsVerifiedBy reports whether there is a majority, and history shows that its
// votes are independent. [Attribute] assumes that a transfer that it does not
// know of has not happened, whereas this method does not count members whose
// snapshot counters are unknown. It also counts every transfer in history,
// regardless of [QuorumConfig.MajorityAgreedAt]. A member may be drained only
// if the majority is verified.
func (a Attribution) IsVerifiedBy(history quorum.TransferHistory) bool {
	return a.Outcome == Attributed && history.IsIndependentMajority(a.Majority(), a.votes.VoterIDs)
}
