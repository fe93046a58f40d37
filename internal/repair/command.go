package repair

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
)

// Environment describes how the commands of a plan reach the members, and how
// etcd is installed on their hosts.
type Environment struct {
	// EtcdctlCommand returns an etcdctl command line that connects to urls and
	// ends with args.
	EtcdctlCommand func(urls []string, args string) string
	// CheckCommand returns a command line for the subcommand "check" or
	// "check-snapshot" that connects to urls and ends with args.
	CheckCommand func(subcommand string, urls []string, args string) string
	// Quote quotes a word for the shell.
	Quote func(word string) string
	// CollectCommand is the complete "parallax collect" command line that
	// saves the snapshot files.
	CollectCommand string
	// DataDir is etcd's data directory.
	DataDir string
	// WALDir is etcd's WAL directory. If empty, the WAL is inside DataDir.
	WALDir string
	// StaticPod is true if etcd runs as a static Pod, as it does with kubeadm.
	// Otherwise, etcd is assumed to be a systemd unit.
	StaticPod bool
	// ManagedBy names the Kubernetes distribution, such as k3s, that starts and
	// stops etcd itself. It is empty if there is none.
	ManagedBy string
	// RootDir is prepended to system paths. It is empty except in tests.
	RootDir string
}

// RenderCommands fills in the shell commands of the plan's next step and, if
// that step causes a write outage, of the start step that ends the outage.
func (s *ClusterState) RenderCommands(plan *Plan, env Environment) {
	next := &plan.NextStep
	next.Command, next.ControllersCommand = s.StepCommand(*next, env), s.controllers(next.Action, env)
	if next.BackupCheckCommand != "" {
		var urls []string
		for _, m := range s.Members {
			if m.Reachable {
				urls = append(urls, m.ClientURL)
			}
		}
		next.BackupCheckCommand = env.CheckCommand("check-snapshot", urls, backupFilePlaceholder)
	}
	if next.Action == ActionInspectDataDir && env.ManagedBy == "" {
		how := "runs systemctl disable --now etcd"
		if env.StaticPod {
			how = "takes etcd.yaml out of the kubelet's manifests"
		}
		next.Warning = "this " + how + ". So etcd stays off, also after a boot, until a later step starts it"
	}
	if env.ManagedBy == Talos { // which has no shell
		return
	}
	next.RunOnHost = next.Host()
	if start := plan.pairedStart(); start != nil && env.ManagedBy == "" {
		if stopped := refuses(next.PeerURL); stopped != "" {
			lines := append([]string{stopped}, env.start(*start, s.starts(start.Member)+1)...)
			start.RunOnHost, start.Command = start.Host(), env.script(start.Member, lines)
		}
	}
}

// refuses is a line that ends a script unless the member at this address was stopped: who starts beside it may copy it.
// "": the address cannot be tried.
func refuses(peerURL string) string {
	first, _, _ := strings.Cut(peerURL, ",")
	at, err := url.Parse(first)
	if err != nil || !strings.HasPrefix(at.Scheme, "http") || at.Port() == "" || !initial.MatchString(at.Host) {
		return ""
	}
	return fmt.Sprintf(`LC_ALL=C timeout 3 bash -c ': </dev/tcp/%s/%s' 2>&1 | grep -q refused ||
  no "etcd may still run at %s. If that machine said DONE, run parallax diagnose again"`,
		at.Hostname(), at.Port(), at.Host)
}

// controllers of Kubernetes are stopped beside the snapshot, and started in the end. A process that is only ended comes
// back, so their manifests are moved. "": only kubeadm's are known.
func (s *ClusterState) controllers(step Action, env Environment) string {
	const both = "%[1]s/kube-controller-manager.yaml %[1]s/kube-scheduler.yaml %[2]s"
	rests, runs := env.RootDir+kubernetes, env.RootDir+kubernetes+"/manifests"
	switch {
	case env.StaticPod && step == ActionSaveSnapshot:
		return fmt.Sprintf("mv -b "+both, runs, rests)
	case env.StaticPod && step == ActionDone && len(s.Progress.ToReplace) > 0:
		return fmt.Sprintf("mv -n "+both, rests, runs)
	}
	return ""
}

