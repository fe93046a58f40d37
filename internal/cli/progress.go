package cli

import (
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/pkg/escape"
)

// A Progress prints the progress of a long-running command. On a terminal it
// rewrites a single status line. Otherwise it prints a new line at most every
// ten seconds. Write errors are ignored, because the reader may have exited.
//
// A Progress is not safe for concurrent use.
type Progress struct {
	out          io.Writer
	isTerminal   bool
	lastUpdateAt time.Time
	printedOnce  []string // the messages that PrintOnce has printed
}

// These are the minimum intervals between updates of the status line.
const (
	terminalUpdateInterval = 200 * time.Millisecond
	logUpdateInterval      = 10 * time.Second
)

// These are ANSI escape sequences for terminals.
const (
	ansiClearLine       = "\r\x1b[K"
	ansiDisableWrapping = "\x1b[?7l"
	ansiEnableWrapping  = "\x1b[?7h"
)

// NewProgress returns a Progress that writes to out, which is normally a
// wrapper of [os.Stderr]. It treats out as a terminal if os.Stderr is a
// character device.
func NewProgress(out io.Writer) *Progress {
	// Start the first interval now, so that a quick command prints no status line at all.
	now := time.Now()
	p := &Progress{out: out, lastUpdateAt: now}
	if info, err := os.Stderr.Stat(); err == nil {
		p.isTerminal = info.Mode()&os.ModeCharDevice != 0
	}
	return p
}

// Update shows text as the status line. It does nothing if the previous update
// was too recent.
func (p *Progress) Update(text string) {
	minInterval := logUpdateInterval
	if p.isTerminal {
		minInterval = terminalUpdateInterval
	}
	now := time.Now()
	if now.Sub(p.lastUpdateAt) < minInterval {
		return
	}
	p.lastUpdateAt = now

	if !p.isTerminal {
		escape.Fprintf(p.out, "parallax: %s\n", text)
		return
	}

	// Truncate the text at the edge of the terminal. If it wrapped, Clear would
	// erase only its last row.
	p.Clear()
	_, _ = io.WriteString(p.out, ansiDisableWrapping+escape.Text(text)+ansiEnableWrapping)
}

// Estimate is like [Progress.Update], but appends the percentage done and a linear estimate of the
// remaining time. fraction is the share of the task that has been completed since startedAt. Unless
// it is strictly between 0 and 1, only text is shown.
func (p *Progress) Estimate(text string, fraction float64, startedAt time.Time) {
	if fraction > 0 && fraction < 1 {
		remaining := time.Duration((1 - fraction) / fraction * float64(time.Since(startedAt)))
		text += fmt.Sprintf(", %d%% done, about %s remaining", int(100*fraction), remaining.Round(time.Second))
	}
	p.Update(text)
}

// Reading returns a callback that shows the progress of reading name, given the number of bytes
// read so far and in total. The time estimate counts from the call to Reading.
func (p *Progress) Reading(name string) func(done, total int64) {
	startedAt := time.Now()
	return func(done, total int64) { p.Estimate("reading "+name, float64(done)/float64(total), startedAt) }
}

// PrintOnce prints text on a line that is not overwritten, unless it has
// printed the same text before.
func (p *Progress) PrintOnce(text string) {
	if slices.Contains(p.printedOnce, text) {
		return
	}
	p.printedOnce = append(p.printedOnce, text)
	p.Clear()
	escape.Fprintf(p.out, "parallax: %s\n", text)
}

// Clear erases the status line if the output is a terminal.
func (p *Progress) Clear() {
	if p.isTerminal {
		_, _ = io.WriteString(p.out, ansiClearLine)
	}
}
