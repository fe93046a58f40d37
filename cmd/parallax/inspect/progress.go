package inspect

import (
	"fmt"
	"io"
	"os"
	"slices"
	"time"
)

// progress tells how far a check is: on a terminal in one line, otherwise every ten seconds.
type progress struct {
	to       io.Writer // errors are left out: nobody may read it
	terminal bool
	began    time.Time
	last     time.Time // when it was shown
	said     []string  // by once
}

const (
	perLine = 200 * time.Millisecond
	perText = 10 * time.Second
)

func newProgress(to io.Writer) *progress {
	now := time.Now()
	p := &progress{to: to, began: now, last: now}
	if info, err := os.Stderr.Stat(); err == nil {
		p.terminal = info.Mode()&os.ModeCharDevice != 0
	}
	return p
}

// during a call, show again and again.
func (p *progress) during(call, show func()) {
	ended := make(chan struct{})
	go func() { defer close(ended); call() }()
	tick := time.NewTicker(perLine)
	defer tick.Stop()
	for {
		select {
		case <-ended:
			return
		case <-tick.C:
			show()
		}
	}
}

// line that the next one replaces, if it is time for one.
func (p *progress) line(text string) {
	now, pause := time.Now(), perText
	if p.terminal {
		pause = perLine
	}
	if now.Sub(p.last) < pause {
		return
	}
	p.last = now
	if p.terminal {
		p.clear()
		// cut off at the edge: of a line that is wrapped only the last row can be cleared
		_, _ = io.WriteString(p.to, "\x1b[?7l"+text+"\x1b[?7h")
		return
	}
	_, _ = fmt.Fprintf(p.to, "parallax: %s\n", text)
}

// once says something that is to stay.
func (p *progress) once(text string) {
	if slices.Contains(p.said, text) {
		return
	}
	p.said = append(p.said, text)
	p.clear()
	_, _ = fmt.Fprintf(p.to, "parallax: %s\n", text)
}

// clear the line.
func (p *progress) clear() {
	if p.terminal {
		_, _ = io.WriteString(p.to, "\r\x1b[K")
	}
}
