package advice

import (
	"cmp"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
)

// offerRestore handles a file that the cluster does not match. The cluster may be the
// wrong side.
func (a advisor) offerRestore() report.Step {
	const condition = "If the cluster has lost its data, and the snapshot is right, "
	if len(a.Snapshots) != 1 {
		return read("restore", condition+"restore it.")
	}
	return run(a.restoreCommandsFor(a.Snapshots[0].Name), condition+"print the steps that restore it.")
}

func (a advisor) restoreCommandsFor(path string) string {
	return a.CheckSnapshot + " --restore-commands -- " + escape.ShellWord(path)
}

// restoreSteps replaces the cluster's data with that of the only file.
func (a advisor) restoreSteps(plan *report.Restore) []report.Step {
	file := a.Snapshots[0]
	server, isRancher := a.RancherServer()
	switch {
	case a.HasNotice(report.CodeLoginFailed): // the cluster is running, and has to be saved
		return a.remedySteps(report.CodeLoginFailed)
	case plan.IsCompressed && (!isRancher || !strings.HasSuffix(plan.Path, ".zip")):
		return []report.Step{do("Extract %s, and repeat this command, because etcd cannot restore a compressed file.",
			file.Name)}
	case !isRancher && (strings.HasSuffix(plan.Path, "/member/snap/db") ||
		(a.DataDir != "" && strings.HasPrefix(plan.Path, filepath.Clean(a.DataDir)+"/"))):
		return []report.Step{do("Copy %s out of the data directory, which a restore replaces, and repeat this "+
			"command with the copy.", file.Name)}
	case plan.RevisionBump == 0:
		return []report.Step{do("Do not restore this snapshot. The cluster would have to start above revision %d, "+
			"which is too close to the highest that etcd supports.", plan.MaxRevision)}
	}

	first := "Stop all clients. The restore discards every write that %s lacks."
	if file.Status != report.SnapshotOK {
		first = "The cluster does not confirm %s, so continue only if you know that it has the right data. " +
			"The restore discards every write that it lacks. Stop all clients."
	}
	steps := []report.Step{do(first, file.Name)}
	id := a.CreatedAt.UTC().Format("20060102-150405")
	check := a.Check
	if a.HasNotice(report.CodePermissionDenied) {
		check = a.RootCheck
	}
	if running := a.members(func(m report.Member) bool { return !isDown(m) }); len(running) > 0 {
		steps = append(steps, run(check+" --save=before-restore-"+id,
			"Save the data of %s. Whatever this check finds, continue here once the snapshots are saved.", running))
	}
	for _, m := range a.members(a.named(report.CodeSnapshotTooLarge)) {
		steps = append(steps, run(a.Etcdctl(m.Endpoint, "snapshot", "save", "before-restore-"+id+"-"+m.ID+".db"),
			"Save %s separately, because the check may skip a database of that size.", m.DisplayName()))
	}

	switch {
	case isRancher && file.ChecksumVerified:
		steps = append(steps,
			run(server.StopCommand, "Stop %s on every server.", a.Installer),
			run(server.RestoreCommand+escape.ShellWord(plan.Path),
				`Remove any "server:" from %s, and restore the snapshot on this server.`, server.ConfigFile),
			read("k3s", "Start this server, and join the others again. The revision may go back, so restart every "+
				"agent and controller too."))
	case a.ManagesEtcd():
		steps = append(steps, read("restore", "Use the restore procedure of %s.", a.Installer))
	case len(plan.Members) == 0:
		steps = append(steps, read("restore", "The members are unknown, so fill in the runbook's template."))
	default:
		steps = append(steps, a.etcdutlSteps(plan, "restored-"+id)...)
	}
	return append(steps,
		run(check+" --wait=10m", "Verify the restored cluster, and then restart all clients."))
}

// etcdutlSteps cannot overwrite data, because etcdutl rejects a directory that is not empty.
func (a advisor) etcdutlSteps(plan *report.Restore, token string) []report.Step {
	var initialCluster []string
	for _, m := range plan.Members {
		for _, url := range m.PeerURLs {
			initialCluster = append(initialCluster, m.Name+"="+url)
		}
	}
	flags := fmt.Sprintf("--initial-cluster %s --initial-cluster-token %s --bump-revision %d --mark-compacted",
		escape.ShellWord(strings.Join(initialCluster, ",")), token, plan.RevisionBump)
	if a.WALDir != "" {
		flags += " --wal-dir " + escape.ShellWord(a.WALDir)
	}
	if !a.Snapshots[0].ChecksumVerified {
		flags += " --skip-hash-check"
	}

	steps := []report.Step{read("stop", "Stop all members, and rename their data and WAL directories. Copy %s to "+
		"the same path on each host.", plan.Path)}
	if len(a.Members) == 0 {
		steps[0].Text += " The cluster's revision is unknown, so if it has been restored since this snapshot, add " +
			"its last revision to --bump-revision."
	}
	for i, m := range plan.Members {
		// If the snapshot is restored to the wrong directory, etcd starts empty.
		dir := cmp.Or(a.DataDir, fmt.Sprintf("%s-%d", token, i+1))
		text := "On the host of %s, restore the snapshot, and move %s to the place of the data directory."
		if a.DataDir != "" {
			text = "On the host of %s, make sure that etcd uses %s there too, and restore the snapshot."
		}
		step := run(fmt.Sprintf(
			"etcdutl snapshot restore %s --name %s --initial-advertise-peer-urls %s --data-dir %s %s",
			escape.ShellWord(plan.Path), escape.ShellWord(m.Name), escape.ShellWord(strings.Join(m.PeerURLs, ",")),
			escape.ShellWord(dir), flags), text, m.Name, dir)
		step.Host = m.Name
		steps = append(steps, step)
	}

	start := do("Make etcd's user the owner of each data directory, and start these members. Never reuse these " +
		"commands, because watches miss events if revisions repeat.")
	if len(plan.OmittedMembers) > 0 {
		start.Text += " The restore leaves out " + report.JoinWords(plan.OmittedMembers) +
			", which you can add afterward."
	}
	return append(steps, start)
}
