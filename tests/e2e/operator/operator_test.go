// Package operator tests that doing what Parallax prints fixes a real cluster.
//
// The operator of these tests knows its hosts, its passwords and what its application has
// written. Everything else comes from the text that Parallax prints. It runs each command
// unchanged in a shell, and fails on a step that it does not understand, so a new or
// reworded step needs a case in operator.take.
package operator

import (
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// maxReports ends a test whose steps lead in a circle.
const maxReports = 8

type operator struct {
	*site
	// environ holds the variables that the runbook has told the operator to set.
	environ []string
	// isRight says whether a member had the application's value, if a step has asked.
	isRight map[*host]bool

	numReports       int
	numConfirmations int
	lastLogged       string
}

func newOperator(s *site) *operator { return &operator{site: s, isRight: map[*host]bool{}} }

// A step is an item of a numbered list, or an action that a repair asks for.
type step struct {
	text     string
	commands []string
	// match holds the submatches of the last call to says.
	match []string
}

func (s *step) says(pattern string) bool {
	s.match = regexp.MustCompile(pattern).FindStringSubmatch(s.text)
	return s.match != nil
}

func (s *step) command() string { return strings.Join(s.commands, " && ") }

var numberPattern = regexp.MustCompile(`^\d+\. `)

// parseSteps returns the first numbered list in text. A command is indented further than
// the sentences of its step.
func parseSteps(text string) (steps []*step) {
	var indent string
	for line := range strings.SplitSeq(text, "\n") {
		last := len(steps) - 1
		switch number := numberPattern.FindString(line); {
		case number != "":
			indent = strings.Repeat(" ", len(number))
			steps = append(steps, &step{text: line[len(number):]})
		case last < 0 || line == "":
		case strings.HasPrefix(line, indent+" "):
			steps[last].commands = append(steps[last].commands, strings.TrimSpace(line))
		case strings.HasPrefix(line, indent):
			steps[last].text += " " + strings.TrimSpace(line)
		default:
			return steps
		}
	}
	return steps
}

// await repeats a command until it prints text, as a status does after some time.
func (o *operator) await(h *host, command, text string) (r result) {
	harness.Eventually(o.T, command+" to print "+text, func() bool {
		r = o.run(h, command)
		return strings.Contains(r.output, text)
	})
	return r
}

// follow takes the next steps of a report. Only a pass may have none.
func (o *operator) follow(report result) {
	_, list, _ := strings.Cut(report.output, "\nNext steps\n")
	steps := parseSteps(list)
	if len(steps) == 0 && report.exitCode != 0 {
		o.Fatalf("%s: exit code %d, and no next step", report.command, report.exitCode)
	}
	if o.numReports++; o.numReports > maxReports {
		o.Fatal("the steps lead in a circle")
	}
	for _, s := range steps {
		o.take(s, report)
	}
}

func (o *operator) take(s *step, report result) {
	here := report.host
	switch {
	case s.says(`^If a client's write transactions fail|^Move .* clients .*off|Stop all clients\.|^Check --endpoints`):
		// The application is idle, and the flags are right.
	case s.says(`Find the cause and the repair command|etcd's root user|the snapshot is right, print the steps`):
		o.follow(o.run(here, s.command()))
	case s.says(`^Try again\.|^Run the check again\.`): // the machine has stalled
		o.follow(o.run(here, report.command))

	case s.says(`^Make \S+ the leader`):
		o.mustRun(here, s.command())
	case s.says(`Read (?:a differing key|it) from (\S+)\.`):
		o.isRight[o.hostOf(s.match[1])] = o.showsLastWrite(o.mustRun(here, s.command()))
	case s.says(`^(?:If (.*) are right, k|K)eep clients off ([^\s,.]+).* Run this on its host to replace it\.`):
		if s.match[1] == "" || o.hasChosen(s.match[1]) {
			o.replace(o.hostOf(s.match[2]), s.command())
		}
	case s.says(`^If (\S+) is right, stop all clients, save its data, and print the steps that restore it\.`):
		if o.hasChosen(s.match[1]) {
			o.follow(o.run(here, s.command()))
		}
	case s.says(`^If you cannot tell`): // hasChosen would have failed

	case s.says(`without a quorum, recover it\.`):
		o.recoverQuorum(o.mustRun(here, s.command()))
	case s.says(`^Compact the database, and then defragment it\.`):
		o.freeSpace(o.mustRun(here, s.command()))
	case s.says(`If the cluster has lost its data, restore a backup\.`):
		o.restoreBackup(o.mustRun(here, s.command()))
	default:
		o.takeRestoreStep(s, here)
	}
}

func (o *operator) takeRestoreStep(s *step, here *host) {
	switch {
	case s.says(`^Keep every file`):
	case s.says(`^Save the data of .* Whatever this check finds, continue here`):
		o.run(here, s.command())
	case s.says(`^Stop all members, and rename their data .* Copy (.*) to the same path on each host\.`):
		for _, h := range o.hosts {
			o.must(h.Kill())
			h.moveDataAside()
			h.receive(here.path(s.match[1]), s.match[1])
		}
	case s.says(`^On the host of (.*), restore the snapshot, and move (\S+) to the place of the data directory\.`):
		h := o.hostOf(s.match[1])
		o.mustRun(h, s.command())
		o.must(os.Rename(h.path(s.match[2]), h.DataDir))
	case s.says(`start these members\.`):
		for _, h := range o.hosts {
			h.launch()
		}

	case s.says(`^Stop k3s on every server\.`):
		for _, h := range o.hosts {
			o.mustRun(h, s.command())
		}
	case s.says(`^Remove any "server:" from /etc/rancher/k3s/config.yaml, and restore the snapshot on this server\.`):
		here.server = nil
		o.mustRun(here, s.command())
	case s.says(`^Start this server, and join the others again\.`):
		o.resetK3s(o.mustRun(here, s.command()), true)

	case s.says(`^Verify the restored cluster`):
		o.follow(o.run(here, s.command()))
	default:
		o.reject(s)
	}
}

func (o *operator) reject(s *step) {
	o.Helper()
	o.Fatalf("the operator does not understand this step: %s %q", s.text, s.commands)
}

// showsLastWrite reports whether "etcdctl get" has printed a key with the application's
// value. The application deletes no keys.
func (o *operator) showsLastWrite(get result) bool {
	for key, value := range o.written {
		if strings.HasSuffix(get.output, key+"\n"+value+"\n") {
			return true
		}
	}
	return false
}

// hasChosen reports whether the values that were read show side, which names some members,
// to be right.
func (o *operator) hasChosen(side string) bool {
	right := slices.DeleteFunc(slices.Clone(o.hosts), func(h *host) bool { return !o.isRight[h] })
	if len(o.isRight) != 2 || len(right) != 1 {
		o.Fatalf("the operator cannot choose, because %d of %d values were right", len(right), len(o.isRight))
	}
	return slices.Contains(strings.Fields(side), right[0].Name)
}

// find returns the submatch of pattern in the output of r.
func (o *operator) find(r result, pattern string) string {
	o.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(r.output)
	if match == nil {
		o.Fatalf("%s: the output does not match %s", r.command, pattern)
	}
	return match[len(match)-1]
}

// replace runs a command that removes the member of h, and the one that it prints.
func (o *operator) replace(h *host, remove string) {
	rejoin := o.find(o.runRepair(h, remove), `To add it again .*, run:\s+(.*)`)
	o.find(o.runRepair(h, rejoin), `Repair complete`)
}

// runRepair repeats a command once if the members could not be compared, which happens if
// the machine stalls.
func (o *operator) runRepair(h *host, command string) result {
	r := o.run(h, command)
	if strings.Contains(r.output, "the members could not be compared") {
		return o.run(h, command)
	}
	return r
}

// act performs an action that a repair is waiting for. Its details follow on out.
func (o *operator) act(action string, out *screen) {
	// readThrough returns the indented lines up to the first that contains last.
	readThrough := func(last string) (lines []string) {
		for line, ok := out.nextLine(); ok; line, ok = out.nextLine() {
			if detail, isIndented := strings.CutPrefix(line, "  "); isIndented {
				lines = append(lines, detail)
			}
			if strings.Contains(line, last) {
				return lines
			}
		}
		o.Fatalf("%s is missing from the action: %s", last, action)
		return nil
	}

	switch s := (&step{text: action}); {
	case s.says(`^Stop etcd on (\S+), `):
		if h := o.hostOf(s.match[1]); o.layout.isK3s {
			s.commands = readThrough("systemctl")
			o.mustRun(h, s.command())
		} else {
			o.must(h.Stop())
		}
	case s.says(`^Move the old data and WAL directories of (\S+) aside, and start etcd with`) && !o.layout.isK3s:
		h := o.hostOf(s.match[1])
		h.moveDataAside()
		flags := readThrough("--initial-cluster-state=")
		if o.layout.usesVariables {
			flags = nil
			h.variables = readThrough("ETCD_INITIAL_CLUSTER_STATE=")
		}
		h.launch(flags...)
	case s.says(`^On the host of (\S+), make sure that /etc/rancher/k3s/config.yaml has .*"server:" .* ANOTHER server`):
		h := o.hostOf(s.match[1])
		h.server = h.others()[0]
		s.commands = readThrough("systemctl")
		o.mustRun(h, s.command())
	default:
		o.reject(s)
	}
}