// StepCommand returns a shell command that performs step and can be pasted
// without editing. It returns "" for a step that has no command, such as a
// decision of the operator. A command that is meant for the member's host does
// nothing on any other host. No command deletes data, except for an incomplete
// copy that an earlier attempt left behind.
func (s *ClusterState) StepCommand(step Step, env Environment) string {
	var urls []string // of members that stay and answer
	for _, m := range s.Members {
		if s.isKept(m) && m.Reachable {
			urls = append(urls, m.ClientURL)
		}
	}
	changesHost := slices.Contains(
		[]Action{ActionBackUpDataDir, ActionStop, ActionStart, ActionStartLearner}, step.Action)
	needsTalosReferral := changesHost || slices.Contains([]Action{ActionInspectDataDir, ActionAddLearner}, step.Action)
	if env.ManagedBy == Talos && needsTalosReferral {
		return talosReferral(step)
	}
	if env.ManagedBy != "" && changesHost {
		return distributionReferral(step, env)
	}
	switch step.Action {
	case ActionInspectDataDir:
		if env.ManagedBy != "" {
			return env.CheckCommand("check-snapshot", urls, env.DataDir+"/member/snap/db")
		}
		return env.script(step.Member, []string{
			here(step.Member), `! busy 30 || no "etcd runs here: find out why it does not answer"
command -v parallax >/dev/null || no "parallax is not in the PATH of this machine: copy it there"`,
			"stop", env.CheckCommand("check-snapshot", urls, "$D/member/snap/db"),
		}, env.stop())
	case ActionSaveSnapshot:
		return env.CollectCommand
	case ActionMoveLeader:
		if leader := s.reachableLeader(); leader != nil { // no other member takes it
			urls = []string{leader.ClientURL}
		}
		return env.EtcdctlCommand(urls, "move-leader "+step.Member.String())
	case ActionDisarmAlarm: // etcdctl lists what it took off, which looks like a failure
		return env.EtcdctlCommand(urls, "alarm disarm") + ` && echo "DONE: the alarms above are off now"`
	case ActionRemove:
		return env.EtcdctlCommand(urls, "member remove "+step.Member.String())
	case ActionAddLearner:
		// etcdctl also prints environment variables for the new member. They
		// are filtered out, because the next step sets them.
		name := step.Name // etcdctl uses it only in those variables
		if !word.MatchString(name) || strings.HasPrefix(name, "-") {
			name = "new"
		}
		return env.EtcdctlCommand(urls, "member add "+name+" --learner --peer-urls="+env.Quote(step.PeerURL)) +
			" | grep ^Member"
	case ActionPromoteLearner:
		return script("", []string{
			"if " + env.CheckCommand("check", urls, "--wait=10m") + "; then",
			"  " + env.EtcdctlCommand(urls, "member promote "+step.Member.String()),
			"elif test $? = 1 && " + env.EtcdctlCommand(urls, "member list") +
				" | grep -q '^" + step.Member.String() + ", .*, true$'; then",
			"  " + env.EtcdctlCommand(urls, "member remove "+step.Member.String()) +
				" # it differs, and has no vote yet",
			"fi",
		})
	case ActionStop:
		return env.script(step.Member, []string{here(step.Member), "stop", "aside $ID",
			`echo "DONE: it is stopped, and its data is in" $(ls -d $D/member.$to $W.$to 2>/dev/null)`},
			env.stop(), aside)
	case ActionStart:
		return env.script(step.Member, env.start(step, s.starts(step.Member)+1))
	case ActionBackUpDataDir:
		return env.script(step.Member,
			[]string{copyOf(step.Member, s.starts(step.Member)+1), `echo "DONE: the copy is $COPY"`})
	case ActionStartLearner:
		return s.joins(step, env)
	case ActionDone:
		return s.checked(env)
	}
	return ""
}

// distributionReferral returns shell comments that tell the operator to perform
// step with the tools of the distribution that manages etcd.
func distributionReferral(step Step, env Environment) string {
	text := fmt.Sprintf("# %s starts and stops etcd itself: use its own commands, for member %s of %s.\n"+
		"# Its data is in %s. Set it aside there, and delete nothing", env.ManagedBy, step.Member,
		escape.ShellWord(step.PeerURL), env.DataDir)
	if step.Action == ActionStartLearner && (env.ManagedBy == "k3s" || env.ManagedBy == "RKE2") {
		text += ".\n# Its option server must name another machine, or it begins an empty cluster"
	}
	return text
}

// Talos is the value of [Environment.ManagedBy] for Talos Linux, whose nodes
// have no shell.
const Talos = "Talos"

const talosDocs = "https://docs.siderolabs.com/talos/v1.13/"

