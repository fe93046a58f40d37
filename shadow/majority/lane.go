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
	numLanes
)

// maxSmallBytes is the size of the largest verification that counts as small.
const maxSmallBytes = 32 << 10

// maxReadsInFlight limits the concurrent reads of each lane on one member.
var maxReadsInFlight = [numLanes]int{smallRecords: 8, largeRecords: 8}

// laneOfRecords returns the lane in which claims about records are verified.
func laneOfRecords(claims []claim.Claim) lane {
	if sizeOf(claims) > maxSmallBytes {
		return largeRecords
	}
	return smallRecords
}

func sizeOf(claims []claim.Claim) (bytes int) {
	for _, c := range claims {
		bytes += c.Size
	}
	return bytes
}
