package operator

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// fakeProgram is a stub for systemctl and k3s. It answers "systemctl show" as if there were no etcd
// unit. It appends all other calls to a file, and [host.perform] carries them out once the command
// line has finished.
const fakeProgram = `#!/bin/sh
if [ "$1" = show ]; then echo LoadState=not-found; else echo "${0##*/} $*" >>"$HOME/calls"; fi
`

// installPrograms returns a directory for the operator's PATH. It contains the real parallax,
// etcdctl and etcdutl, and stubs for systemctl and k3s.
func installPrograms(t *testing.T) string {
	dir := t.TempDir()
	etcdctl, err := binary.Etcdctl(t.Context())
	require.NoError(t, err)
	etcdutl, err := binary.Etcdutl(t.Context())
	require.NoError(t, err)
	parallax, err := binary.Parallax(t.Context(), binary.RaceEnabled())
	require.NoError(t, err)
	for name, path := range map[string]string{"parallax": parallax, "etcdctl": etcdctl, "etcdutl": etcdutl} {
		require.NoError(t, os.Symlink(path, filepath.Join(dir, name)))
	}
	for _, name := range []string{"systemctl", "k3s"} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(fakeProgram), 0o700))
	}
	return dir
}

// shell returns a command that runs script as root in a new mount namespace, with varLib mounted at
// /var/lib. Canceling ctx kills the script's whole process group.
func shell(ctx context.Context, varLib, script string) *exec.Cmd {
	args := []string{"--mount"}
	if os.Geteuid() != 0 {
		args = append(args, "--user", "--map-root-user")
	}
	args = append(args, "sh", "-c", `mount -n --rbind "$0" /var/lib && eval "$1"`, varLib, script)
	cmd := exec.CommandContext(ctx, "unshare", args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

func requireNamespaces(t *testing.T) {
	if out, err := shell(t.Context(), t.TempDir(), "true").CombinedOutput(); err != nil {
		testutil.MissingPrerequisite(t, "create a mount namespace: %v: %s", err, out)
	}
}

// openTerminal opens a pseudo-terminal. Text written to keyboard becomes input on terminal. The
// caller must close both files.
func (o *Operator) openTerminal() (keyboard, terminal *os.File) {
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(o.T, err)
	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	require.NoError(o.T, err)
	require.NoError(o.T, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(o.T, err)
	return keyboard, terminal
}

// These substrings identify the prompts (Ask) and instructions (Act) that "parallax repair" prints.
// They are keys of [Command.Reactions].
const (
	AskStop    = "type the member's name"
	AskRemove  = "no longer possible. [y/N]"
	AskProceed = "Proceed? [y/N]"
	ActStop    = "ACTION: Stop etcd"
	ActStart   = "ACTION: Start etcd"
	ActJoin    = "  ETCD_INITIAL_CLUSTER_STATE=" // the last line of the instruction to join
	actOnK3s   = "  systemctl "                  // the last line of any instruction for k3s
)

// These are values of [Command.ExitCode] for a repair that did not finish.
const (
	ExitKilled   = -1 // a signal ended the process
	ExitDeclined = 2  // a step was not confirmed, or the command line is invalid
	ExitRefused  = 3  // Parallax refused to continue, or a step failed
)

var (
	passwordPattern = regexp.MustCompile(`Password(?: for etcd user (\w+))?: $`)
	promptPattern   = regexp.MustCompile(passwordPattern.String() + `|\[y/N\] $|member's name \(.*\): $`)
)

// A Command is a shell command line that runs on a member's host, with a terminal as its stdin.
// Create it with [Operator.Command]. It can be run repeatedly, but is not safe for concurrent use.
type Command struct {
	Line string
	// Reactions maps a substring to a function that is called for each output line that contains
	// it. The functions run in the goroutine that called Run, which reads no more output until they
	// return.
	Reactions map[string]func()

	// These fields describe the current or most recent run.
	Process  *os.Process
	Output   string // stdout and stderr, combined
	ExitCode int    // set when the run ends

	*host
	keyboard *os.File
}

// Command prepares line to run on m's host. By default, the operator confirms every prompt and
// follows every instruction to stop, start or join the member.
func (o *Operator) Command(m *cluster.Member, line string) *Command {
	c := &Command{Line: line, host: o.hostOf[m]}
	c.Reactions = map[string]func(){
		AskStop:    func() { c.answer(m.Name) },
		AskRemove:  func() { c.answer("y") },
		AskProceed: func() { c.answer("y") },
	}
	if o.layout.isK3s {
		c.Reactions[actOnK3s] = c.runAction
		return c
	}
	c.Reactions[ActStop] = func() { require.NoError(o.T, m.Stop()) }
	c.Reactions[ActJoin] = c.Join
	c.Reactions[ActStart] = func() {
		if !m.Running() {
			require.NoError(o.T, m.Launch(o.Context()))
		}
	}
	return c
}

// Before arranges for f to be called before the existing reaction to line, which must be a key of
// c.Reactions. It returns c.
func (c *Command) Before(line string, f func()) *Command {
	usual := c.Reactions[line]
	c.Reactions[line] = func() {
		f()
		usual()
	}
	return c
}

// DeclineAt makes the operator answer no to a prompt, such as [AskRemove]. It returns c.
func (c *Command) DeclineAt(prompt string) *Command {
	c.Reactions[prompt] = func() { c.answer("n") }
	return c
}

// SignalAt makes the operator signal the command when an output line contains line, replacing any
// existing reaction. It returns c.
func (c *Command) SignalAt(line string, signal os.Signal) *Command {
	c.Reactions[line] = func() { require.NoError(c.o.T, c.Process.Signal(signal)) }
	return c
}

func (c *Command) answer(text string) {
	_, err := fmt.Fprintln(c.keyboard, text)
	require.NoError(c.o.T, err)
}

// actionDetails returns the indented lines that follow the last "ACTION:" in the output and begin
// with prefix, without their indentation.
func (c *Command) actionDetails(prefix string) (details []string) {
	_, action, _ := strings.Cut(c.Output[max(0, strings.LastIndex(c.Output, "ACTION: ")):], "ACTION: ")
	for line := range strings.Lines(action) {
		if strings.HasPrefix(line, "  "+prefix) {
			details = append(details, strings.TrimSpace(line))
		}
	}
	return details
}

// Join moves the member's data aside and launches etcd with the flags or environment variables that
// the command has printed. It is the default reaction to [ActJoin].
func (c *Command) Join() {
	if c.Running() {
		return // already started for an earlier command
	}
	c.moveDataAside()
	if c.o.layout.usesVariables {
		c.variables = c.actionDetails("ETCD_")
		c.launch()
	} else {
		c.launch(c.actionDetails("--")...)
	}
}

// runAction runs the shell commands of the last instruction on a k3s host. It first points the
// host's "server:" setting at a peer, so that k3s can rejoin instead of creating a new cluster.
func (c *Command) runAction() {
	if lines := c.actionDetails(""); lines != nil {
		c.server = c.others()[0]
		c.mustRun(strings.Join(lines, " && "))
	}
}

// Run runs the command to completion and returns c. Any exit code is accepted, but the test fails
// if the command times out, crashes, or prints a password or [Private].
//
// A repair that could not compare the members gets up to three attempts, because a stall of the
// test machine can cause that result.
func (c *Command) Run() *Command {
	c.o.Helper()
	for range maxAttempts {
		c.RunOnce()
		if !strings.HasPrefix(c.Line, "parallax repair ") || !strings.Contains(c.Output, Runbook("unverified")) {
			break
		}
	}
	return c
}

// RunOnce is like [Command.Run], but never repeats the command.
func (c *Command) RunOnce() {
	o := c.o
	o.Helper()
	ctx, cancel := context.WithTimeout(o.Context(), max(3*harness.WaitTimeout, o.layout.WaitTimeout))
	defer cancel()
	keyboard, terminal := o.openTerminal()
	defer keyboard.Close()
	defer terminal.Close()

	script := c.Line
	if strings.HasPrefix(script, "parallax ") {
		script = "exec " + script // so that signals reach parallax rather than the shell
	}
	cmd := shell(ctx, c.path("/var/lib"), "cd || exit\n"+script)
	cmd.Env = append([]string{
		"HOME=" + homeDir, "PATH=" + o.binDir + ":" + os.Getenv("PATH"), "GOCOVERDIR=" + os.Getenv("GOCOVERDIR"),
	}, c.shellVariables...)

	pipe, err := cmd.StdoutPipe()
	require.NoError(o.T, err)
	cmd.Stdin, cmd.Stderr = terminal, cmd.Stdout
	require.NoError(o.T, cmd.Start())
	c.Process, c.keyboard, c.Output = cmd.Process, keyboard, ""
	defer func() { o.Logf("%s$ %s\n%s(%v)", c.Name, c.Line, c.Output, cmd.ProcessState) }()

	if o.onCommand != nil {
		onExit := o.onCommand(c)
		defer onExit()
	}

	// A prompt doesn't end in a newline, so treat it as a complete line. Otherwise the command and
	// the scanner would wait for each other.
	lines := bufio.NewScanner(pipe)
	lines.Split(func(data []byte, atEOF bool) (int, []byte, error) {
		return bufio.ScanLines(data, atEOF || promptPattern.Match(data))
	})
	for lines.Scan() {
		c.react(lines.Text())
	}

	_ = cmd.Wait() // the caller judges the exit code
	c.ExitCode = cmd.ProcessState.ExitCode()
	require.NoError(o.T, ctx.Err())
	require.NoError(o.T, lines.Err())
	require.NoError(o.T, testutil.CheckNoCrash([]byte(c.Output)))
	o.expectNoPassword(c.Output)
	if strings.Contains(c.Output, Private) {
		o.Error("the output has a value or the name of a Secret")
	}

	// Carry out the systemctl and k3s calls that fakeProgram recorded.
	if calls, err := os.ReadFile(c.path("calls")); err == nil {
		require.NoError(o.T, os.Remove(c.path("calls")))
		for call := range strings.Lines(string(calls)) {
			c.perform(strings.TrimSpace(call))
		}
	}
}

// react records one line of output, answers it if it is a password prompt, and calls the matching
// reactions.
func (c *Command) react(line string) {
	c.Output += line + "\n"
	switch match := passwordPattern.FindStringSubmatch(line); {
	case match == nil:
	case match[1] == readOnlyUser:
		c.answer(readOnlyPassword)
	default:
		c.answer(cluster.RootPassword)
	}

	for part, reaction := range c.Reactions {
		if strings.Contains(line, part) {
			reaction()
		}
	}
}

func (o *Operator) expectNoPassword(output string) {
	if strings.Contains(output, cluster.RootPassword) || strings.Contains(output, readOnlyPassword) {
		o.Error("the output contains a password")
	}
}

// Expect runs the command, and fails the test unless it exits with exitCode and prints each of
// texts. Runs of white space in the output count as a single space. It returns c.
func (c *Command) Expect(exitCode int, texts ...string) *Command {
	c.o.Helper()
	if c.Run(); c.ExitCode != exitCode {
		c.o.Fatalf("the exit code is %d, want %d", c.ExitCode, exitCode)
	}
	output := strings.Join(strings.Fields(c.Output), " ") // an error message may be wrapped
	for _, text := range texts {
		if !strings.Contains(output, text) {
			c.o.Fatalf("the output lacks %q", text)
		}
	}
	return c
}

// ExpectNoChange is like [Command.Expect], but also fails the test if the command prints an
// instruction, adds or removes an entry in RepairDir, or changes the IDs in the first member's
// member list.
func (c *Command) ExpectNoChange(exitCode int, texts ...string) *Command {
	o := c.o
	o.Helper()
	state := func() string {
		var ids []uint64
		for _, m := range o.MemberList(o.Members[0]) {
			ids = append(ids, m.GetID())
		}
		return fmt.Sprint(o.glob(filepath.Join(o.RepairDir, "*")), ids)
	}
	before := state()
	c.Expect(exitCode, texts...)
	if after := state(); after != before || strings.Contains(c.Output, "ACTION") {
		o.Fatalf("the command has asked for an action, or changed %s to %s", before, after)
	}
	return c
}

// ExpectRefusal is like [Command.ExpectNoChange] for a repair that must exit with [ExitRefused] and
// point to the runbook section topic. It also checks that the section exists.
func (c *Command) ExpectRefusal(topic string) *Command {
	c.o.Helper()
	if out, code := harness.RunParallax(c.o.T, "runbook", topic); code != 0 {
		c.o.Error(out)
	}
	return c.ExpectNoChange(ExitRefused, Runbook(topic))
}

// Runbook returns the text that a repair prints to refer to a runbook section, including the
// quotation marks.
func Runbook(topic string) string { return `"parallax runbook ` + topic + `"` }

// Next returns the last follow-up command that c's output tells the operator to run, such as the
// rejoin after a removal. It prepares the command for the same host, but does not run it.
func (c *Command) Next() *Command {
	return c.o.Command(c.Member, c.o.Find(c.Output, `(?s:.*)(?:[Rr]un|again with):\s+(.*)`))
}

// Complete performs a whole repair. It runs c, a "parallax repair remove" that must print
// removeTexts, and then the rejoin command that c prints. Both must succeed.
func (c *Command) Complete(removeTexts ...string) {
	c.o.Helper()
	c.Expect(0, removeTexts...).Next().Expect(0, "Repair complete")
}
