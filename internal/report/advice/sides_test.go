package advice_test

// This file has what the model's operator does about a majority that may have copied its data.

import (
	"slices"
)

// discardsRightSide reports whether an operator who cannot know better is about to remove a right
// member in favor of a majority that has copied damage.
func (o *operator) discardsRightSide(i int) bool {
	return o.knowsNoFault && o.report.IsMajorityInDoubt() && o.nodes[i].isRight() &&
		o.isMajority(node.isVoter, node.isCopy)
}

// judgeEvidence ends such a run. The rest of it would be the same as if the majority were right. The
// repair saves the member and lists its writes, but its snapshot is complete only if the clients
// have left.
func (o *operator) judgeEvidence(i int) outcome {
	if o.nodes[i].isStopped || slices.Contains(o.drained, i) {
		return keepsWrongMajority
	}
	return losesData
}
