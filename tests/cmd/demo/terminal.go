package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// A terminal prints the demo's output, in color if the output supports it.
type terminal struct {
	out         *os.File
	useColor    bool
	numHeadings int
	writeErr    error // of the last indented line
}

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
		_, t.writeErr = fmt.Fprintln(t.out, line)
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
	t.printIndented(styleCyan, "$ "+commandLine)
}

// printOutput prints secondary text, such as the output of another program, in
// a dim style.
func (t *terminal) printOutput(text string) { t.printIndented(styleDim, text) }

// A command is an invocation of etcdctl or Parallax that the demo displays and
// runs.
type command struct {
	path string // of the executable
	args []string
	env  []string       // additional variables, which are not displayed
	grep *regexp.Regexp // if set, only the lines that match are displayed
}

// runCommand prints the command, runs it and prints its output.
func (t *terminal) runCommand(ctx context.Context, c command) error {
	commandLine := filepath.Base(c.path) + " " + strings.Join(c.args, " ")
	if c.grep != nil {
		commandLine += fmt.Sprintf(" | grep -E '%s'", c.grep)
	}
	t.printCommand(commandLine)

	cmd := exec.CommandContext(ctx, c.path, c.args...)
	cmd.Env = append(os.Environ(), c.env...)
	output, err := cmd.CombinedOutput()
	if err != nil {
		return fmt.Errorf("failed to run %q: %w\n%s", commandLine, err, output)
	}
	for line := range strings.Lines(string(output)) {
		if c.grep == nil || c.grep.MatchString(line) {
			t.printOutput(line)
		}
	}
	return nil
}
