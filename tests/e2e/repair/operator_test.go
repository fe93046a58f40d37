package repair

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// These are parts of the lines to which the operator reacts.
const (
	askStop    = "type the member's name"
	askRemove  = "no longer possible. [y/N]"
	askProceed = "Proceed? [y/N]"
	actStop    = "ACTION: Stop etcd"
	actStart   = "ACTION: Start etcd"
	actJoin    = "  --initial-cluster-state=" // the last flag of the action
)

const (
	exitKilled   = -1
	exitDeclined = 2
	exitRefused  = 3
)

// A command is one run of Parallax, with a terminal as its standard input.
type command struct {
	e      *environment
	member *cluster.Member
	args   []string
	// reactions maps a part of a line to what the operator does on reading it.
	reactions map[string]func()

	process  *os.Process
	keyboard *os.File
	output   string
	exitCode int
}

// newCommand returns a command whose operator consents and does what it says.
func (e *environment) newCommand(m *cluster.Member, args []string) *command {
	c := &command{e: e, member: m, args: args}
	c.reactions = map[string]func(){
		askStop:    func() { c.answer(m.Name) },
		askRemove:  func() { c.answer("y") },
		askProceed: func() { c.answer("y") },
		actStop:    func() { e.must(m.Stop()) },
		actStart:   c.start,
		actJoin:    c.join,
	}
	return c
}

func (e *environment) connectionFlags() []string {
	return append([]string{"--endpoints=" + strings.Join(e.Endpoints(), ",")}, e.credentials...)
}

func (e *environment) manualFlags(name string, m *cluster.Member) []string {
	flags := []string{"--manual", "--repair-dir=" + e.repairDir}
	if _, err := os.Stat(m.DataDir); err == nil && name == "remove" {
		flags = append(flags, "--data-dir="+m.DataDir)
	}
	return flags
}

// command returns "parallax repair NAME" for m.
func (e *environment) command(name string, m *cluster.Member, flags ...string) *command {
	args := []string{"repair", name, "--member=" + m.Name}
	return e.newCommand(m, slices.Concat(args, e.connectionFlags(), e.manualFlags(name, m), flags))
}

// check starts the writers, and returns the report of "parallax check".
func (e *environment) check() *report.Report {
	e.startWriters()
	r, _ := harness.RunReport(e.T, append([]string{"check"}, e.connectionFlags()...)...)
	e.Logf("check: %s; next: %+v", r.Summary, r.NextSteps)
	return r
}

// suggestedRemove returns the first removal that "parallax check" suggests. It must
// concern m, and have the given flags.
func (e *environment) suggestedRemove(m *cluster.Member, wantFlags ...string) *command {
	e.Helper()
	var removals []string
	// If the machine stalls, a check is inconclusive, or cannot read the counters.
	harness.Eventually(e.T, "a suggested repair", func() bool {
		r := e.check()
		removals = reporttest.Commands(r, "repair remove")
		return len(removals) > 0 && !r.HasNotice(report.CodeSnapshotTransferUnknown)
	})
	want := strings.Join(slices.Concat([]string{"--member=" + m.Name}, wantFlags, []string{"--manual"}), " ")
	if !strings.HasSuffix(removals[0], want) {
		e.Fatalf("check suggests %q, want a command that ends with %q", removals[0], want)
	}
	return e.newCommand(m, append(parseArgs(removals[0]), e.manualFlags("remove", m)...))
}

// parseArgs returns the arguments of a printed command. None contains a space.
func parseArgs(commandLine string) []string {
	return strings.Fields(strings.ReplaceAll(commandLine, "'", ""))[1:]
}

// before makes the operator call f before the usual reaction to a line.
func (c *command) before(line string, f func()) *command {
	usual := c.reactions[line]
	c.reactions[line] = func() {
		f()
		usual()
	}
	return c
}

func (c *command) declineAt(prompt string) *command {
	c.reactions[prompt] = func() { c.answer("n") }
	return c
}

