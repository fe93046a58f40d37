package repair

import (
	"context"

	"github.com/etcd-parallax/parallax/internal/repair/host"
)

// A phase is one step of a command. Every phase is safe to repeat. [repair.titles] says what each
// phase does.
type phase int

const (
	// These are the phases of "repair remove".
	phaseCompareKept phase = iota
	phaseSaveSnapshot
	phaseTestFit
	phaseStopAPIServerUnlessProtected
	phaseSaveTarget
	phaseStopMember
	phaseListLostWrites
	phaseRemoveMember

	// These are the phases of "repair rejoin".
	phasePrepareCluster
	phaseAddLearner
	phaseStartLearner
	phasePromote
	phaseAwaitInstaller
	phaseRestoreConfig

	// This is the phase of "repair undo".
	phaseResume

	// On a kubeadm node, these phases surround a stop or a start of etcd.
	phaseStopAPIServer
	phaseStartAPIServer
	phaseCheckAPIServer
)

// removalFacts is the input of [planRemoval].
type removalFacts struct {
	// target is the member at the repaired address, or the zero value if it has been removed.
	target              member
	local               host.State
	isManual, readsKeys bool

	// isRunning is true if anything accepts connections at the target's address.
	isRunning bool
	// savesTarget is true if the target's snapshot has to be saved too.
	savesTarget bool
	// isAPIServerProtected is true if kube-apiserver's proxy serves it without the target.
	isAPIServerProtected bool
	// hasSnapshot and hasLostWrites say which files an earlier run has written.
	hasSnapshot, hasLostWrites bool
}

// needsStop reports whether the member has yet to be stopped. With --manual, Parallax cannot see
// the host, so it asks for the stop as long as the member is listed.
func (f removalFacts) needsStop() bool {
	return !f.local.IsStopped && (!f.isManual || f.target.isListed())
}

// keepsAPIServer reports whether the node has a kube-apiserver that the removal plans to leave
// running.
func (f removalFacts) keepsAPIServer() bool {
	return f.local.IsAPIServerEnabled && (!f.needsStop() || f.isAPIServerProtected)
}

// losesAPIServer reports whether the node is without kube-apiserver until the repair ends.
func (f removalFacts) losesAPIServer() bool { return f.local.IsStaticPod && !f.keepsAPIServer() }

// planRemoval returns the remaining phases of a removal, in order.
func planRemoval(f removalFacts) (plan []phase) {
	// The kept members are compared exactly once, either here or after the stop. A target that is
	// down may be needed to break a tie, so it is left alone until they are known to agree. A
	// running target is stopped first, because it may be losing writes during the comparison.
	if !f.isRunning {
		plan = append(plan, phaseCompareKept)
	}
	if !f.hasSnapshot {
		plan = append(plan, phaseSaveSnapshot)
	}

	if f.needsStop() {
		// Make sure that the comparison after the stop will fit in memory. With --read-keys, that
		// comparison loads no databases.
		if f.isRunning && !f.readsKeys {
			plan = append(plan, phaseTestFit)
		}
		if f.losesAPIServer() {
			// This includes a kube-apiserver that is already disabled. An interrupted run may have
			// moved its manifest aside without waiting for the Pod to end. On a node without
			// kube-apiserver, the phase does nothing.
			plan = append(plan, phaseStopAPIServer)
		} else if f.keepsAPIServer() {
			plan = append(plan, phaseStopAPIServerUnlessProtected)
		}
		// Save the target as late as possible, so that the snapshot has its clients' last writes. For
		// the same reason, replace the snapshot of an earlier attempt.
		if f.savesTarget {
			plan = append(plan, phaseSaveTarget)
		}
		plan = append(plan, phaseStopMember)
	}

	if f.isRunning {
		plan = append(plan, phaseCompareKept)
	}
	// A target that is still a voter may have run and accepted writes since an earlier attempt
	// listed its lost writes, so list them again.
	if f.target.isVoter() || !f.hasLostWrites {
		plan = append(plan, phaseListLostWrites)
	}
	if f.target.isListed() {
		plan = append(plan, phaseRemoveMember)
	}
	return plan
}

// A rejoinStage says how far the new member has come.
type rejoinStage int

const (
	stageAbsent   rejoinStage = iota // no member is listed at the repaired address
	stageLearner                     // the new member has been added
	stageVoter                       // the new member has been promoted
	stageObsolete                    // a successor has joined at another address, so no member is needed
)

