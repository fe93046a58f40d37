package report

import (
	"fmt"
	"strings"

	"github.com/etcd-parallax/parallax/internal/escape"
)

// A Step is one thing that the operator should do.
type Step struct {
	// Text says what to do, and under which condition, in one or more sentences. Its
	// wording may change between releases.
	Text string `json:"text"`
	// Host is the name of the member on whose host to act, which the text also says. It is
	// absent if the step concerns the host that produced the report, or no single one.
	Host string `json:"host,omitempty"`
	// Command is a complete shell command, if the step has one. It contains no password,
	// and may prompt for one. Run it only under the condition in the text.
	Command string `json:"command,omitempty"`
}

// StepLines returns steps as an escaped, numbered list, in which each command has a line
// of its own. Sentences wrap at width columns, unless that is zero.
func StepLines(steps []Step, width int) (lines []string) {
	for i, step := range steps {
		number := fmt.Sprintf("%d. ", i+1)
		lines = append(lines, wrap(number, escape.Text(step.Text), width))
		if step.Command != "" {
			lines = append(lines, strings.Repeat(" ", len(number)+2)+escape.Text(step.Command))
		}
	}
	return lines
}
