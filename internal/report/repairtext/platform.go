package repairtext

import (
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A Platform is a way of running etcd. Except for PlatformStatefulSet, its values
// are the installer names that package config detects.
type Platform string

// These platforms are known. Any other value is treated as PlatformSystemd.
const (
	// PlatformSystemd also stands for an unknown platform, because the commands
	// on a member's host detect kubeadm and systemd themselves.
	PlatformSystemd     Platform = ""
	PlatformKubeadm     Platform = "kubeadm"
	PlatformK3s         Platform = "k3s"
	PlatformRKE2        Platform = "RKE2"
	PlatformOpenShift   Platform = "OpenShift"
	PlatformKOps        Platform = "kOps"
	PlatformTalos       Platform = "Talos"
	PlatformStatefulSet Platform = "StatefulSet"
)

// A platform supplies the wording that depends on how etcd is run.
type platform interface {
	// instruct adds to out the instructions with which the operator performs step.
	// It is called for every step, after the platform-independent text has been
	// filled in, and may change any field of out.
	instruct(d *planDescriber, step repair.Step, out *report.RepairStep)
	// logLocation returns a clause that tells the operator how to read the etcd
	// log of m, such as `run "journalctl -u etcd" on cp1`.
	logLocation(m repair.Member) string
	// lostKeysCommand returns the command that lists the keys whose values are
	// lost with m, by reading its old data after it has been stopped. The
	// Instruction of the result continues the words "To list the lost keys, run".
	lostKeysCommand(d *planDescriber, m repair.Member) report.LostKeysCommand
	// leftBehind describes the old data directories, volumes and copies that
	// remain after the repair, for the operator to delete later.
	leftBehind(d *planDescriber) (oldDataLocations []string)
}

func platformFor(env Environment) platform {
	if env.Platform == PlatformStatefulSet {
		return statefulSetPlatform{}
	}
	if v, ok := vendors[env.Platform]; ok {
		return v
	}
	return kubeadmOrSystemdPlatform{isKubeadm: env.Platform == PlatformKubeadm}
}

// describeKubeControllersStep returns the instruction for a step that stops or
// starts the Kubernetes controllers, where Parallax has no command for it.
func describeKubeControllersStep(action repair.Action) string {
	if action == repair.ActionStopControllers {
		return "On every control plane node, stop kube-controller-manager and kube-scheduler so that they do not " +
			`restart on their own. See "parallax runbook kubernetes".`
	}
	return "First restart kube-apiserver on one control plane node at a time. Only then start " +
		"kube-controller-manager and kube-scheduler on every node where you stopped them."
}
