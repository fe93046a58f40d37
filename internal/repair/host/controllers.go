package host

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/config"
)

// loadSchedulerAndControllerManager returns this node's static Pods for
// kube-controller-manager and kube-scheduler. They act on the data in etcd by
// themselves, and could therefore delete workloads because of wrong data.
func (h *Host) loadSchedulerAndControllerManager() ([]*staticPod, error) {
	var pods []*staticPod
	for _, component := range []string{"kube-controller-manager", "kube-scheduler"} {
		pod, err := loadStaticPod(h.OS, component)
		if errors.Is(err, errNoManifest) {
			continue
		}
		if err != nil {
			return nil, err
		}
		pods = append(pods, pod)
	}
	if len(pods) == 0 {
		return nil, fmt.Errorf("%w for kube-controller-manager or kube-scheduler in %s. Run the command on a kubeadm "+
			"control plane node; on other platforms, use their own tools", errNoManifest, manifestDir)
	}
	return pods, nil
}

// StopSchedulerAndControllerManager stops kube-controller-manager and
// kube-scheduler on this kubeadm node. It does not use h.Cluster.
func (h *Host) StopSchedulerAndControllerManager(ctx context.Context) error {
	return h.planAndApplyStep(ctx, func(ctx context.Context) (*step, error) {
		pods, err := h.loadSchedulerAndControllerManager()
		if err != nil {
			return nil, err
		}
		s := &step{
			title: "Stop the Kubernetes controllers on this node",
			riskDescription: "Once they are stopped on all control plane nodes, no Pods are scheduled or replaced. " +
				"Running Pods are not affected.",
			rollbackAdvice: "Run: parallax repair start-controllers",
			resultMessage:  "the controllers are stopped on this node, and stay stopped after a reboot.",
			nextStepAdvice: "repeat this on the other control plane nodes. Then " + continueRepair,
		}
		for _, pod := range pods {
			if err := pod.checkManifestMovable(ctx); err != nil {
				return nil, err
			}
			if pod.repairModification != configHeld {
				description := fmt.Sprintf("Move %s to %s/.", pod.kubeletManifestPath(), config.RepairDir)
				s.changes = append(s.changes, plannedChange{description, func(context.Context) error {
					return pod.moveManifestAside()
				}})
			}
		}
		s.await = func(ctx context.Context) (string, error) {
			for _, pod := range pods {
				if err := pod.awaitStopped(ctx); err != nil {
					return "", err
				}
			}
			return s.resultMessage, nil
		}
		return s, nil
	})
}

// StartSchedulerAndControllerManager undoes
// [Host.StopSchedulerAndControllerManager]. It first restarts the node's
// kube-apiserver, whose watch cache may hold data from a divergent member. It
// does not use h.Cluster.
func (h *Host) StartSchedulerAndControllerManager(ctx context.Context) error {
	return h.planAndApplyStep(ctx, h.planStartSchedulerAndControllerManager)
}

func (h *Host) planStartSchedulerAndControllerManager(ctx context.Context) (*step, error) {
	pods, err := h.loadSchedulerAndControllerManager()
	if err != nil {
		return nil, err
	}
	s := &step{
		title:           "Start the Kubernetes controllers on this node",
		riskDescription: "The controllers act on the data that etcd has now.",
		rollbackAdvice:  "Run: parallax repair stop-controllers",
		resultMessage:   "the controllers have been started on this node.",
		nextStepAdvice:  "repeat this on the other control plane nodes, one at a time. Then " + continueRepair,
	}
	for _, pod := range pods {
		if _, err := pod.sandboxIDs(ctx); err != nil {
			return nil, err
		}
		if pod.repairModification == configHeld {
			description := fmt.Sprintf("Move %s back to %s/.", pod.movedAsideManifestPath(), manifestDir)
			s.changes = append(s.changes,
				plannedChange{description, func(context.Context) error { return pod.restoreManifest() }})
		}
	}
	s.await = func(ctx context.Context) (string, error) {
		for _, pod := range pods {
			if err := pod.awaitSandboxes(ctx, "start", func(ids string) bool { return ids != "" }); err != nil {
				return "", err
			}
		}
		return s.resultMessage, removeFilesAndEmptyDir(h.OS, config.RepairDir)
	}
	if len(s.changes) == 0 {
		s.resultMessage += " kube-apiserver was left alone; to restart it, run \"" + restartAPIServerCommand + "\"."
		return s, nil
	}

	container, err := h.restartableAPIServerID(ctx)
	if container == "" {
		s.warnings = append(s.warnings, "Parallax cannot restart kube-apiserver here, because it or the kubelet is "+
			"not running as kubeadm sets it up. If it does run, first restart it with \""+restartAPIServerCommand+
			"\" to clear its cache.")
		return s, err
	}
	s.riskDescription = "This node's API server is briefly unavailable. " + s.riskDescription
	s.changes = slices.Insert(s.changes, 0, plannedChange{
		"Restart kube-apiserver, whose watch cache may hold divergent data.",
		func(ctx context.Context) error { return h.restartAPIServer(ctx, container) },
	})
	return s, nil
}

const (
	apiServerLabel          = "io.kubernetes.container.name=kube-apiserver"
	restartAPIServerCommand = "crictl stop $(crictl ps -q --name kube-apiserver)"
)

func (h *Host) apiServerContainers(ctx context.Context) ([]string, error) {
	ids, err := h.OS.Run(ctx, "crictl", "ps", "-q", "--state", "running", "--label", apiServerLabel)
	return strings.Fields(ids), err
}

// restartableAPIServerID returns the ID of kube-apiserver's container if the
// kubelet can be relied on to replace it, and "" otherwise.
func (h *Host) restartableAPIServerID(ctx context.Context) (containerID string, err error) {
	hasManifest, err := exists(h.OS, manifestDir+"/kube-apiserver.yaml")
	if !hasManifest {
		return "", err
	}
	// An error means that systemd does not run the kubelet, or cannot report its
	// state. Both cases are treated like an inactive kubelet.
	kubelet, _ := readUnitProperties(ctx, h.OS, "kubelet.service")
	if !slices.Contains(kubelet["ActiveState"], "active") {
		return "", nil
	}
	// Require exactly one container. If there are more, the others belong to
	// Kubernetes clusters that are hosted in this one, and must not be restarted
	// by mistake.
	containers, err := h.apiServerContainers(ctx)
	if len(containers) != 1 {
		return "", err
	}
	return containers[0], nil
}

// restartAPIServer stops the container and waits for the kubelet to replace it.
// No file changes, so an interrupt cannot leave kube-apiserver stopped.
func (h *Host) restartAPIServer(ctx context.Context, container string) error {
	if _, err := h.OS.Run(ctx, "crictl", "stop", "--timeout", "30", container); err != nil {
		return err
	}
	err := poll(ctx, stopTimeout, func() (bool, error) {
		containers, err := h.apiServerContainers(ctx)
		return len(containers) > 0 && !slices.Contains(containers, container), err
	})
	if errors.Is(err, errTimeout) {
		return fmt.Errorf("%w: the kubelet did not restart kube-apiserver within %v. To see why, run: "+
			"journalctl -u kubelet -n 50", err, stopTimeout)
	}
	return err
}
