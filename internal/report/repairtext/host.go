package repairtext

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// kubeadmOrSystemdPlatform is the [platform] for etcd that is run by kubeadm or
// systemd. The operator performs the steps on a member's host by running
// "parallax repair" subcommands there.
type kubeadmOrSystemdPlatform struct {
	// isKubeadm is false for systemd, and if the platform is unknown.
	isKubeadm bool
}

// hostSubcommands maps the actions that are performed on a member's host to the
// subcommands of "parallax repair".
var hostSubcommands = map[repair.Action]string{
	repair.ActionInspectDataDir: "inspect-member",
	repair.ActionBackUpDataDir:  "back-up-member",
	repair.ActionStop:           "stop-member",
	repair.ActionStart:          "start-member",
	repair.ActionStartLearner:   "rejoin-member",
	repair.ActionRestoreConfig:  "restore-config",
}

func (p kubeadmOrSystemdPlatform) instruct(d *planDescriber, step repair.Step, out *report.RepairStep) {
	if step.Action == repair.ActionStopControllers || step.Action == repair.ActionStartControllers {
		p.addKubeControllerInstructions(d, step, out)
		return
	}
	subcommand, ok := hostSubcommands[step.Action]
	if !ok {
		return
	}

	m := d.stepMember(step)
	args := "repair " + subcommand
	if step.Action != repair.ActionRestoreConfig {
		args += " --id " + m.ID.String()
	}
	if step.SkipCorruptCheck {
		args += " --skip-corrupt-check"
	}
	if step.AllowsQuorumLoss {
		args += " --allow-quorum-loss"
	}
	out.Host = hostname(m.PeerURL)
	out.Instruction = "On " + nameAndHost(m) + ", as root:"
	out.Command = d.commandForMemberHost(m, args)
	out.Prerequisite = d.describeFilesToCopy(step)

	switch step.Action {
	case repair.ActionBackUpDataDir:
		// This subcommand does not connect to etcd, so it needs no connection
		// flags.
		out.Command = "parallax " + args
	case repair.ActionStop:
		if !step.PausesWrites && !step.AllowsQuorumLoss {
			out.LostKeysCommand = p.lostKeysCommand(d, m).Command
		}
		if step.IsReversible {
			out.UndoInstructions = "Until " + d.laterRemovalClause(step) + ": the command that stop-member prints."
		}
		if p.isKubeadm && step.Reason != repair.ReasonRebootstrapped {
			out.RiskDescription += " The kube-apiserver on " + displayName(m) + " is unavailable until the promotion."
		}
	case repair.ActionRestoreConfig:
		if !p.isKubeadm {
			out.Reason = d.expandPlaceholders(
				"If etcd is a kubeadm static Pod on {member}, an earlier step changed its "+
					"manifest. If it is a systemd unit, there is nothing to undo: skip the command and confirm the "+
					"step.", step)
		}
	case repair.ActionInspectDataDir:
		option := "systemd.mask=etcd.service (with kubeadm, systemd.mask=kubelet.service)"
		if p.isKubeadm {
			option = "systemd.mask=kubelet.service"
		}
		out.Notes = append(out.Notes, "If the host is powered off, boot it with the kernel option "+option+
			", so that etcd does not start. After the command, reboot without that option.")
	}
	if step.SkipCorruptCheck {
		out.Notes = append(out.Notes, "The command lists its temporary changes to etcd's configuration first.")
	}
	note := formatRequiredDiskSpace("This needs about %s of free space on etcd's disk.", step)
	if note != "" && !step.HasWarning(repair.WarningAlreadyRequested) {
		out.Notes = append(out.Notes, note)
	}
}

// addKubeControllerInstructions adds to out the instructions for a step that
// stops or starts kube-controller-manager and kube-scheduler.
func (p kubeadmOrSystemdPlatform) addKubeControllerInstructions(
	d *planDescriber, step repair.Step, out *report.RepairStep,
) {
	command, instruction := "parallax repair stop-controllers", "On every control plane node, as root:"
	if step.Action == repair.ActionStartControllers {
		command = "parallax repair start-controllers"
		instruction = "On every control plane node, one at a time, as root:"
		if names := d.replacedNames(); names != "" {
			instruction = "On every control plane node, one at a time and beginning with " + names + ", as root:"
		}
	}
	if !p.isKubeadm {
		out.Instruction = fmt.Sprintf("%s With kubeadm, run %q as root on each node. If no Kubernetes control "+
			"plane uses this etcd cluster, do nothing, and only confirm the step.",
			describeKubeControllersStep(step.Action), command)
		return
	}
	out.Instruction, out.Command = instruction, command
	if step.Action == repair.ActionStopControllers {
		out.UndoInstructions = `Run "parallax repair start-controllers" on the same nodes.`
		out.Prerequisite = "Each node needs this parallax binary. Use scp to copy it to those that lack it."
		return
	}
	out.Description = "On each control plane node in turn, restart kube-apiserver and start the controllers"
	out.Notes = slices.Insert(out.Notes, 0, "The command does both. That is safe, because the controllers use "+
		"the kube-apiserver of their own node.")
}

