package testutil

import (
	"fmt"
	"regexp"
)

// crashPattern matches a report of the race detector, a panic or fatal error
// that ended a Go program, and the log message for a panic that Parallax
// recovered from. The latter has a stack trace, whatever its wording.
var crashPattern = regexp.MustCompile(`(?m)WARNING: DATA RACE|^(panic|fatal error): |goroutine \d+ \[running`)

// CheckNoCrash returns an error if the output of a Parallax process reports a
// panic or a data race.
//
// The exit code is not enough: a panic exits with 2, like a usage error; a
// recovered panic does not exit at all; and a data race changes the exit code
// only if the process would otherwise have exited with 0.
func CheckNoCrash(output []byte) error {
	if match := crashPattern.Find(output); match != nil {
		return fmt.Errorf("parallax reported a panic or data race (%q):\n%s", match, output)
	}
	return nil
}