// talosReferral returns shell comments that name the step's member and link to
// the vendor's procedure. Only the steps that replace a member link to node
// removal, because that procedure erases the member's data.
func talosReferral(step Step) string {
	member := "the member at " + escape.ShellWord(step.PeerURL)
	if step.Member != 0 {
		member = fmt.Sprintf("member %s at %s", step.Member, escape.ShellWord(step.PeerURL))
	}
	text := "# Parallax has no commands for Talos. This step concerns " + member + ".\n"
	if step.Action == ActionStop || step.Action == ActionAddLearner || step.Action == ActionStartLearner {
		return text + "# Replace the node by the vendor's procedure, which erases its disks. Copy its data first.\n" +
			"# Add it again only after every divergent member has been removed.\n" +
			"# " + talosDocs + "deploy-and-manage-workloads/scaling-down"
	}
	return text + "# Do not reset this node: the repair needs its data. To copy its database, see\n" +
		"# " + talosDocs + "build-and-extend-talos/cluster-operations-and-maintenance/disaster-recovery"
}

// script runs steps up to the first that fails, in a bash of their own: people paste into other shells, too. They stand
// first, for who reads them, and run last. So half of a script does nothing.
func script(about string, steps []string, words ...string) string {
	return strings.Join(slices.Concat([]string{"bash -e <<'END'" + about, "now() {"}, steps, []string{"}"}, words,
		[]string{"now", "END"}), "\n")
}

// script for the machine of a member. Its data may be in a folder of $D, as Debian has it.
func (env Environment) script(id ID, steps []string, words ...string) string {
	wal := ""
	if env.WALDir != "" {
		wal = env.Quote(env.WALDir)
	}
	about := fmt.Sprintf("\nD=%s W=%s ID=%s K=%s", env.Quote(env.DataDir), wal, id, env.RootDir+kubernetes)
	return script(about, steps, append([]string{`# These words are:
no() { echo "NOT DONE: $*"; exit 1; }
has() { od -An -vtx1 -N200 $W/*.wal 2>/dev/null | tr -d ' \n' | grep -q $1; }
for d in $D/*/member* $D/member*; do test ! -e $d || D=${d%/*}; done
W=${W:-$D/member/wal}; W=${W%/}
test -w $D || test ! -e $D || no "only root can do it"`}, words...)...)
}

// here lives the member, or nothing is done.
func here(id ID) string {
	return "has " + written(id) + ` ||
  no "member $ID is not in $W on this machine. It was set aside here:" \
    $(ls -d $D/member.$ID* $W.$ID* 2>/dev/null | grep . ||
      echo "no. If etcd has another --data-dir or --wal-dir, change D or W")`
}

// written is how each file of a member's WAL begins: with the member's id.
func written(id ID) string {
	return "08" + hex.EncodeToString(binary.AppendUvarint(nil, uint64(id))) + "10"
}

const (
	kubernetes = "/etc/kubernetes" // etcd.yaml rests there, and runs in its folder manifests
	dropIn     = "/run/systemd/system/etcd.service.d"
)

// stop etcd for good, and wait until it has let go of its database. Until its Pod ends, the kubelet may bring it back.
func (env Environment) stop() string {
	// One machine may have etcds of two clusters, so a process of the unit has to have this very database open.
	// With the kernel option systemd.mask, systemctl would say that it ignores the unit, and leave it enabled.
	how := `  test ! -e $K/manifests/etcd.yaml || no "etcd is a static Pod: run parallax diagnose on such a node"
  unit=$(systemctl show -p ControlGroup etcd | cut -d= -f2)
  unit=$(grep -ls ":$unit$" ` + env.RootDir + `/proc/[0-9]*/cgroup | sed 's/cgroup$/fd/')
  test -z "$unit" && ! busy 1 ||
    find -L /dev/null $unit -maxdepth 1 -samefile $D/member/snap/db 2>/dev/null | grep -q . ||
    no "the unit etcd does not have $D/member open. Has it other data, or does another unit or a container run this?"
  rm -f ` + env.RootDir + `/run/systemd/generator.early/etcd.service
  systemctl disable --now etcd`
	if env.StaticPod {
		how = `  crictl pods -q >/dev/null || no "crictl does not answer"
  test ! -e $K/manifests/etcd.yaml || mv $K/manifests/etcd.yaml $K
  until pods=$(crictl pods -q --state ready --namespace kube-system --label component=etcd) && test -z "$pods"; do
    test $((n += 1)) -lt 120 || no "etcd still runs. Is the kubelet down, or a second manifest in $K/manifests?"
    sleep 1
  done`
	}
	return `busy() { test -e $D/member/snap/db && ! flock -w $1 $D/member/snap/db true; }
stop() {
` + how + `
  ! busy 120 || no "another process has $D/member open"
}`
}

