package advice

import (
	"cmp"
	"fmt"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// This file builds the command lines and arguments that several kinds of steps share.

// runbook returns the command that prints a section of the runbook.
func runbook(topic string) string { return "parallax runbook " + topic }

// etcdctlOrRunbook returns an etcdctl command that is sent to m. If etcdctl cannot connect the way
// Parallax does, it falls back to a section of the runbook.
func (a advisor) etcdctlOrRunbook(topic string, m report.Member, args ...string) string {
	return cmp.Or(a.install.Etcdctl(m.Endpoint, args...), runbook(topic))
}

// privilegedCheckCommand returns a "parallax check" command line for an etcd user that may take
// snapshots.
func (a advisor) privilegedCheckCommand() string {
	if a.report.HasNotice(report.CodePermissionDenied) {
		return a.install.RootCheck
	}
	return a.install.Check
}

// saveCommand returns a command that saves a snapshot of each member in dir. Unlike "etcdctl
// snapshot save", it verifies which member responds, which matters if an endpoint is a proxy.
func (a advisor) saveCommand(dir string) string {
	return a.privilegedCheckCommand() + " --save=" + dir
}

// savedPath returns the path at which "check --save=dir" stores the snapshot of m.
func savedPath(dir string, m report.Member) string {
	return dir + "/" + report.SnapshotFileName(m.Name, m.ID)
}

// lostWritesCommand returns a command that lists the writes that the snapshot at discardedPath has
// and the snapshot at keptPath lacks. keptMember identifies a member that has the kept data.
func (a advisor) lostWritesCommand(discardedPath, keptPath, keptMember string) string {
	return fmt.Sprintf("%s --file=%s --snapshot=%s --keep=%s --save-values=%s", a.install.ListLostWrites,
		escape.ShellWord(discardedPath), escape.ShellWord(keptPath), escape.ShellWord(keptMember),
		escape.ShellWord(discardedPath+".lost.jsonl"))
}

func (a advisor) restoreCommandsFor(path string) string {
	return a.install.CheckSnapshot + " --restore-commands -- " + escape.ShellWord(path)
}

// nameOrID returns the value that identifies m in --member or --keep. It prefers the name, but uses
// the ID if the name is ambiguous or not plain. For example, every member that was started without
// --name is called "default".
func (a advisor) nameOrID(m report.Member) string {
	namesakes := a.members(func(other report.Member) bool { return other.Name == m.Name || other.ID == m.Name })
	if len(namesakes) > 1 || !IsPlain(m.Name) {
		return m.ID
	}
	return m.Name
}

// timestamp returns a suffix that makes directory names and cluster tokens unique. It uses the
// report's time, so that the same report always yields the same steps.
func (a advisor) timestamp() string { return a.report.CreatedAt.UTC().Format("20060102-150405") }