func rejoinStageOf(occupant member, hasAllVoters bool) rejoinStage {
	switch {
	case occupant.isVoter():
		return stageVoter
	case occupant.isListed():
		return stageLearner
	case hasAllVoters:
		return stageObsolete
	}
	return stageAbsent
}

// planRejoin returns the phases that remain of a rejoin, apart from those for kube-apiserver.
// hasInstaller is true if a Kubernetes distribution adds and promotes the member.
func planRejoin(stage rejoinStage, hasInstaller, isManual bool) []phase {
	plan := []phase{phasePrepareCluster}
	switch {
	case stage == stageObsolete:
		return plan
	case stage == stageVoter:
		// Only the configuration remains.
	case hasInstaller:
		plan = append(plan, phaseAwaitInstaller)
	case stage == stageAbsent:
		plan = append(plan, phaseAddLearner, phaseStartLearner, phasePromote)
	case stage == stageLearner:
		plan = append(plan, phaseStartLearner, phasePromote)
	}

	if !isManual {
		plan = append(plan, phaseRestoreConfig)
	}
	return plan
}

// withAPIServer surrounds a plan that starts etcd with the phases for the node's kube-apiserver.
// blocksEtcd is the result of [repair.apiServerBlocksEtcd].
func withAPIServer(plan []phase, local host.State, blocksEtcd bool) []phase {
	if blocksEtcd {
		plan = append([]phase{phaseStopAPIServer}, plan...)
	}

	switch {
	case !local.IsStaticPod:
		return plan
	case local.IsAPIServerEnabled && !blocksEtcd:
		return append(plan, phaseCheckAPIServer)
	}
	return append(plan, phaseStartAPIServer)
}

// titles returns the description of each phase for the operator.
func (r *repair) titles(obs observation) map[phase]string {
	name := r.decision.displayName()
	titles := map[phase]string{
		phaseCompareKept:    "Compare all keys on " + r.kept(obs).String(),
		phaseSaveSnapshot:   "Save a snapshot of a kept member in " + r.Dir,
		phaseTestFit:        "Test that the data fits in memory",
		phaseSaveTarget:     "Save a snapshot of " + name + ", in case the majority is wrong",
		phaseStopMember:     "Stop " + name + " and move its data aside",
		phaseListLostWrites: "List the writes that only " + name + " had",
		phaseRemoveMember:   "Remove " + name + " from the cluster",

		phasePrepareCluster: "Compare all keys on the voters, and disarm obsolete alarms",
		phaseAddLearner:     "Add " + name + " as a learner",
		phaseStartLearner:   "Start " + name + " without its old data",
		phasePromote:        "Compare all keys again, and promote " + name,
		phaseAwaitInstaller: "Wait for you to join " + name + " again, and compare all keys",
		phaseRestoreConfig:  "Restore etcd's original configuration",

		phaseResume: "Start " + name + " with its old data",

		phaseStopAPIServer:  "Stop this node's kube-apiserver",
		phaseStartAPIServer: "Start this node's kube-apiserver",
		phaseCheckAPIServer: "Check that this node's kube-apiserver is ready",
		phaseStopAPIServerUnlessProtected: "Leave this node's kube-apiserver running if its proxy still protects " +
			"it, or else stop it",
	}
	if r.Manual {
		titles[phaseStopMember] = "Wait for you to stop " + name
		titles[phaseStartLearner] = "Wait for you to start " + name + " without its old data"
	}
	if !r.Confirm.AssumeYes {
		titles[phaseRemoveMember] += ", if you answer yes"
	}
	return titles
}

// announce prints the numbered phases of plan. obs must be the observation that plan is based on.
func (r *repair) announce(obs observation, plan []phase) {
	titles := r.titles(obs)
	r.printf("This command will:\n")
	for i, p := range plan {
		r.printf("  %d. %s\n", i+1, titles[p])
	}
}

// runPlan prints the title of each phase and passes the phase to run. It stops at the first error.
func (r *repair) runPlan(ctx context.Context, obs observation, plan []phase, run func(phase) error) error {
	titles := r.titles(obs)
	for i, p := range plan {
		if err := ctx.Err(); err != nil {
			return err
		}
		r.printf("[%d/%d] %s\n", i+1, len(plan), titles[p])
		if err := run(p); err != nil {
			return err
		}
	}
	return nil
}
