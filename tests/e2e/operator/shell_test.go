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

	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// fakeProgram stands in for systemctl and k3s. It knows no unit for etcd, and records all
// other calls for [host.perform].
const fakeProgram = `#!/bin/sh
if [ "$1" = show ]; then echo LoadState=not-found; else echo "${0##*/} $*" >>"$HOME/calls"; fi
`

// installPrograms returns a directory for the operator's PATH.
func installPrograms(t *testing.T) string {
	dir := t.TempDir()
	etcdctl, err := binary.Etcdctl(t.Context())
	harness.Must(t, err)
	etcdutl, err := binary.Etcdutl(t.Context())
	harness.Must(t, err)
	for _, path := range []string{harness.ParallaxPath(t), etcdctl, etcdutl} {
		harness.Must(t, os.Symlink(path, filepath.Join(dir, filepath.Base(path))))
	}
	for _, name := range []string{"systemctl", "k3s"} {
		harness.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(fakeProgram), 0o700))
	}
	return dir
}

// shell returns a command that runs script as root, with varLib in place of /var/lib.
func shell(ctx context.Context, varLib, script string) *exec.Cmd {
	args := []string{"--mount"}
	if os.Geteuid() != 0 {
		args = append(args, "--user", "--map-root-user")
	}
	args = append(args, "sh", "-c", `mount -n --bind "$0" /var/lib && eval "$1"`, varLib, script)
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

func (o *operator) openTerminal() (keyboard, terminal *os.File) {
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	o.must(err)
	number, err := unix.IoctlGetUint32(int(keyboard.Fd()), unix.TIOCGPTN)
	o.must(err, unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	o.must(err)
	return keyboard, terminal
}

// A result is what the operator has seen of a command.
type result struct {
	host     *host
	command  string
	output   string
	exitCode int
}

var promptPattern = regexp.MustCompile(`(?:Password(?: for etcd user \w+)?:|\[y/N\]|member's name \((.*)\):) $`)

// A screen reads and records the output of a running command.
type screen struct {
	*bufio.Scanner
	text strings.Builder
}

// nextLine returns the next line or prompt.
func (s *screen) nextLine() (line string, ok bool) {
	if !s.Scan() {
		return "", false
	}
	s.text.WriteString(s.Text() + "\n")
	return s.Text(), true
}

// run runs a command on h, answers its prompts, and performs the actions that it asks for.
func (o *operator) run(h *host, command string) result {
	ctx, cancel := context.WithTimeout(o.Context(), 2*harness.WaitTimeout)
	defer cancel()
	keyboard, terminal := o.openTerminal()
	defer keyboard.Close()
	defer terminal.Close()

	cmd := shell(ctx, h.path("/var/lib"), "cd || exit\n"+command)
	cmd.Env = append([]string{"HOME=" + homeDir, "PATH=" + o.binDir + ":" + os.Getenv("PATH")}, o.environ...)
	cmd.Env = append(cmd.Env, "GOCOVERDIR="+os.Getenv("GOCOVERDIR"))
	cmd.Stdin = terminal
	pipe, err := cmd.StdoutPipe()
	o.must(err)
	cmd.Stderr = cmd.Stdout
	o.must(cmd.Start())
	out := &screen{Scanner: bufio.NewScanner(pipe)}
	out.Split(func(data []byte, atEOF bool) (int, []byte, error) {
		return bufio.ScanLines(data, atEOF || promptPattern.Match(data))
	})
	defer func() {
		cancel()
		_ = cmd.Wait() // in case the test has ended during the command
		o.logUnlessRepeated(fmt.Sprintf("%s$ %s\n%s", h.Name, command, &out.text))
	}()

	for line, ok := out.nextLine(); ok; line, ok = out.nextLine() {
		if promptPattern.MatchString(line) {
			_, err := fmt.Fprintln(keyboard, o.answer(line))
			o.must(err)
		} else if action, found := strings.CutPrefix(line, "ACTION: "); found {
			o.act(action, out)
		}
	}
	_ = cmd.Wait() // the caller judges the exit code
	r := result{h, command, out.text.String(), cmd.ProcessState.ExitCode()}
	o.must(ctx.Err(), out.Err(), testutil.CheckNoCrash([]byte(r.output)))
	if strings.Contains(r.output, cluster.RootPassword) || strings.Contains(r.output, readOnlyPassword) {
		o.Error("the output contains a password")
	}

	if calls, err := os.ReadFile(h.path("calls")); err == nil {
		o.must(os.Remove(h.path("calls")))
		for call := range strings.Lines(string(calls)) {
			h.perform(strings.TrimSpace(call))
		}
	}
	return r
}

func (o *operator) logUnlessRepeated(text string) {
	if text != o.lastLogged {
		o.Log(text)
	}
	o.lastLogged = text
}

func (o *operator) answer(prompt string) string {
	switch {
	case strings.HasSuffix(prompt, "user "+readOnlyUser+": "):
		return readOnlyPassword
	case strings.HasPrefix(prompt, "Password"):
		return cluster.RootPassword
	}
	o.numConfirmations++
	if name := promptPattern.FindStringSubmatch(prompt)[1]; name != "" {
		return name
	}
	return "y"
}

// mustRun is like run, but ends the test unless the command succeeds.
func (o *operator) mustRun(h *host, command string) result {
	o.Helper()
	r := o.run(h, command)
	if r.exitCode != 0 {
		o.Fatalf("%s: exit code %d", command, r.exitCode)
	}
	return r
}
