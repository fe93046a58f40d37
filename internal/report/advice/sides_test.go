package advice_test

// This file has what the model's operator does about a majority that may have copied its data.

import (
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
)

// handicaps make it harder for an operator to keep the right data.
type handicaps struct {
	// knowsNoFault means that the operator cannot date a raft snapshot, and knows of no fault on
	// its sender, even if the snapshot has copied damage.
	knowsNoFault bool
	// hasFullDisk makes every "check --save" fail.
	hasFullDisk bool
}

// evidence records what the operator has done to preserve the members that a repair discards.
type evidence struct {
	// drained lists the members without clients, saved lists the members with a copy that has all
	// their writes, and listed lists the members whose lost writes the steps go on to list.
	drained, saved, listed []int
	// mayContinue is true if the output of the last save has told the operator to continue.
	mayContinue bool
}

// save runs "parallax check --save". The operator believes its steps, and does not look at the files.
func (o *operator) save() {
	e := &o.evidence
	f := o.check()
	manual(config.InstallerTalos, "")(f) // the worst case, in which the repair itself lists no writes
	for _, step := range f.steps() {
		if step.Action == report.ActionListLostWrites {
			e.listed = append(e.listed, o.target(step))
		}
	}

	f.SavedDir = "evidence"
	for _, i := range o.indexes(func(n node) bool { return n.data != noDataYet }) {
		if o.hasFullDisk || !o.nodes[i].responds() {
			reasonFor(memberID(i).String(), report.CodeSaveFailed)(f)
		} else if slices.Contains(e.drained, i) {
			e.saved = append(e.saved, i)
		}
	}

	e.mayContinue = false
	for _, step := range f.steps() {
		switch {
		case step.Action == report.ActionRemove || step.Action == report.ActionRepair:
			e.mayContinue = true
		case step.Command == "parallax runbook evidence":
			o.copyDataDirectory(step)
		}
	}
}

// copyDataDirectory follows a step that offers a copy in place of a member's snapshot.
func (o *operator) copyDataDirectory(step report.Step) {
	e := &o.evidence
	for _, i := range o.indexes(func(n node) bool { return n.data != lostData }) {
		if strings.HasPrefix(step.Text, "If m"+memberID(i).String()+" ") {
			o.stop(i)
			// This operator knows the data directory, from which a repair lists the writes.
			e.saved, e.listed = append(e.saved, i), append(e.listed, i)
			e.mayContinue = strings.Contains(step.Text, "continue after the step")
		}
	}
}

// discardsRightSide reports whether an operator who cannot know better is about to remove a right
// member in favor of a majority that has copied damage.
func (o *operator) discardsRightSide(i int) bool {
	return o.knowsNoFault && o.report.IsMajorityInDoubt() && o.nodes[i].isRight() &&
		o.isMajority(node.isVoter, node.isCopy)
}

// judgeEvidence ends such a run. The rest of it would be the same as if the majority were right.
func (o *operator) judgeEvidence(i int) outcome {
	e := o.evidence
	if slices.Contains(e.saved, i) && slices.Contains(e.listed, i) {
		return keepsWrongMajority
	}
	return losesData
}