// aside sets the data of a member aside. A WAL in a folder of its own stays on its disk, as a move to another one can
// break off. It goes last: it says whose data this is, and without it etcd would take itself for new.
const aside = `aside() {
  to=$1; while test -e $D/member && test -e $D/member.$to || test -e $W.$to; do to=$to+; done
  test ! -e $D/member || mv -T $D/member $D/member.$to
  mkdir -p $D/member.$to
  test ! -e $W || mv -T $W $W.$to
}`

func (env Environment) launch() string {
	const done = "\n" + `echo "DONE: etcd is starting"`
	if env.StaticPod {
		return "test -e $K/manifests/etcd.yaml || mv $K/etcd.yaml $K/manifests" + done
	}
	return "systemctl enable etcd\nsystemctl start --no-block etcd" + done
}

// starts of a member that were done.
func (s *ClusterState) starts(id ID) (n int) {
	for _, step := range s.Progress.CompletedSteps {
		if step.Action == ActionStart && step.Member == id {
			n++
		}
	}
	return n
}

// copyOf the data of a member beside it, before it starts for the nth time.
func copyOf(id ID, n int) string {
	return fmt.Sprintf("COPY=$D/copy.$ID.%d\n", n) + here(id) + `
if test ! -e $COPY; then
  flock -w 30 $D/member/snap/db rm -rf $COPY.part || no "it runs" # a copy that broke off
  test $(du -skc $D/member $W | tail -n1 | cut -f1) -lt $(($(df -k --output=avail $D | tail -n1) / 2)) ||
    no "there is no room for a copy in $D. Make room, or copy $D/member to another disk, and then: mkdir $COPY"
  flock -w 30 $D/member/snap/db cp -aT $D/member $COPY.part || no "it runs, or cannot be copied"
  test $W -ef $D/member/wal || cp -aT $W $COPY.part/wal
  mv -T $COPY.part $COPY
fi`
}

// start with a copy of the data beside it. Who is to vote gets back what was set aside.
func (env Environment) start(step Step, n int) (lines []string) {
	if step.SkipCorruptCheck {
		lines = append(lines, `if test ! -e $D/member; then
  test ! -e $D/member.$ID+ ||
    no "it was set aside twice, last with most +. Move the data with which it last ran in this cluster to $D/member," \
      "with its WAL in $W:" $(ls -d $D/member.$ID* $W.$ID* 2>/dev/null)
  test -e $W || test ! -e $W.$ID || mv -T $W.$ID $W
  test ! -e $D/member.$ID || mv -T $D/member.$ID $D/member
fi`)
	}
	lines = append(lines, copyOf(step.Member, n))
	if step.SkipCorruptCheck {
		// kubeadm and others enable the initial corruption check, which would
		// keep the member from starting while its peers have diverged.
		const on = `(InitialCorruptCheck|initial-corrupt-check)=true`
		const off = `s/` + on + `/\1=false/`
		if env.StaticPod { // who ended by itself still has its manifest there, and gets a new Pod
			lines = append(lines, "! grep -qsE '"+on+`' $K/manifests/etcd.yaml ||
  flock -w 30 $D/member/snap/db mv $K/manifests/etcd.yaml $K || no "it runs"`,
				"test ! -e $K/etcd.yaml || sed -i -E '"+off+"' $K/etcd.yaml")
		} else {
			lines = append(lines, env.unit("/sh -c /d; "+off+"p", ""),
				"grep -q ^ExecStart "+env.RootDir+dropIn+`/parallax.conf ||
  echo "If etcd ends again, does its configuration have InitialCorruptCheck on? Switch it off, and paste this again"`)
		}
	}
	return append(lines, env.launch())
}

// checked has kubeadm's etcd check itself at each start again, where it was started without.
func (s *ClusterState) checked(env Environment) string {
	var hosts []string
	for _, step := range s.Progress.CompletedSteps {
		if step.SkipCorruptCheck && !slices.Contains(hosts, step.Host()) {
			hosts = append(hosts, step.Host())
		}
	}
	if !env.StaticPod || hosts == nil {
		return ""
	}
	return script("", []string{
		"# etcd restarts, and checks itself. On " + strings.Join(hosts, ", and once it runs again, on "),
		"cd " + env.RootDir + kubernetes,
		"cp -p manifests/etcd.yaml .",
		`sed -i -E 's/(InitialCorruptCheck|initial-corrupt-check)=false/\1=true/' etcd.yaml`,
		"mv etcd.yaml manifests",
	})
}

