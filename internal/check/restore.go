package check

import (
	"cmp"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
)

// clusterResetCommands holds the restore command of each Kubernetes
// distribution that manages etcd itself and can restore it with a single
// command. The path of the snapshot file must be appended.
var clusterResetCommands = map[string]string{
	"RKE2": "rke2 server --cluster-reset --cluster-reset-restore-path=",
	"k3s":  "k3s server --cluster-reset --cluster-reset-restore-path=",
}

// suggestRestore makes the runbook's restore procedure the next step.
func (r *run) suggestRestore(reason string) {
	r.report.NextCommand = "parallax runbook restore"
	r.advice = append(r.advice, reason+" For the next steps, run: "+r.report.NextCommand)
}

// addRestoreCommands adds the commands that restore the cluster from f.
func (r *run) addRestoreCommands(f file) {
	if f.entry.Status == report.SnapshotDivergent {
		r.detailf("No restore commands are shown, because restoring %s may not be safe.", f.entry.Name)
		return
	}
	if f.IsCompressed {
		r.detailf("No restore commands are shown, because etcdutl cannot read a compressed file. Extract it first.")
		return
	}
	plan := restore{file: f}
	for _, m := range r.report.Members {
		plan.maxMemberRevision = max(plan.maxMemberRevision, m.Revision)
	}
	var members []*pb.Member
	for _, m := range r.client.View().MemberList() {
		isAtSameAddress := func(other *pb.Member) bool { return slices.Equal(other.GetPeerURLs(), m.GetPeerURLs()) }
		switch kind := r.pass.membership.Kind(quorum.MemberID(m.GetID())); {
		case kind == database.Stale || (kind == database.Duplicate && slices.ContainsFunc(members, isAtSameAddress)):
		case kind == database.PossiblyStale:
			r.detailf("The restore leaves out %s. If it is a real member, add it afterward.", m.GetName())
		case kind == database.RecordedAsLearner:
			members = append(members, &pb.Member{Name: m.GetName(), PeerURLs: m.GetPeerURLs()})
		default:
			members = append(members, m)
		}
	}
	intro, commands, notes := plan.instructions(members, r.client.LocalInstallation(), time.Now())
	r.report.SnapshotCheck.RestoreCommands = commands
	r.advice = append(r.advice, intro)
	for _, command := range commands {
		r.advice = append(r.advice, "  "+command)
	}
	r.advice = append(append(r.advice, notes...), "")
}

// A restore describes the restore of a cluster from a file.
type restore struct {
	file file
	// maxMemberRevision is the highest revision that any member has reported.
	maxMemberRevision int64
}

// instructions returns the commands that restore the snapshot file, with
// the text that precedes and follows them. As in the runbook, the commands assume
// that all members are stopped and their data directories have been moved away.
func (r restore) instructions(
	members []*pb.Member, local config.LocalInstallation, now time.Time,
) (intro string, commands, notes []string) {
	const followRunbook = "To restore the cluster, follow \"parallax runbook restore\". "
	if local.ManagesEtcd() {
		intro = followRunbook + local.Installer + " has its own restore procedure."
		resetCommand := clusterResetCommands[local.Installer]
		// These commands change their working directory.
		absPath, err := filepath.Abs(r.file.entry.Name)
		if resetCommand == "" || !r.file.HasChecksum || err != nil {
			return intro, nil, nil
		}
		return intro + " Run this command on the first server:", []string{resetCommand + escape.ShellWord(absPath)}, nil
	}

	maxRevision, bump := r.revisionBump()
	if bump == 0 {
		return fmt.Sprintf("Do not restore this snapshot. The restored cluster would have to start above "+
			"revision %d, which is too close to the highest revision that etcd supports.", maxRevision), nil, nil
	}
	notes = []string{fmt.Sprintf("These commands create a cluster that starts above revision %d. Generate new "+
		"commands for every restore: reusing them would roll the revision back, and watches would miss events.",
		maxRevision)}

	// A restore makes every member a voter.
	if slices.ContainsFunc(members, (*pb.Member).GetIsLearner) {
		members = slices.DeleteFunc(slices.Clone(members), (*pb.Member).GetIsLearner)
		notes = append(notes, "Learners are not restored. Add them to the new cluster afterward.")
	}
	if local.DataDir == "" {
		notes = append(notes, "Replace DATA_DIR with the member's data directory, which must be empty.")
	} else if len(members) > 1 {
		// If the snapshot is restored to the wrong directory, etcd starts empty.
		notes = append(notes, "The directories were taken from the etcd configuration on this host. "+
			"Make sure that the other hosts use the same paths.")
	}
	intro = followRunbook + "At the restore step, run each command on the host of the member given by --name:"
	return intro, r.etcdutlRestoreCommands(members, local, bump, now), notes
}

// revisionBump returns the highest revision of the members and the file, and a
// value for etcdutl's --bump-revision that makes the restored cluster continue
// above it. bump is 0 if revisions could overflow.
//
// Revisions must not be reused, because a client that watches from a revision
// that the cluster has not reached yet receives no events until it gets there.
func (r restore) revisionBump() (maxRevision, bump int64) {
	const (
		// headroom covers writes until the members are stopped, and members that
		// did not respond.
		headroom = 1_000_000_000
		// maxSafeRevision leaves room for as many revisions again.
		maxSafeRevision = math.MaxInt64 / 2
	)
	maxRevision = max(r.maxMemberRevision, r.file.Revision)
	if maxRevision > maxSafeRevision {
		return maxRevision, 0
	}
	// etcdutl adds the bump to the revision of the newest record.
	return maxRevision, maxRevision - r.file.LastRecordRevision + headroom
}

// etcdutlRestoreCommands returns the etcdutl command to run for each member.
// They cannot overwrite data, because etcdutl rejects a directory that is not
// empty.
func (r restore) etcdutlRestoreCommands(
	members []*pb.Member, local config.LocalInstallation, bump int64, now time.Time,
) []string {
	var initialCluster []string
	for _, m := range members {
		for _, peerURL := range m.GetPeerURLs() {
			initialCluster = append(initialCluster, cmp.Or(m.GetName(), "NAME")+"="+peerURL)
		}
	}
	extraFlags := ""
	if local.WALDir != "" {
		extraFlags = " --wal-dir " + escape.ShellWord(local.WALDir)
	}
	if !r.file.HasChecksum {
		extraFlags += " --skip-hash-check"
	}

	var commands []string
	for _, m := range members {
		commands = append(commands, fmt.Sprintf("etcdutl snapshot restore %s --name %s --initial-cluster %s "+
			"--initial-cluster-token restored-%s"+
			" --initial-advertise-peer-urls %s --data-dir %s --bump-revision %d --mark-compacted%s",
			escape.ShellWord(r.file.entry.Name),
			escape.ShellWord(cmp.Or(m.GetName(), "NAME")),
			escape.ShellWord(strings.Join(initialCluster, ",")),
			now.UTC().Format("20060102-150405"),
			escape.ShellWord(strings.Join(m.GetPeerURLs(), ",")),
			escape.ShellWord(cmp.Or(local.DataDir, "DATA_DIR")),
			bump,
			extraFlags))
	}
	return commands
}
