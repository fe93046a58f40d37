package repairtext

import (
	"fmt"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A vendorManagedPlatform is a Kubernetes distribution that starts and stops
// etcd itself. Parallax has no commands for it, so a step says what has to be
// achieved and links to the vendor's documentation.
type vendorManagedPlatform struct {
	name Platform
	// replaceMemberDocURL documents how to replace a member, or how to join a
	// server if the vendor has no such procedure.
	replaceMemberDocURL string
	// etcdLogLocation says where etcd's log is, without naming the host.
	etcdLogLocation string
}

const (
	talosDocs      = "https://docs.siderolabs.com/talos/v1.13/"
	talosBackupURL = talosDocs + "build-and-extend-talos/cluster-operations-and-maintenance/disaster-recovery"
)

// vendors holds the Kubernetes distributions that manage etcd themselves.
var vendors = map[Platform]vendorManagedPlatform{
	PlatformK3s:  {PlatformK3s, "https://docs.k3s.io/datastore/ha-embedded", `run "journalctl -u k3s" on`},
	PlatformRKE2: {PlatformRKE2, "https://docs.rke2.io/install/ha", staticPodLog + " on"},
	PlatformOpenShift: {
		PlatformOpenShift,
		"https://docs.openshift.com/container-platform/4.17/backup_and_restore/control_plane_backup_and_restore/" +
			"replacing-unhealthy-etcd-member.html",
		"read /var/log/pods/openshift-etcd_etcd-*/etcd/*.log on",
	},
	PlatformKOps: {
		PlatformKOps, "https://kops.sigs.k8s.io/operations/etcd_administration/",
		"read /var/log/etcd.log or /var/log/etcd-events.log on",
	},
	PlatformTalos: {
		PlatformTalos, talosDocs + "deploy-and-manage-workloads/scaling-down", `run "talosctl logs etcd" against`,
	},
}

// vendorTasks says, for each action, what the operator has to achieve on a
// member's host with the tools of the Kubernetes distribution.
var vendorTasks = map[repair.Action]string{
	repair.ActionInspectDataDir: "keep etcd stopped and copy its database file (member/snap/db). Then compare " +
		`the copy with the running members by running "parallax check-snapshot FILE" with --endpoints.`,
	repair.ActionBackUpDataDir: "keep etcd stopped, and copy its data directory.",
	repair.ActionStop: "stop etcd so that it does not restart on its own, and move its data directory aside. " +
		"Do not delete it.",
	repair.ActionStart:         "copy etcd's data directory, and then start etcd with its existing data.",
	repair.ActionStartLearner:  "make etcd rejoin the existing cluster with an empty data directory.",
	repair.ActionRestoreConfig: "undo any change that you made to etcd's configuration for this repair.",
}

func (v vendorManagedPlatform) instruct(d *planDescriber, step repair.Step, out *report.RepairStep) {
	switch {
	case step.Action == repair.ActionStopControllers && v.name == PlatformK3s:
		out.Instruction = "On k3s, skip this step. The controllers run in the same process as etcd, so stopping " +
			"them would stop etcd too."
		return
	case step.Action == repair.ActionStartControllers && v.name == PlatformK3s:
		out.Instruction = "Restart k3s on one server at a time. That also restarts its etcd member, so wait until " +
			"the server is ready before you continue with the next one."
		return
	case step.Action == repair.ActionStopControllers || step.Action == repair.ActionStartControllers:
		out.Instruction = describeKubeControllersStep(step.Action)
		return
	case step.Action == repair.ActionRestore:
		out.Instruction = `Parallax does not perform this step. Follow "parallax runbook restore-distribution".`
		return
	}

	task := vendorTasks[step.Action]
	out.VendorDocsURL = v.replaceMemberDocURL
	if v.name == PlatformTalos {
		task = adaptToTalos(step, task, out)
	}
	if task == "" {
		out.VendorDocsURL = ""
		return
	}

	m := d.stepMember(step)
	out.PerformedByParallax = false
	out.Host = hostname(m.PeerURL)
	out.Instruction = fmt.Sprintf("%[1]s manages etcd, so use the tools of %[1]s. On %[2]s, %[3]s",
		v.name, nameAndHost(m), task)
	switch {
	case step.Action == repair.ActionStop && step.IsReversible && v.name != PlatformTalos:
		out.UndoInstructions = "Until " + d.laterRemovalClause(step) + ": move the directory back, and start etcd."
	case step.Action == repair.ActionStart && step.SkipCorruptCheck:
		out.RiskDescription = "etcd's startup corruption check refuses to start a member while members differ. If " +
			"it is enabled, disable it for this start."
	case step.Action == repair.ActionStartLearner && (v.name == PlatformK3s || v.name == PlatformRKE2):
		out.Warnings = append(out.Warnings, `The "server" option of this node must name another server. `+
			"Otherwise, the node starts a new, empty cluster.")
	case step.Action == repair.ActionRestoreConfig:
		out.RiskDescription = "etcd may have to restart. " + d.restartRisk(step)
		out.VendorDocsURL = ""
	}
}

// adaptToTalos returns the variant of genericInstruction (an entry of
// vendorTasks) for a Talos node, which has no shell, and adjusts the warnings
// and the link in out. Talos replaces a member by erasing the node, so only the
// steps that replace a member may link to that procedure.
func adaptToTalos(step repair.Step, genericInstruction string, out *report.RepairStep) (talosInstruction string) {
	switch step.Action {
	case repair.ActionStop:
		out.UndoInstructions = "None. The vendor's procedure ERASES THE NODE'S DISKS."
		return "copy etcd's database file to another host first. Then remove the node from the cluster."
	case repair.ActionStartLearner:
		out.DataLossDescription = noDataLoss
		return "wait for the node that you have reset to start etcd and rejoin the cluster."
	case repair.ActionAddLearner:
		out.DataLossDescription = "The vendor's procedure ERASES THE NODE'S DISKS. Copy etcd's database file first."
		return "reset the node if you have not done so, and let it rejoin the cluster. Do this only after " +
			"every divergent member has been removed."
	case repair.ActionInspectDataDir, repair.ActionBackUpDataDir, repair.ActionStart:
		out.Warnings = append(out.Warnings, "Do not reset this node, because the repair needs its data.")
		out.VendorDocsURL = talosBackupURL
	}
	return genericInstruction
}

func (v vendorManagedPlatform) logLocation(m repair.Member) string {
	return v.etcdLogLocation + " " + nameAndHost(m)
}

func (vendorManagedPlatform) lostKeysCommand(_ *planDescriber, m repair.Member) report.LostKeysCommand {
	return report.LostKeysCommand{
		Instruction: `"parallax repair lost-keys --file FILE" with --endpoints, where FILE is the old database ` +
			"(member/snap/db) of " + nameAndHost(m) + ".",
		RunOnHost: hostname(m.PeerURL),
	}
}

func (vendorManagedPlatform) leftBehind(d *planDescriber) (oldDataLocations []string) {
	if len(d.state.Progress.MembersToReplace) == 0 {
		return nil
	}
	return []string{"The old data of " + d.replacedNames() + ", and any other copies, where you put them"}
}
