// Package quorum decides whether a group of etcd members is a majority of the
// voters. It is the only place where that arithmetic is done.
//
// Members that returned the same data form a [Group]. Package verify uses the
// votes of these groups to attribute a divergence to a minority.
//
// Members that are connected by a [SnapshotTransfer] have copied their data
// from each other, so they count as a single vote.
package quorum

import (
	"slices"
	"time"
)

// A VoteResult is the outcome of [Config.Tally]. It is modeled on the type of
// the same name in etcd's raft library.
type VoteResult uint8

const (
	// VotePending means that the voters that have not responded could still
	// give a group the majority, or that the voters are unknown.
	VotePending VoteResult = iota
	// VoteLost means that no group can reach a majority.
	VoteLost
	// VoteWon means that a group has a majority.
	VoteWon
)

// A Config describes the voters of a cluster and the snapshot transfers that
// make their votes dependent on each other.
type Config struct {
	VoterIDs  []MemberID // empty if the voters are unknown
	Transfers []SnapshotTransfer
}

// A SnapshotTransfer records that etcd replaced the database of member To with
// that of member From, because To was too far behind to replay the log.
//
// The receiver inherits any corruption from the sender, so the two count as one
// vote when they agree. This holds even for keys that are written after the
// transfer, because the result of applying a log entry depends on the state
// that it is applied to.
type SnapshotTransfer struct {
	From, To MemberID
	// The transfer took place between NotBefore and ObservedAt. NotBefore is
	// zero if no lower bound is known.
	NotBefore, ObservedAt time.Time
}

// A TransferHistory holds the known snapshot transfers in a cluster.
type TransferHistory struct {
	// Transfers is complete only for members that are neither in Pending nor in
	// Unavailable.
	Transfers []SnapshotTransfer
	// Pending lists the members whose snapshot counters have not been read yet,
	// or not in time.
	Pending []MemberID
	// Unavailable lists the members whose snapshot counters cannot be read.
	Unavailable []MemberID
}

// IsIndependentMajority reports whether members are known to be a majority of
// voters that did not copy their data from each other. Members whose snapshot
// counters are unknown are not counted.
func (h TransferHistory) IsIndependentMajority(members, voters []MemberID) bool {
	known := slices.DeleteFunc(slices.Clone(members), func(id MemberID) bool {
		return slices.Contains(h.Pending, id) || slices.Contains(h.Unavailable, id)
	})
	_, result := Config{VoterIDs: voters, Transfers: h.Transfers}.Tally(Group{Members: known})
	return result == VoteWon
}

// A Group is a set of members that returned the same data.
type Group struct {
	Members []MemberID // member IDs
}

// IsMajority reports whether n is a majority of total.
func IsMajority(n, total int) bool { return 2*n > total }

// MajoritySize returns the smallest number that is a majority of total.
func MajoritySize(total int) int { return total/2 + 1 }

// HasMajority reports whether members includes more than half of voters. It
// does not take snapshot transfers into account.
func HasMajority(members, voters []MemberID) bool {
	n := 0
	for _, id := range voters {
		if slices.Contains(members, id) {
			n++
		}
	}
	return IsMajority(n, len(voters))
}

// Tally counts the independent votes of each group. If the result is [VoteWon],
// winner is the index of the group that has a majority. Otherwise it is -1.
func (c Config) Tally(groups ...Group) (winner int, result VoteResult) {
	maxVotes, numMissing := 0, len(c.VoterIDs)
	for i, group := range groups {
		votes := c.IndependentVotes(group)
		if IsMajority(len(votes), len(c.VoterIDs)) {
			return i, VoteWon
		}
		maxVotes = max(maxVotes, len(votes))
		numMissing -= len(slices.Concat(votes...))
	}
	if IsMajority(maxVotes+numMissing, len(c.VoterIDs)) || len(c.VoterIDs) == 0 {
		return -1, VotePending
	}
	return -1, VoteLost
}

// IndependentVotes partitions the voters in group into sets that each count as
// one vote, because their databases originate from the same member.
func (c Config) IndependentVotes(group Group) [][]MemberID {
	var votes [][]MemberID
	var counted []MemberID
	for _, id := range c.VoterIDs {
		if !slices.Contains(group.Members, id) || slices.Contains(counted, id) {
			continue
		}
		connected := c.connectedByTransfers(id)
		counted = append(counted, connected...)
		votes = append(votes, slices.DeleteFunc(connected, func(other MemberID) bool {
			return !slices.Contains(group.Members, other) || !slices.Contains(c.VoterIDs, other)
		}))
	}
	return votes
}

// connectedByTransfers returns id and all members that are connected to it by a
// chain of snapshot transfers in either direction.
func (c Config) connectedByTransfers(id MemberID) []MemberID {
	connected := []MemberID{id}
	for i := 0; i < len(connected); i++ {
		for _, t := range c.Transfers {
			for _, edge := range [][2]MemberID{{t.From, t.To}, {t.To, t.From}} {
				if edge[0] == connected[i] && !slices.Contains(connected, edge[1]) {
					connected = append(connected, edge[1])
				}
			}
		}
	}
	return connected
}
