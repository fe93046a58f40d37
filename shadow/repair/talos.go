package repair

import (
	"fmt"
	"strings"
)

// Talos is the installer whose machines have no shell.
const Talos = "Talos"

// talos is a step as Talos has it done; "": as everywhere else. Nothing there looks whether the member lives on that
// machine, and nothing can be set aside. So what changes a machine is a comment, for people to take out of it.
//
// It was read, and not run: Talos' page "Disaster Recovery", and siderolabs/talos
// internal/app/machined/pkg/system/services/etcd.go and internal/pkg/etcd/etcd.go.
func (f *Facts) talos(s Step, sh Shell, urls []string) string {
	host := hostOf(s.PeerURL)
	if !initial.MatchString(host) {
		host = "NODE"
	}
	talosctl := "talosctl --nodes " + sh.Quote(host) + " "
	copied := func(to string) string { return talosctl + "copy " + sh.DataDir + "/member " + to }
	const off = "# Is the machine off? Talos starts etcd at each boot: copy that folder with a rescue system."
	beforeStart := copied(fmt.Sprintf("copy.%s.%d", s.Member, f.starts(s.Member)+1))
	var lines []string
	switch s.Kind {
	case Ask:
		to := "file." + s.Member.String()
		lines = []string{off, copied(to) + " && " + sh.Check(urls, to+"/snap/db")}
	case Prepare:
		lines = []string{off, beforeStart}
	case Stop:
		lines = []string{
			"# Talos cannot keep etcd stopped. Leave the machine off until a step says otherwise:",
			"#   " + talosctl + "shutdown --force",
			"# Not talosctl reset or etcd leave: they delete the data, and the node joins again too early.",
		}
	case Start:
		lines = []string{
			"# Copy the data first. Then boot the machine, or reboot it:",
			"#   " + beforeStart, off,
			"# Talos has etcd check itself: beside members that differ it may end again.",
		}
	case Add:
		lines = []string{
			"# Talos adds a node without data as a learner, and lets it vote before anybody has compared it.",
			"# Boot the machine. This has to say controlplane, as a node of type init begins an empty cluster:",
			"#   " + talosctl + "get machinetype",
			"# Copy its old data, and only then reset it. That deletes all of /var, also the data of local volumes:",
			"#   " + copied("member."+f.seat(s.PeerURL).ID.String()),
			"#   " + talosctl + "reset --graceful=false --reboot --system-labels-to-wipe=EPHEMERAL",
			"# Not talosctl bootstrap: that begins an empty cluster, too.",
		}
	case Join:
		lines = []string{"# Talos starts it. If that takes long, this says why:", talosctl + "logs etcd"}
	default:
		return ""
	}
	who := plain(s.PeerURL)
	if s.Member != 0 {
		who = fmt.Sprintf("member %s of %s", s.Member, who)
	}
	return "# Talos has no shell: use talosctl from here, for " + who + ".\n" + strings.Join(lines, "\n")
}
