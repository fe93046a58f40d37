// Package confirm asks the operator to confirm a repair step.
package confirm

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"golang.org/x/term"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// These errors explain why a step was not confirmed. They are returned wrapped
// in a [cli.ExitError] with the code [cli.ExitUsage].
var (
	ErrNoTerminal = errors.New("this step needs confirmation, but standard input is not a terminal; " +
		"run the command in a terminal (with ssh, use -t), or pass --yes")
	ErrDeclined = errors.New("the step was not confirmed, so it was not performed")
)

// Options determines how a step is confirmed. The zero value asks on standard
// input, provided that it is a terminal.
type Options struct {
	// AssumeYes confirms the step without asking.
	AssumeYes bool
	// DryRun makes a command describe its step without performing it. It takes
	// precedence over AssumeYes.
	DryRun bool
	// Input supplies the operator's answers. If nil, standard input is used.
	Input io.Reader
}

// AddFlags adds --yes and --dry-run to fs.
func (o *Options) AddFlags(fs *pflag.FlagSet) {
	fs.BoolVar(&o.DryRun, "dry-run", false, "list the phases, but do not change anything")
	fs.BoolVarP(&o.AssumeYes, "yes", "y", false, "do not prompt for confirmation")
}

// Ask writes a yes-or-no question such as "Proceed?" to out, and reports whether the step may be
// performed. Only "y" and "yes", in either case, confirm the step.
//
// In a dry run, Ask prints that nothing was changed and returns false, nil. Otherwise a false
// result comes with an error, which is a failure to write to out or wraps [ErrNoTerminal] or
// [ErrDeclined]. Canceling ctx or ending the input counts as declining. After a cancellation, a
// read of the input may still be pending, so do not ask again.
func (o *Options) Ask(ctx context.Context, out io.Writer, question string) (bool, error) {
	return o.ask(ctx, out, question+" [y/N] ", func(answer string) bool {
		return strings.EqualFold(answer, "y") || strings.EqualFold(answer, "yes")
	})
}

// AskForName is like [Options.Ask], but the operator has to type the name of the
// affected member. It is for steps that can lose data or quorum. The name must
// not be empty.
func (o *Options) AskForName(ctx context.Context, out io.Writer, memberName string) (bool, error) {
	name := escape.Text(memberName)
	return o.ask(ctx, out, fmt.Sprintf("To proceed, type the member's name (%s): ", name), func(answer string) bool {
		return answer != "" && answer == strings.TrimSpace(name)
	})
}

// ask prints prompt, reads one line, and reports whether accepts approves of the trimmed line.
func (o *Options) ask(ctx context.Context, out io.Writer, prompt string, accepts func(string) bool) (bool, error) {
	if o.DryRun {
		_, err := fmt.Fprintln(out, "Dry run: nothing was changed.")
		return false, err
	}
	if o.AssumeYes {
		return true, nil
	}

	input := o.Input
	if input == nil {
		if !term.IsTerminal(int(os.Stdin.Fd())) {
			return false, cli.UsageErrorf("%w", ErrNoTerminal)
		}
		input = os.Stdin
	}
	if _, err := io.WriteString(out, prompt); err != nil {
		return false, err
	}

	// A read from a terminal cannot be interrupted, so read in a goroutine. If ctx is canceled, the
	// goroutine is left behind until a line arrives or the process exits.
	answers := make(chan string, 1)
	go func() { answers <- readLine(input) }()
	select {
	case answer := <-answers:
		// select picks at random if both cases are ready, but an interrupt must win.
		if accepts(strings.TrimSpace(answer)) && ctx.Err() == nil {
			return true, nil
		}
	case <-ctx.Done():
		_, _ = fmt.Fprintln(out) // end the prompt's line; a failure is only cosmetic
	}
	return false, cli.UsageErrorf("%w", ErrDeclined)
}

// readLine returns the next line of r, or "" if r ends before a newline. It
// reads one byte at a time, so that it does not consume a later answer.
func readLine(r io.Reader) string {
	var line []byte
	b := make([]byte, 1)
	for {
		if _, err := io.ReadFull(r, b); err != nil {
			return ""
		}
		if b[0] == '\n' {
			return string(line)
		}
		line = append(line, b[0])
	}
}
