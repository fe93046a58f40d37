package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// A terminal prints the demo's output, in color if the output supports it.
//
// It ignores write errors. If the output is closed, the process receives SIGHUP
// or SIGPIPE, which shuts the demo down gracefully.
type terminal struct {
	out         *os.File
	useColor    bool
	numHeadings int

	// shellVariables are substituted for their values in the displayed
	// commands, to keep those short.
	shellVariables []shellVariable
}

type shellVariable struct{ name, value string }

// String returns the variable as a shell assignment.
func (v shellVariable) String() string { return v.name + "=" + v.value }

func newTerminal(file *os.File) *terminal {
	info, err := file.Stat()
	isTTY := err == nil && info.Mode()&os.ModeCharDevice != 0
	useColor := isTTY && os.Getenv("TERM") != "dumb" && os.Getenv("NO_COLOR") == ""
	return &terminal{out: file, useColor: useColor}
}

// These text styles are parameters of the ANSI "Select Graphic Rendition"
// escape sequence.
const (
	stylePlain = ""
	styleDim   = "2"
	styleCyan  = "36"
)

// printIndented prints each line of text, indented and in the given style.
func (t *terminal) printIndented(style, text string) {
	for line := range strings.Lines(text) {
		line = strings.TrimRight("   "+line, " \r\n")
		if t.useColor && style != stylePlain {
			line = "\x1b[" + style + "m" + line + "\x1b[0m"
		}
		_, _ = fmt.Fprintln(t.out, line)
	}
}

// printHeading prints the numbered heading of the next step of the demo.
func (t *terminal) printHeading(title string) {
	t.numHeadings++
	_, _ = fmt.Fprintf(t.out, "\n%d. %s\n", t.numHeadings, title)
}

// printf prints explanatory text.
func (t *terminal) printf(format string, args ...any) {
	t.printIndented(stylePlain, fmt.Sprintf(format, args...))
}

// printCommand prints a command as it would appear at a shell prompt.
func (t *terminal) printCommand(commandLine string) {
	t.printIndented(styleCyan, "$ "+strings.ReplaceAll(commandLine, "\n", "\n> "))
}

// printOutput prints secondary text, such as the output of another program, in
// a dim style.
func (t *terminal) printOutput(text string) { t.printIndented(styleDim, text) }

// etcdClientLogLevel makes etcdctl's client library log only errors. Its
// warnings would repeat, in JSON, the messages that etcdctl prints itself.
var etcdClientLogLevel = shellVariable{"ETCD_CLIENT_DEBUG", "error"}

// A command is an invocation of etcdctl or Parallax that the demo displays and
// runs.
type command struct {
	path         string // of the executable
	args         []string
	stdin        string // displayed as a here-document
	comment      string // displayed as a shell comment after the command
	grep         string // if set, only the lines that contain it are displayed
	wantExitCode int
}

// runCommand prints the command, runs it and prints its output. It returns an
// error if the exit code is not the expected one.
func (d *demo) runCommand(ctx context.Context, c command) error {
	commandLine := filepath.Base(c.path) + " " + strings.Join(c.args, " ")
	displayed := commandLine
	if c.stdin != "" {
		displayed += " <<END\n" + c.stdin + "END"
	}
	if c.grep != "" {
		displayed += " | grep " + c.grep
	}
	for _, v := range d.shellVariables {
		displayed = strings.ReplaceAll(displayed, v.value, "$"+v.name)
	}
	if c.comment != "" {
		displayed = fmt.Sprintf("%-65s # %s", displayed, c.comment)
	}
	d.printCommand(displayed)

	cmd := exec.CommandContext(ctx, c.path, c.args...)
	// Drop the user's ETCDCTL_* and PARALLAX_* variables, which would change
	// what the displayed command does.
	for _, entry := range append(os.Environ(), etcdClientLogLevel.String()) {
		if !strings.HasPrefix(entry, "ETCDCTL_") && !strings.HasPrefix(entry, "PARALLAX_") {
			cmd.Env = append(cmd.Env, entry)
		}
	}
	cmd.Stdin = strings.NewReader(c.stdin)
	output, err := cmd.CombinedOutput()
	if c.grep != "" && err == nil {
		if output = linesContaining(output, c.grep); len(output) == 0 {
			return fmt.Errorf("the output of %q does not mention %s", commandLine, c.grep)
		}
	}
	if len(output) == 0 {
		output = []byte("(no output)")
	}
	d.printOutput(string(output))

	if cmd.ProcessState == nil || !cmd.ProcessState.Exited() {
		return fmt.Errorf("failed to run %q: %w", commandLine, err)
	}
	if code := cmd.ProcessState.ExitCode(); code != c.wantExitCode {
		return fmt.Errorf("the command %q exited with code %d, but the demo expected %d",
			commandLine, code, c.wantExitCode)
	}
	return nil
}

func linesContaining(text []byte, substring string) []byte {
	var matches []byte
	for line := range bytes.Lines(text) {
		if bytes.Contains(line, []byte(substring)) {
			matches = append(matches, line...)
		}
	}
	return matches
}
