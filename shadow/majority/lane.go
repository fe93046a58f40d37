package majority

// This file keeps one kind of load from starving the verification of another.

import "github.com/etcd-parallax/parallax/shadow/majority/claim"

// A lane is a class of verifications. Each lane has its own limit on concurrent reads, and its own
// [overloadDetector]. A client that lists everything can thus take the protection only from other large
// responses.
type lane int

const (
	smallRecords lane = iota
	largeRecords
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
	smallRecords: 8, largeRecords: 8, suspectRecords: 8, smallWrites: 128, largeWrites: 8,
}

func (l lane) readsBack() bool { return l == smallWrites || l == largeWrites }

// laneOfWrites returns the lane in which writes are read back whose requests have this many bytes.
func laneOfWrites(size int) lane {
	if size > maxSmallBytes {
		return largeWrites
	}
	return smallWrites
}

// laneOfRecords returns the lane in which claims about records are verified.
func laneOfRecords(claims []claim.Claim) lane {
	size := 0
	for _, c := range claims {
		size += c.Size
	}
	if size > maxSmallBytes {
		return largeRecords
	}
	return smallRecords
}
