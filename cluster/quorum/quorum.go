// Package quorum decides whether a group of etcd members is a majority of the
// voters. It is the only place where that arithmetic is done.
package quorum

import (
	"slices"
)

// A SnapshotTransfer records that etcd replaced the database of member To with
// that of member From, because To was too far behind to replay the log. The
// receiver inherits any corruption from the sender.
type SnapshotTransfer struct {
	From, To MemberID
}

// TransferWithin returns the first of the transfers whose sender and receiver
// are both among members, or false if there is none. A majority with such a
// transfer is reported like any other, but a repair does not rely on it.
func TransferWithin(members []MemberID, transfers []SnapshotTransfer) (SnapshotTransfer, bool) {
	for _, t := range transfers {
		if slices.Contains(members, t.From) && slices.Contains(members, t.To) {
			return t, true
		}
	}
	return SnapshotTransfer{}, false
}

// IsMajority reports whether n is a majority of total.
func IsMajority(n, total int) bool { return 2*n > total }

// MajoritySize returns the smallest number that is a majority of total.
func MajoritySize(total int) int { return total/2 + 1 }

// HasMajority reports whether members includes more than half of voters.
func HasMajority(members, voters []MemberID) bool {
	n := 0
	for _, id := range voters {
		if slices.Contains(members, id) {
			n++
		}
	}
	return IsMajority(n, len(voters))
}