// describeFilesToCopy tells the operator to copy the parallax binary and any
// credential files to the host of the step's member. It returns "" if an
// earlier step on that host has already said so.
func (d *planDescriber) describeFilesToCopy(step repair.Step) string {
	if slices.ContainsFunc(d.plan.CompletedSteps, func(earlier repair.Step) bool {
		return hostSubcommands[earlier.Action] != "" && earlier.PeerURL == step.PeerURL
	}) {
		return ""
	}
	name := displayName(d.stepMember(step))
	if len(d.env.CredentialFiles) == 0 {
		return name + " needs this parallax binary. If it is missing, use scp to copy it to /usr/local/bin there."
	}
	if step.Action == repair.ActionBackUpDataDir {
		return name + " needs this parallax binary, and later " + report.JoinWords(d.env.CredentialFiles) +
			". Use scp for any that it lacks."
	}
	return name + " needs this parallax binary and the files named in the command. Use scp for any that it lacks."
}

// commandForMemberHost returns a parallax command line with the given args, to
// be run on the host of target. The command connects to the reachable members
// whose data the repair keeps, or else to any other member.
func (d *planDescriber) commandForMemberHost(target repair.Member, args string) string {
	var kept, others, all []string
	for _, m := range d.state.Members {
		if m.ClientURL == "" {
			continue
		}
		all = append(all, m.ClientURL)
		// On another host, a loopback address would lead to the target itself.
		isLocalOnly := isLoopback(hostname(m.ClientURL)) && !isLoopback(hostname(target.PeerURL))
		if m.PeerURL == target.PeerURL || isLocalOnly {
			continue
		}
		others = append(others, m.ClientURL)
		if m.Reachable && slices.Contains(d.plan.Keep, m.ID) {
			kept = append(kept, m.ClientURL)
		}
	}
	switch {
	case len(kept) > 0:
		return d.env.PortableCommand(kept, args)
	case len(others) > 0:
		return d.env.PortableCommand(others, args)
	}
	return d.env.PortableCommand(all, args)
}

func isLoopback(host string) bool {
	addr, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && addr.IsLoopback()
}

// staticPodLog tells the operator where to find the log of an etcd static Pod.
const staticPodLog = "read /var/log/pods/kube-system_etcd-*/etcd/*.log"

func (p kubeadmOrSystemdPlatform) logLocation(m repair.Member) string {
	if p.isKubeadm {
		return staticPodLog + " on " + nameAndHost(m)
	}
	return `run "journalctl -u etcd" on ` + nameAndHost(m) + ", or with kubeadm, " + staticPodLog + " there"
}

func (kubeadmOrSystemdPlatform) lostKeysCommand(d *planDescriber, m repair.Member) report.LostKeysCommand {
	return report.LostKeysCommand{
		Instruction: "on " + nameAndHost(m) + ", as root:",
		RunOnHost:   hostname(m.PeerURL),
		Command:     d.commandForMemberHost(m, "repair lost-keys"+d.lostKeysFlags(m)),
	}
}

func (kubeadmOrSystemdPlatform) leftBehind(d *planDescriber) (oldDataLocations []string) {
	var items []string
	for _, id := range d.state.Progress.MembersToReplace {
		m := d.member(id)
		item := fmt.Sprintf("On %s: member.%s in etcd's data directory", nameAndHost(m), id)
		switch {
		case d.wasStoppedByRepair(m):
			items = append(items, item+", and any separate WAL directory with that suffix")
		case !d.hasLostDataDir(m):
			items = append(items, item+", if the old data was still there")
		}
	}
	for _, step := range d.plan.CompletedSteps {
		if step.Action != repair.ActionStart && step.Action != repair.ActionBackUpDataDir {
			continue
		}
		item := fmt.Sprintf("On %s: copy.%s in etcd's data directory", nameAndHost(d.stepMember(step)), step.Member)
		if !slices.Contains(items, item) {
			items = append(items, item)
		}
	}
	return items
}