func (c *command) signalAt(line string, signal os.Signal) *command {
	c.reactions[line] = func() { c.e.must(c.process.Signal(signal)) }
	return c
}

func (c *command) answer(text string) {
	_, err := fmt.Fprintln(c.keyboard, text)
	c.e.must(err)
}

func (c *command) start() {
	if !c.member.Running() {
		c.e.must(c.member.Launch(c.e.Context()))
	}
}

// join starts the member without data. The printed flags override its old ones.
func (c *command) join() {
	m := c.member
	if m.Running() {
		return // an earlier command has asked for the same
	}
	m.ID, m.Flags = 0, nil
	for line := range strings.Lines(c.output) {
		if strings.HasPrefix(line, "  --") {
			m.Flags = append(m.Flags, strings.TrimSpace(line))
		}
	}
	c.e.must(os.RemoveAll(m.DataDir), os.RemoveAll(m.DataDir+"-wal"))
	c.start()
}

func (e *environment) openTerminal() (keyboard, terminal *os.File) {
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	e.must(err)
	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	e.must(err, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	e.must(err)
	e.Cleanup(func() { e.must(keyboard.Close(), terminal.Close()) })
	return keyboard, terminal
}

// scanLinesAndPrompts also returns prompts, which do not end in a newline.
func scanLinesAndPrompts(data []byte, atEOF bool) (advance int, token []byte, err error) {
	isPrompt := bytes.HasSuffix(data, []byte("[y/N] ")) || bytes.HasSuffix(data, []byte("): "))
	return bufio.ScanLines(data, atEOF || isPrompt)
}

// run runs the command. It repeats it if the members could not be compared, which
// happens if the machine stalls.
func (c *command) run() {
	c.e.Helper()
	const maxAttempts = 3
	for range maxAttempts {
		c.runOnce()
		if !strings.Contains(c.output, runbook("unverified")) {
			return
		}
	}
}

func (c *command) runOnce() {
	e := c.e
	e.Helper()
	ctx, cancel := context.WithTimeout(e.Context(), 3*harness.WaitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, e.parallaxPath, c.args...)
	pipe, err := cmd.StdoutPipe()
	e.must(err)
	cmd.Stderr = cmd.Stdout
	c.keyboard, cmd.Stdin = e.openTerminal()
	e.must(cmd.Start())
	c.process, c.output = cmd.Process, ""
	defer func() { e.Logf("$ parallax %s\n%s(%v)", strings.Join(c.args, " "), c.output, cmd.ProcessState) }()

	lines := bufio.NewScanner(pipe)
	lines.Split(scanLinesAndPrompts)
	for lines.Scan() {
		c.output += lines.Text() + "\n"
		for part, react := range c.reactions {
			if strings.Contains(lines.Text(), part) {
				react()
			}
		}
	}
	_ = cmd.Wait() // the callers check the exit code
	c.exitCode = cmd.ProcessState.ExitCode()
	e.must(lines.Err(), ctx.Err(), testutil.CheckNoCrash([]byte(c.output)))
	if strings.Contains(c.output, private) || strings.Contains(c.output, cluster.RootPassword) {
		e.Error("the output has a value, the name of a Secret or a password")
	}
}

// expect runs the command, and checks its exit code and output.
func (c *command) expect(exitCode int, texts ...string) *command {
	c.e.Helper()
	c.run()
	if c.exitCode != exitCode {
		c.e.Fatalf("the exit code is %d, want %d", c.exitCode, exitCode)
	}
	// An error message may be wrapped.
	output := strings.Join(strings.Fields(c.output), " ")
	for _, text := range texts {
		if !strings.Contains(output, text) {
			c.e.Fatalf("the output lacks %q", text)
		}
	}
	return c
}

// expectNoChange is like expect, and checks that the command asks for no action,
// writes no file, and leaves the member list of m1 as it is.
func (c *command) expectNoChange(exitCode int, texts ...string) {
	c.e.Helper()
	state := func() string {
		files, err := filepath.Glob(filepath.Join(c.e.repairDir, "*"))
		c.e.must(err)
		var ids []uint64
		for _, m := range c.e.memberList(c.e.m1) {
			ids = append(ids, m.GetID())
		}
		return fmt.Sprint(files, ids)
	}
	before := state()
	c.expect(exitCode, texts...)
	if after := state(); after != before || strings.Contains(c.output, "ACTION") {
		c.e.Fatalf("the command has asked for an action, or changed %s to %s", before, after)
	}
}

// expectRefusal expects no change, and the name of an existing runbook section.
func (c *command) expectRefusal(topic string) {
	c.e.Helper()
	c.expectNoChange(exitRefused, runbook(topic))
	if out, code := harness.RunParallax(c.e.T, "runbook", topic); code != 0 {
		c.e.Error(out)
	}
}

func runbook(topic string) string { return `"parallax runbook ` + topic + `"` }

// next returns the command that c has printed last.
func (c *command) next() *command {
	parts := strings.Split(c.output, "run:")
	return c.e.newCommand(c.member, parseArgs(strings.TrimSpace(parts[len(parts)-1])))
}

// complete runs a remove command, and the rejoin command that it prints.
func (c *command) complete(removeTexts ...string) {
	c.e.Helper()
	c.expect(0, removeTexts...).next().expect(0, "Repair complete")
}

// replace repairs a member for which "parallax check" suggests no command.
func (e *environment) replace(m *cluster.Member, flags ...string) {
	e.Helper()
	e.startWriters()
	e.command("remove", m, flags...).complete()
}

// startLearner takes the repair of m to the point where it runs as a learner.
func (e *environment) startLearner(m *cluster.Member) {
	e.suggestedRemove(m).expect(0).next().signalAt(actJoin, os.Kill).expect(exitKilled).join()
	e.must(e.WaitReady(e.Context()))
}

// beginMemberDown follows the runbook's member-down section until the outage.
func (e *environment) beginMemberDown(divergent, down *cluster.Member) {
	e.check()
	e.command("remove", divergent).expectRefusal("member-down")
	dataCopy := e.TempDir()
	e.must(os.CopyFS(dataCopy, os.DirFS(down.DataDir)))
	e.newCommand(down, append([]string{"check-snapshot", dataCopy}, e.connectionFlags()...)).
		expect(1, "differs from "+divergent.Name)
	e.must(divergent.Stop())
}

// followQuorumLost follows that section of the runbook, with m1 as the survivor.
func (e *environment) followQuorumLost() {
	for _, m := range slices.Backward(e.Members) {
		e.must(m.Stop())
	}
	e.m1.Flags = []string{"--force-new-cluster"}
	e.must(e.m1.Start(e.Context()))
	e.m1.Flags = nil
	e.must(e.m1.Restart(e.Context()))
	for _, m := range e.OtherMembers(e.m1) {
		e.replace(m, "--peer-urls="+m.PeerURL)
	}
}

// followNoMajority follows that section of the runbook: it restores the snapshot
// of one member, and lists the lost writes from those of the others.
func (e *environment) followNoMajority(keep *cluster.Member) {
	e.writers.Stop()
	var others []string
	for _, m := range e.OtherMembers(keep) {
		others = append(others, e.snapshot(m))
	}
	e.must(e.RestoreSnapshot(e.Context(), e.snapshot(keep), cluster.RunbookRestoreFlags(1_000_000)...))
	for _, path := range others {
		dir, err := os.MkdirTemp(e.repairDir, "")
		e.must(err)
		e.newCommand(keep, append([]string{
			"repair", "lost-keys", "--file=" + path, "--keep=" + keep.Name, "--save-values=" + dir + "/lost-writes-1",
		}, e.connectionFlags()...)).run()
	}
}
