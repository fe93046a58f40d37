package cli

import (
	"os"

	"golang.org/x/term"
)

// UseColor reports whether text on standard output should be colored. That
// requires a terminal that supports it, and NO_COLOR to be unset or empty (see
// https://no-color.org).
func UseColor() bool {
	return term.IsTerminal(int(os.Stdout.Fd())) && os.Getenv("NO_COLOR") == "" && os.Getenv("TERM") != "dumb"
}

// TerminalWidth returns the number of columns of standard output, or zero if that is not
// a terminal.
func TerminalWidth() int {
	width, _, err := term.GetSize(int(os.Stdout.Fd()))
	if err != nil {
		return 0
	}
	return width
}
