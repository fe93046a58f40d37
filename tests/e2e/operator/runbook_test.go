package operator

import (
	"regexp"
	"strconv"
	"strings"
)

// The methods in this file follow a section that "parallax runbook" has printed. Unlike
// those of a report, its commands have placeholders.

// backupFile is the name under which the operator keeps a backup.
const backupFile = "last night's.db"

// referencePattern matches a reference to another section within a sentence.
var referencePattern = regexp.MustCompile(` \([^()]*parallax runbook [^()]*\)`)

func (o *operator) stepsOf(section result) []*step {
	steps := parseSteps(section.output)
	if len(steps) == 0 {
		o.Fatalf("%s has printed no steps", section.command)
	}
	for _, s := range steps {
		s.text = referencePattern.ReplaceAllString(s.text, "")
	}
	return steps
}

// setUpShell sets the variables that a section ends with. The current host is healthy.
func (o *operator) setUpShell(section result) {
	o.find(section, `Set up your shell`)
	all := strings.Join(o.Endpoints(), ",")
	o.environ = []string{"ALL=" + all, "KEEP=" + section.host.ClientURL, "PARALLAX_ENDPOINTS=" + all}
	for name, path := range o.certificates {
		o.environ = append(o.environ, o.find(section, "ETCDCTL_"+strings.ToUpper(name)+"=")+path)
	}
	if o.layout.hasAuth {
		o.environ = append(o.environ, o.find(section, `ETCDCTL_USER=\w+`))
	}
}

func (h *host) fillIn(command string) string {
	return strings.NewReplacer("NAME", h.Name, "PEER_URL", h.PeerURL, "MEMBER_URL", h.ClientURL).Replace(command)
}

// recoverQuorum must be called on the only host that has data.
func (o *operator) recoverQuorum(section result) {
	survivor := section.host
	for _, s := range o.stepsOf(section) {
		switch {
		case s.says(`^Check .?--endpoints`):
		case s.says(`start every member that has its data, but never an empty one.* on k3s .*(parallax runbook \w+)`):
			if o.layout.isK3s {
				o.resetK3s(o.mustRun(survivor, s.match[1]), false)
				return
			}
		case s.says(`^Stop all members`):
			o.must(survivor.Kill())
		case s.says(`^Start the survivor with .?--force-new-cluster.*remove the flag.* and restart it`):
			survivor.forceNewCluster()
			survivor.launch()
			o.must(o.WaitReady(o.Context()))
		case s.says(`repair each other member on its host.* Without kubeadm or systemd.* run this instead`):
			o.setUpShell(section)
			for _, h := range survivor.others() {
				o.replace(h, h.fillIn(s.commands[len(s.commands)-1]))
			}
		case s.says(`^Verify the cluster`):
			o.follow(o.run(survivor, s.command()))
		default:
			o.reject(s)
		}
	}
}

// resetK3s rebuilds the cluster from the current host.
func (o *operator) resetK3s(section result, isRestored bool) {
	chosen := section.host
	stop := o.find(section, `(?s)Stop a server.*?(systemctl [a-z -]+ k3s)`)
	start := o.find(section, `(?s)Start a server.*?(systemctl [a-z -]+ k3s)`)
	steps := o.stepsOf(section)
	if isRestored {
		first, err := strconv.Atoi(o.find(section, `continue\s+at\s+step\s+(\d)`))
		o.must(err)
		steps = steps[first-1:]
	}
	for _, s := range steps {
		switch {
		case s.says(`^Stop every server\.`):
			for _, h := range o.hosts {
				o.mustRun(h, stop)
			}
		case s.says(`^Remove any .?server:.* of the chosen server, and reset it`):
			chosen.server = nil
			o.mustRun(chosen, s.command())
		case s.says(`^Start the chosen server\.`):
			o.mustRun(chosen, start)
		case s.says(`^On one other server at a time, set .?server:.* run this command, and start the server`):
			for _, h := range chosen.others() {
				h.server = chosen
				o.mustRun(h, s.command())
				o.mustRun(h, start)
			}
		case s.says(`^Verify the cluster`):
			o.follow(o.run(chosen, s.command()))
		default:
			o.reject(s)
		}
	}
}

func (o *operator) restoreBackup(section result) {
	s := o.stepsOf(section)[0]
	if !s.says(`^Verify the .*snapshot, and follow the steps that this prints\.`) {
		o.reject(s)
	}
	o.setUpShell(section)
	o.follow(o.run(section.host, strings.ReplaceAll(s.command(), "FILE", strconv.Quote(backupFile))))
}

func (o *operator) freeSpace(section result) {
	here := section.host
	o.setUpShell(section)
	for _, s := range o.stepsOf(section) {
		switch {
		case s.says(`^Compact etcd at the current .?REVISION.?, which the first command prints\.`):
			revision := o.find(o.mustRun(here, s.commands[0]), `"revision":(\d+)`)
			o.mustRun(here, strings.ReplaceAll(s.commands[1], "REVISION", revision))
		case s.says(`^Wait until each member has logged "(.*)"\. Then defragment one member at a time`):
			for _, h := range o.hosts {
				h.awaitLog(s.match[1])
				o.mustRun(here, h.fillIn(s.command()))
			}
		case s.says(`^Compare each member's .?DB SIZE|^Disarm any alarms`):
			o.mustRun(here, s.command())
		default:
			o.reject(s)
		}
	}
}
