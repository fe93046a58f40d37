package repair

// A KubeControllerShutdownPhase records whether a repair has stopped or
// restarted the Kubernetes controllers (kube-controller-manager and
// kube-scheduler). The zero value means that the repair has not touched them.
type KubeControllerShutdownPhase string

const (
	// ControllersStopRequested means that the operator has been instructed to
	// stop the controllers, so that they may be stopped on some nodes.
	ControllersStopRequested KubeControllerShutdownPhase = "stop_requested"
	// ControllersStopped means that the operator has confirmed the stop.
	ControllersStopped KubeControllerShutdownPhase = "stopped"
	// ControllersStartRequested means that the operator has been instructed to
	// start the controllers, so that they may be running on some nodes.
	ControllersStartRequested KubeControllerShutdownPhase = "start_requested"
	// ControllersRestarted means that the operator has confirmed the start.
	ControllersRestarted KubeControllerShutdownPhase = "restarted"
)

// MightStillBeStopped reports whether the repair may have stopped the
// controllers on any node without starting them again.
func (c KubeControllerShutdownPhase) MightStillBeStopped() bool {
	return c != "" && c != ControllersRestarted
}

// updateNeedToStopKubeControllers records the observations that decide whether
// the Kubernetes controllers have to be stopped. If another member diverges
// after the operator was instructed to start the controllers again, they have
// to be stopped a second time.
func (s *ClusterState) updateNeedToStopKubeControllers() {
	p := &s.Progress
	p.HasKubernetesData = p.HasKubernetesData || s.HasKubernetesData
	p.DivergenceSeen = p.DivergenceSeen || len(s.Divergences) > 0 || len(s.Rebootstrapped) > 0

	mayHaveRestarted := p.KubeControllerShutdown == ControllersStartRequested ||
		p.KubeControllerShutdown == ControllersRestarted
	if mayHaveRestarted && (s.hasMember(s.isReplaced) || s.hasUnresolvedDivergence()) {
		p.KubeControllerShutdown = ControllersStopRequested
	}
}

// stopKubeControllers proposes to stop the Kubernetes controllers, which delete
// and evict objects according to the data that they read. The step takes
// minutes on several hosts, so stopping a divergent member and regaining quorum
// come first. It does precede the operator's decision about which members to
// keep, which can take hours.
func (s *ClusterState) stopKubeControllers() *Step {
	p := &s.Progress
	if !p.HasKubernetesData || !p.DivergenceSeen || s.InStatefulSet {
		return nil
	}
	if p.KubeControllerShutdown != "" && p.KubeControllerShutdown != ControllersStopRequested {
		return nil
	}

	isDue := len(p.MembersToReplace) > 0 && s.stopReplaced() == nil && s.reachableKeptHaveQuorum()
	if s.hasUnresolvedDivergence() {
		stopAwaitsScan := s.stopReplaced() != nil && s.requestFullScan() != nil
		isDue = !stopAwaitsScan && s.startToRegainLeader() == nil
	}
	if !isDue {
		return nil
	}
	return &Step{Action: ActionStopControllers, Reason: ReasonControllersRunning}
}

// startKubeControllers proposes to restart every kube-apiserver, which discards
// any divergent data in its cache, and then to start the Kubernetes
// controllers. It is the last of [repairRules], so that the controllers return
// to a cluster that is completely repaired.
func (s *ClusterState) startKubeControllers() *Step {
	if !s.Progress.KubeControllerShutdown.MightStillBeStopped() {
		return nil
	}
	return &Step{Action: ActionStartControllers, Reason: ReasonControllersStopped}
}
