package main

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A rehearsal follows docs/rehearsals.md in the directory of a kept demo. It omits
// Prometheus, whose rules "make test-deploy" covers.
type rehearsal struct {
	*testing.T
	dir string
}

func (r rehearsal) rehearseAlert() {
	r.poll(r.block("/metrics"), `member_name="m2". 1`)
	r.poll(r.block("parallax runbook"), `demo: DIVERGENT\. m2 differs from m1 and m3`)
	r.poll(`curl -s -o /dev/null -w '%{http_code}' "$PARALLAX_LISTEN_ADMIN_URLS/"`, "^200$")
	for _, want := range []string{
		checkoutKey + " +m2 +missing",
		// The revisions are equal if a lost write happens to make up for the skipped one.
		`Likely cause: .*"parallax runbook (apply|storage)"`,
		"parallax repair remove .* --member=m2 --manual$",
		`^DIVERGENT: m2 differs from the majority \(m1, m3\)`,
		"^exit code 1$",
	} {
		r.poll(r.block("parallax check")+`; echo "exit code $?"`, want)
	}
	r.poll("parallax check --verbose", "bugs that fit: .*18667")
}

// assertCheckIsShort judges the first check that leads to the repair and has no warning, which a busy
// host can cause.
func (r rehearsal) assertCheckIsShort() {
	const maxLines = 34 // if m2 is the leader
	const maxAttempts = 5
	var output string
	for range maxAttempts {
		output = r.start("parallax check 2>/dev/null").finish()
		if strings.Contains(output, "parallax repair remove ") && !strings.Contains(output, "\nWarning") {
			require.LessOrEqual(r, strings.Count(output, "\n"), maxLines, "the number of lines in:\n%s", output)
			return
		}
	}
	r.Errorf("want the repair command without a warning:\n%s", output)
}

func (r rehearsal) rehearseRepair() {
	r.poll(r.block("put /order"), "^SUCCESS$")
	remove := r.start(repeat(r.block("repair remove") + " --yes"))
	remove.waitFor("ACTION: Stop etcd on m2")
	r.run(r.block("democtl stop"), `\A\z`)
	remove.waitFor("m2 has been removed")
	require.Regexp(r, `(?m)^/order +\d+ +the key, which m2 has and m[13] does not$`, remove.finish(), "the lost write")

	rejoin := r.start(repeat(r.block("repair rejoin") + " --yes"))
	rejoin.waitFor(`ACTION: Rename "member"`)
	r.run(r.block("democtl start"), `\A\z`)
	rejoin.waitFor("Repair complete")
	rejoin.finish()
	r.poll("parallax status", "^demo: CONSISTENT")
}

func (r rehearsal) rehearseFailover() {
	// The start revision keeps the watch from missing the event if it is created late.
	watch := r.start(repeat(r.block("watch /hello") + " --rev 1"))
	defer watch.cancel()
	const rowWithClient = `^m[123] +[a-z]+ +[0-9]+ +[1-9]`
	member := r.start(repeat("parallax status | grep -E '" + rowWithClient + "'")).finish()
	member, _, _ = strings.Cut(member, " ")
	require.Regexp(r, `^m[123]$`, member)

	r.run(strings.ReplaceAll(r.block("democtl hang"), "m1", member), `\A\z`)
	r.poll("parallax status", "^"+member+" .* unreachable")
	r.poll(r.block("put /hello"), "^OK$")
	watch.waitFor("world")
	r.run(strings.ReplaceAll(r.block("democtl resume"), "m1", member), `\A\z`)
	r.poll("parallax status", "^demo: CONSISTENT")
}

// poll repeats commands until a line of their output matches pattern.
func (r rehearsal) poll(commands, pattern string) {
	r.Helper()
	r.run(repeat("{ "+commands+"; } | grep -E '"+pattern+"'"), "(?m)"+pattern)
}

// repeat returns a loop that runs commands until they succeed, because an election on a
// busy host can fail any of them. The shell's timeout limits it.
func repeat(commands string) string { return "until " + commands + "; do sleep 0.2; done" }

// block returns the page's first block of commands that contains text.
func (r rehearsal) block(text string) string {
	r.Helper()
	page, err := os.ReadFile("../../../docs/rehearsals.md")
	require.NoError(r, err)
	for _, match := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(match[1], text) {
			return strings.TrimSpace(match[1])
		}
	}
	r.Fatalf("the page has no commands with %q", text)
	return ""
}

// run runs commands, whose output must match pattern.
func (r rehearsal) run(commands, pattern string) {
	r.Helper()
	if output := r.start(commands).finish(); !regexp.MustCompile(pattern).MatchString(output) {
		r.Fatalf("the output of %s does not match %q:\n%s", commands, pattern, output)
	}
}

// A shell runs commands in one of the reader's terminals.
type shell struct {
	t      *testing.T
	cmd    *exec.Cmd
	cancel context.CancelFunc
	lines  *bufio.Scanner
	output strings.Builder
}

func (r rehearsal) start(commands string) *shell {
	r.Helper()
	makefile, err := filepath.Abs("../../../Makefile")
	require.NoError(r, err)
	ctx, cancel := context.WithTimeout(r.Context(), 5*time.Minute)
	cmd := exec.CommandContext(ctx, "bash", "-c", r.block("bin/demo/env")+"\n"+commands)
	cmd.Dir = r.dir
	cmd.Env = append(os.Environ(), "MAKEFILES="+makefile, "no_proxy=*")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	stdout, err := cmd.StdoutPipe()
	cmd.Stderr = cmd.Stdout
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		cancel()
		r.Fatal(err)
	}
	s := &shell{t: r.T, cmd: cmd, cancel: cancel, lines: bufio.NewScanner(stdout)}
	r.Cleanup(func() { s.finish() })
	return s
}

// waitFor reads the output up to a line that contains text.
func (s *shell) waitFor(text string) {
	s.t.Helper()
	for s.lines.Scan() {
		s.output.WriteString(s.lines.Text() + "\n")
		if strings.Contains(s.lines.Text(), text) {
			return
		}
	}
	s.t.Fatalf("%s did not print %q:\n%s", s.cmd, text, &s.output)
}

// finish waits for the commands to end, and returns all of their output.
func (s *shell) finish() string {
	for s.lines.Scan() {
		s.output.WriteString(s.lines.Text() + "\n")
	}
	_ = s.cmd.Wait() // a divergence is reported with exit code 1
	s.cancel()
	return s.output.String()
}
