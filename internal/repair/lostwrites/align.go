package lostwrites

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
)

// unmatched marks, in the result of [alignWrites], a write that has no
// counterpart on the other member.
const unmatched = -1

// maxAlignmentCells limits the table of matchOptimally to about 16 MiB, which is enough for 2,048
// writes to one key on each side. Longer histories fall back to matchGreedily.
const maxAlignmentCells = 1 << 22

// alignWrites matches up the writes to one key on two members, as diff does with lines: matched
// writes have the same content, and are in the same order on both sides. For each element of
// replacedMemberWrites, it returns the index of the match in keptMemberWrites, or unmatched. For
// example, the values a, x, b and a, y, b give [0, unmatched, 2].
//
// Comparing sets would not do, because contents repeat. In particular, all deletions look alike, so
// a deletion that both members applied would hide a later deletion that was lost.
func alignWrites(replacedMemberWrites, keptMemberWrites database.History) (keptIndexes []int) {
	keptIndexes = slices.Repeat([]int{unmatched}, len(replacedMemberWrites))

	// Fast path: match the common prefix. Often that is the whole history.
	start := 0
	for start < min(len(replacedMemberWrites), len(keptMemberWrites)) &&
		contentHash(replacedMemberWrites[start]) == contentHash(keptMemberWrites[start]) {
		keptIndexes[start] = start
		start++
	}
	if start == len(replacedMemberWrites) || start == len(keptMemberWrites) {
		return keptIndexes
	}

	// Drop the writes whose content the other side lacks, since they cannot match. What remains is
	// usually identical, so matching the common prefix again leaves little for the quadratic
	// search.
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

// A writeMatchCandidate is a write that has yet to be matched. It remembers its index in the key's
// full history, because the candidates are a filtered list.
type writeMatchCandidate struct {
	contentHash       uint64
	indexInKeyHistory int
}

// writesWithSharedContent returns the elements of writes whose content also occurs in
// otherMemberWrites. It ignores the first numAlreadyMatched writes on both sides.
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

// matchOptimally matches the replaced member's writes a with the reference's writes b, and records
// the matches in keptIndexes (see [alignWrites]). It takes O(len(a)*len(b)) time and memory.
//
// It computes a weighted longest common subsequence that matches as many values as possible, and
// only then as many deletions. Two equal values are much more likely to be the same write than two
// deletions are.
func matchOptimally(a, b []writeMatchCandidate, keptIndexes []int) {
	// A matched deletion scores 1, and a matched value more than all deletions together.
	valueScore := int32(min(len(a), len(b)) + 1)

	// scores[i*width+j] is the score of the best common subsequence of a[i:] and b[j:].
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

	// Follow the best path through the table.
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

	// Match each write with the first equal write after the previous match.
	next := 0
	for _, w := range replacedMemberWrites {
		candidates := positions[w.contentHash]
		if i, _ := slices.BinarySearch(candidates, next); i < len(candidates) {
			keptIndexes[w.indexInKeyHistory] = candidates[i]
			next = candidates[i] + 1
		}
	}
}
