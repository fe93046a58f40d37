// Package quorum defines etcd member IDs, and decides whether a group of members is a majority of
// the voters. Other packages call it instead of repeating the arithmetic.
package quorum

import (
	"slices"
)

// A SnapshotTransfer records that member From sent a raft snapshot to member To, which was too far
// behind to catch up from the log. The snapshot replaces the receiver's database, so the receiver
// inherits any corruption from the sender.
type SnapshotTransfer struct {
	From, To MemberID
}

// TransferWithin returns the first transfer whose sender and receiver are both in members, or false
// if there is none. Such a transfer weakens a majority as evidence: the two members may agree only
// because one copied the other's damaged database.
func TransferWithin(members []MemberID, transfers []SnapshotTransfer) (SnapshotTransfer, bool) {
	for _, t := range transfers {
		if slices.Contains(members, t.From) && slices.Contains(members, t.To) {
			return t, true
		}
	}
	return SnapshotTransfer{}, false
}

// IsMajority reports whether n is more than half of total. A tie, such as 2 of 4, is not a
// majority, and neither is 0 of 0.
func IsMajority(n, total int) bool { return 2*n > total }

// MajoritySize returns the smallest majority of total: 2 of 3, 3 of 4, 3 of 5, and so on.
func MajoritySize(total int) int { return total/2 + 1 }

// HasMajority reports whether members includes more than half of voters. Duplicates and non-voters
// in members are ignored, but voters must not contain duplicates. If voters is empty, the result is
// false.
func HasMajority[ID ~uint64](members, voters []ID) bool {
	return IsMajority(CountVoters(members, voters), len(voters))
}

// CountVoters returns the number of voters that are in members.
func CountVoters[ID ~uint64](members, voters []ID) int {
	n := 0
	for _, id := range voters {
		if slices.Contains(members, id) {
			n++
		}
	}
	return n
}
