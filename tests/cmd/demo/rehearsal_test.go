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
)

// A rehearsal follows docs/operations.md in the directory of a kept demo. It omits
// Prometheus, whose rules "make test-deploy" covers.
type rehearsal struct {
	*testing.T
	dir string
}

func (r rehearsal) rehearseAlert() {
	r.run(r.block("/metrics"), `member_name="m2"} 1`)
	r.run(r.block("parallax runbook"), `demo: DIVERGENT\. m2 differs from m1 and m3`)
	r.run(r.block("parallax check"),
		checkoutKey+` +m2 +missing(?s:.*)Likely cause(?s:.*)18667(?s:.*)parallax repair remove `)
}

func (r rehearsal) rehearseRepair() {
	remove := r.start(r.block("repair remove") + " --yes")
	remove.waitFor("ACTION: Stop etcd on m2")
	r.run(r.block("democtl stop"), `\A\z`)
	remove.waitFor("m2 has been removed")
	remove.finish()

	rejoin := r.start(r.block("repair rejoin") + " --yes")
	rejoin.waitFor("ACTION: Move the old data")
	r.run(r.block("democtl start"), `\A\z`)
	rejoin.waitFor("Repair complete")
	rejoin.finish()
	r.waitForStatus("^demo: CONSISTENT")
}

func (r rehearsal) rehearseFailover() {
	// The start revision keeps the watch from missing the event if it is created late. A
	// busy host can also give it another member, or fail the first write.
	watch := r.start(r.block("watch /hello") + " --rev 1")
	defer watch.cancel()
	r.waitForStatus(`^m[123] +[a-z]+ +[0-9]+ +[1-9]`)
	r.run("until "+r.block("democtl hang")+"; do sleep 0.2; done", "OK")
	watch.waitFor("world")
	r.waitForStatus("^m2 .* unreachable")
	r.run(r.block("democtl resume"), `\A\z`)
	r.waitForStatus("^demo: CONSISTENT")
}

func (r rehearsal) waitForStatus(pattern string) {
	r.Helper()
	r.run("until parallax status | grep -E '"+pattern+"'; do sleep 0.2; done", pattern)
}

// block returns the page's first block of commands that contains text.
func (r rehearsal) block(text string) string {
	r.Helper()
	page, err := os.ReadFile("../../../docs/operations.md")
	if err != nil {
		r.Fatal(err)
	}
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
	if err != nil {
		r.Fatal(err)
	}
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
