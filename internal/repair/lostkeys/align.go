package lostkeys

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// unmatched marks, in the result of [alignWrites], a write that has no
// counterpart on the other member.
const unmatched = -1

// maxAlignmentCells limits the table with which matchOptimally aligns the
// writes to one key, and thereby its time and memory.
const maxAlignmentCells = 1 << 22

// alignWrites pairs the writes to one key on two members, so that the writes of
// each pair have the same content and the pairs are in the same order on both
// sides. For each of replacedMemberWrites, it returns the index of its
// counterpart in keptMemberWrites, or unmatched.
//
// The order matters because contents repeat. All deletions are alike, and a
// deletion that only one member applied must not be explained by an earlier one
// that both applied.
func alignWrites(replacedMemberWrites, keptMemberWrites database.History) (keptIndexes []int) {
	keptIndexes = slices.Repeat([]int{unmatched}, len(replacedMemberWrites))
	start := 0
	for start < min(len(replacedMemberWrites), len(keptMemberWrites)) &&
		contentHash(replacedMemberWrites[start]) == contentHash(keptMemberWrites[start]) {
		keptIndexes[start] = start
		start++
	}
	if start == len(replacedMemberWrites) || start == len(keptMemberWrites) {
		return keptIndexes
	}

	// Writes whose content the other side does not have cannot be paired. Without
	// them, the rest is usually the same on both sides.
	a := writesWithSharedContent(replacedMemberWrites, keptMemberWrites, start)
	b := writesWithSharedContent(keptMemberWrites, replacedMemberWrites, start)
	for len(a) > 0 && len(b) > 0 && a[0].contentHash == b[0].contentHash {
		keptIndexes[a[0].indexInKeyHistory] = b[0].indexInKeyHistory
		a = a[1:]
		b = b[1:]
	}
	if len(a)*len(b) <= maxAlignmentCells {
		matchOptimally(a, b, keptIndexes)
	} else {
		matchGreedily(a, b, keptIndexes)
	}
	return keptIndexes
}

// A writeMatchCandidate is the content hash of a write (see
// [contentHash]), and the write's position among one member's writes to
// the same key.
type writeMatchCandidate struct {
	contentHash       uint64
	indexInKeyHistory int
}

// writesWithSharedContent returns those of one member's writes to a key whose
// content hash also occurs in the other member's writes to it. It ignores the
// first numAlreadyMatched writes on both sides.
func writesWithSharedContent(
	writes, otherMemberWrites database.History, numAlreadyMatched int,
) []writeMatchCandidate {
	counts := countByContentHash(otherMemberWrites[numAlreadyMatched:])
	var shared []writeMatchCandidate
	for i := numAlreadyMatched; i < len(writes); i++ {
		if counts[contentHash(writes[i])] > 0 {
			shared = append(shared, writeMatchCandidate{contentHash(writes[i]), i})
		}
	}
	return shared
}

func countByContentHash(writes database.History) map[uint64]int {
	counts := map[uint64]int{}
	for _, w := range writes {
		counts[contentHash(w)]++
	}
	return counts
}

// matchOptimally pairs the writes in a and b, which two members made to one
// key. It finds a common subsequence that has as many values as possible, and
// then as many deletions, because two equal values are much more likely than
// two deletions to be the same write. For each pair, it sets keptIndexes at the
// indexInKeyHistory from a to the indexInKeyHistory from b.
func matchOptimally(a, b []writeMatchCandidate, keptIndexes []int) {
	valueScore := int32(min(len(a), len(b)) + 1)
	// scores[i*width+j] is the score of the best common subsequence of a[i:] and
	// b[j:]. One value outscores all deletions together.
	width := len(b) + 1
	scores := make([]int32, (len(a)+1)*width)
	for i := range slices.Backward(a) {
		for j := range slices.Backward(b) {
			switch {
			case a[i].contentHash != b[j].contentHash:
				scores[i*width+j] = max(scores[(i+1)*width+j], scores[i*width+j+1])
			case a[i].contentHash == tombstone:
				scores[i*width+j] = scores[(i+1)*width+j+1] + 1
			default:
				scores[i*width+j] = scores[(i+1)*width+j+1] + valueScore
			}
		}
	}
	for i, j := 0, 0; i < len(a) && j < len(b); {
		switch {
		case a[i].contentHash == b[j].contentHash:
			keptIndexes[a[i].indexInKeyHistory] = b[j].indexInKeyHistory
			i++
			j++
		case scores[(i+1)*width+j] >= scores[i*width+j+1]:
			i++
		default:
			j++
		}
	}
}

// matchGreedily is like [matchOptimally], but takes nearly linear time. The
// common subsequence that it finds may not be the longest, so too many writes
// may be reported as lost, but never too few.
func matchGreedily(replacedMemberWrites, keptMemberWrites []writeMatchCandidate, keptIndexes []int) {
	positions := map[uint64][]int{}
	for _, w := range keptMemberWrites {
		positions[w.contentHash] = append(positions[w.contentHash], w.indexInKeyHistory)
	}
	next := 0
	for _, w := range replacedMemberWrites {
		candidates := positions[w.contentHash]
		if i, _ := slices.BinarySearch(candidates, next); i < len(candidates) {
			keptIndexes[w.indexInKeyHistory] = candidates[i]
			next = candidates[i] + 1
		}
	}
}
