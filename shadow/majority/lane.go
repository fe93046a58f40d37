package majority

// This file keeps one kind of load from starving the verification of another.

import (
	"slices"

	"github.com/etcd-parallax/parallax/shadow/majority/claim"
)

// A lane is a class of verifications. Each lane has its own limit on concurrent reads, and its own
// [overloadDetector]. A client that lists everything can thus take the protection only from other large
// responses.
type lane int

const (
	smallRecords lane = iota
	largeRecords
	// keyCounts is for ranges whose records the checksums have confirmed. It needs no spare voter.
	keyCounts
	// The remaining lanes need no spare voter, and never count as overloaded.
	suspectRecords
	smallWrites
	largeWrites
	numLanes
)

// maxSmallBytes is the size of the largest verification that counts as small.
const maxSmallBytes = 32 << 10

// maxReadsInFlight limits the concurrent reads of each lane on one member. Small writes get far more,
// or peers that are 70 ms away would limit all clients together to about 100 writes a second.
var maxReadsInFlight = [numLanes]int{
	smallRecords: 8, largeRecords: 8, keyCounts: 8, suspectRecords: 8, smallWrites: 128, largeWrites: 8,
}

func (l lane) readsBack() bool { return l == smallWrites || l == largeWrites }

// laneOfWrites returns the lane in which the claims of writes are read back. Their requests have size bytes.
// The deletion of a range is large whatever its request, because counting takes time for each key.
func laneOfWrites(claims []claim.Claim, size int) lane {
	if size > maxSmallBytes || slices.ContainsFunc(claims, func(c claim.Claim) bool { return len(c.End) > 0 }) {
		return largeWrites
	}
	return smallWrites
}

// laneOfRecords returns the lane in which claims about records are verified.
func laneOfRecords(claims []claim.Claim) lane {
	size := 0
	for _, c := range claims {
		if c.Kind == claim.Equality && len(c.End) > 0 && !c.KeysOnly {
			return largeRecords // the response doesn't show how large the values in the range are
		}
		size += c.Size
	}
	if size > maxSmallBytes {
		return largeRecords
	}
	return smallRecords
}