// word is a name that can stand in a command as it is. Names of members are whatever somebody has written.
var (
	word    = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)
	initial = regexp.MustCompile(`^[][A-Za-z0-9._:/=,-]+$`) // names and addresses
)

// joins the cluster as it is listed now. What its predecessors left is set aside, and also what an etcd left that could
// not begin: no WAL, and a database without members (tried with 3.4 to 3.7). On another machine etcd finds that its
// address is not the one that is listed, and ends.
func (s *ClusterState) joins(step Step, env Environment) string {
	var all, others []string
	for _, m := range s.Members {
		name := s.commandLineName(m)
		if m.ID == step.Member { // by its id, if it never told its name
			name = cmp.Or(step.Name, name)
		}
		for at := range strings.SplitSeq(m.PeerURL, ",") {
			all = append(all, name+"="+at)
		}
	}
	cluster := strings.Join(all, ",")
	if !initial.MatchString(cluster) {
		return "# Its name or an address cannot stand in a command. Set its data aside, and have etcd begin with\n" +
			"# --initial-cluster-state=existing, and with all members that etcdctl lists in --initial-cluster"
	}
	before := "old=unfinished"
	for _, m := range s.Progress.KnownMembers {
		switch {
		case m.PeerURL != step.PeerURL:
			others = append(others, m.ID.String())
		case m.ID != step.Member:
			before += fmt.Sprintf("; ! has %s || old=%s", written(m.ID), m.ID)
		}
	}
	return env.script(step.Member, []string{
		"for o in " + strings.Join(others, " ") +
			`; do test ! -e $D/member.$o || no "member $o lived on this machine"; done
test ! -e $D/member.$ID || no "member $ID had data, and cannot begin anew"
if ! has ` + written(step.Member) + `; then
` + before + `
test $old != unfinished || test ! -e $W || no "$W is of another member"
test $old != unfinished || ! grep -qs '"peerURLs"' $D/member/snap/db ||
  no "the WAL of $D/member is not in $W. If etcd has another --wal-dir, change W"
stop
test ! -e $D/member && test ! -e $W || aside $old
` + env.existing(cluster, step) + `
fi`,
		env.launch(),
	}, env.stop(), aside)
}

// existing has etcd join these members. Once it has data, it does not look at these flags any more.
func (env Environment) existing(cluster string, step Step) string {
	if env.StaticPod {
		call := ""
		if step.Name == "" {
			call = fmt.Sprintf(" \\\n  -e 's#^( *- --name)=.*#\\1=%s#'", step.Member)
		}
		// A learner is never ready, and the kubelet would end it every four minutes.
		return fmt.Sprintf(`test -e $K/etcd.yaml || no "$K/etcd.yaml is missing"
sed -i -E -e '/startupProbe:/,$ s#/readyz#/livez#' -e '/--initial-cluster-state=/d' \
  -e 's#^( *- --initial-cluster)=.*#\1=%s\n\1-state=existing#'%s $K/etcd.yaml`, cluster, call)
	}
	call, unset := "", ""
	if step.Name == "" {
		call, unset = " --name="+step.Member.String(), " ETCD_NAME"
	}
	return fmt.Sprintf(`case $(systemctl show -p ExecStart etcd) in *--config-file*|*"sh -c "*)
  no "have its configuration say initial-cluster-state: existing and initial-cluster: %s," \
    "and then: systemctl enable --now etcd";;
esac
`, cluster) + env.unit("s#$# --initial-cluster-state=existing --initial-cluster="+cluster+call+"#p", unset)
}

// unit of etcd, until the machine boots again, with its command changed. etcd refuses a flag whose variable is set.
// systemd does not tell the quotes of a command, so one that a shell runs is left alone.
func (env Environment) unit(change, unset string) string {
	return fmt.Sprintf(`mkdir -p %[1]s
cat >%[1]s/parallax.conf <<CONF
[Service]
TimeoutStartSec=infinity
UnsetEnvironment=ETCD_INITIAL_CLUSTER ETCD_INITIAL_CLUSTER_STATE ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK%[3]s
$(systemctl show -p ExecStart etcd | sed -nE 's/.*argv\[\]=(.*) ; ignore_errors=.*/ExecStart=\nExecStart=\1/; %[2]s')
CONF
systemctl daemon-reload`, env.RootDir+dropIn, change, unset)
}
