package advice_test

// This file has what the model's operator does about a member that does not respond.

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// A symptom is what the operator sees on trying to start a member.
type symptom int

const (
	starts symptom = iota
	noHost
	noUsableData
	logsBadFlag
)

func namesSection(step report.Step, topic string) bool {
	return step.Command == "parallax runbook "+topic
}

// fixAccess handles the members that run but do not respond. No address cures a stall, so the
// operator gets past a stall only with "parallax runbook replication".
func (o *operator) fixAccess(step report.Step) (isAnyRunning bool) {
	coversStalls := namesSection(step, "replication") || namesSection(step, "clients")
	hidden := o.indexes(node.isHidden)
	for _, i := range hidden {
		cause := o.nodes[i].access
		if (cause == stalled || cause == hung) && !coversStalls {
			continue
		}

		o.nodes[i].access = reachable
		if cause == hung {
			o.stop(i)
			if len(o.report.Differences) == 0 {
				o.start(i)
			}
		}
	}
	return len(hidden) > 0
}

func (o *operator) tryStart(i int) symptom {
	switch n := o.nodes[i]; {
	case n.isGone:
		return noHost
	case n.data == lostData || n.data == noDataYet:
		return noUsableData
	case n.hasBadFlag:
		return logsBadFlag
	}
	o.start(i)
	return starts
}

// startOrFix starts a member as the runbook does, which includes correcting its configuration.
func (o *operator) startOrFix(i int) {
	if o.tryStart(i) == logsBadFlag {
		o.nodes[i].hasBadFlag = false
		o.start(i)
	}
}

// startWithData tries to start the step's member, and then follows "parallax runbook not-starting".
func (o *operator) startWithData(step report.Step) (checksAgain bool) {
	i := o.target(step)
	o.touch(i)
	if n := o.nodes[i]; n.data == noDataYet || !n.isStopped {
		o.end(impossible)
	}

	o.symptoms[i] = o.tryStart(i)
	if !namesSection(step, "not-starting") {
		return false
	}
	switch o.symptoms[i] {
	case logsBadFlag:
		o.startOrFix(i)
	case noUsableData:
		o.isReferred = true // to the section "replace", unless the check prints a repair
		checksAgain, o.readsStatus = o.readsStatus, false
	case noHost:
		o.replaceHost(i)
		checksAgain, o.readsStatus = o.readsStatus || !o.nodes[i].isListed(), false
	}
	return checksAgain
}

// replaceHost follows "parallax runbook host-gone" as far as the cluster allows.
func (o *operator) replaceHost(i int) {
	if o.nodes[i].isListedVoter() {
		if o.isRemovalRefused(i) {
			o.isReferred = true // the refusal names a section
			return
		}
		o.remove(i)
		o.toRejoin = slices.DeleteFunc(o.toRejoin, func(other int) bool { return other == i })
		o.toEnd = append(o.toEnd, i)
	}

	switch n := o.nodes[i]; {
	case n.needsSuccessor():
		o.joinSuccessor(i)
	case !n.isListed() && o.count(node.isListedVoter) < o.numVoters:
		o.nodes[i].isInRepair = false // no check will offer to end the repair, so its file is renamed
	}
}

// joinSuccessor does nothing unless a check shows that all voters respond and agree.
func (o *operator) joinSuccessor(i int) {
	r := o.read(false)
	isUnsoundVoter := func(m report.Member) bool { return m.Role != report.RoleLearner && m.Status != report.MemberOK }
	if len(r.Differences) > 0 || slices.ContainsFunc(r.Members, isUnsoundVoter) {
		return
	}

	for _, other := range o.indexes(node.isLearner) {
		if n := o.nodes[other]; n.isInRepair && !n.isGone {
			if n.awaitsRemoval {
				o.remove(other)
			}
			o.rejoin(other)
		} else {
			o.drop(other)
		}
	}
	o.nodes[i].hasSuccessor = true
	o.nodes = append(o.nodes, node{seat: learner, isStopped: true, data: noDataYet})
	o.join(len(o.nodes) - 1)
}

// findLocalRepair selects the next decision file on this host, because a check shows only one.
func (o *operator) findLocalRepair() {
	for _, i := range o.toEnd {
		if o.localRepair < 0 || !o.nodes[o.localRepair].isInRepair {
			o.localRepair = i
		}
	}
}
