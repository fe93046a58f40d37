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
