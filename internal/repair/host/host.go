// Package host implements the repair steps that run on a member's host, where
// etcd is either a kubeadm static Pod or a systemd unit.
//
// The steps keep no state of their own. Each one derives what remains to be
// done from the files on the host, so it can be interrupted at any point and
// run again. Three rules make that safe:
//
//   - The write-ahead log (WAL) identifies the member. Data is moved only after
//     its WAL has been read, and is never deleted.
//   - etcd is held before its data moves: it is stopped in a way that also
//     survives a reboot. Without data, it could bootstrap a new cluster.
//   - The original configuration is never edited. A manifest is moved out of
//     the kubelet's directory and later moved back, and a unit gets a drop-in
//     that is later removed.
package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
)

const (
	// DefaultStartTimeout is the recommended value for [Host.StartTimeout].
	DefaultStartTimeout = 5 * time.Minute

	// stopTimeout is how long to wait for a Pod or a process to end.
	stopTimeout  = 2 * time.Minute
	pollInterval = 250 * time.Millisecond
	textColumns  = 100
)

// Overrides holds the flags with which the operator locates etcd on this host.
// They take precedence over what is read from etcd's manifest or unit.
type Overrides struct {
	// DataDir is etcd's data directory.
	DataDir string
	// WALDir is etcd's WAL directory, if it is outside the data directory.
	WALDir string
	// SystemdUnit is the systemd unit that runs etcd. If it is set, a kubeadm
	// manifest is ignored.
	SystemdUnit string
}

// AddFlags adds --data-dir, --wal-dir and --unit to flags.
func (o *Overrides) AddFlags(flags *pflag.FlagSet) {
	flags.StringVar(&o.DataDir, "data-dir", "", "etcd's data `directory` (default: from its manifest or unit)")
	flags.StringVar(&o.WALDir, "wal-dir", "", "etcd's WAL `directory` (default: from its manifest or unit)")
	flags.StringVar(&o.SystemdUnit, "unit", "",
		"`name` of the systemd unit that runs etcd (default: kubeadm's static Pod, or else etcd.service)")
}

// A Host performs repair steps on the machine on which it runs. Each step
// describes itself on Out, asks for confirmation, and waits for its result.
// Errors carry an exit code as a [cli.ExitError].
type Host struct {
	Overrides

	// OS provides access to files and programs.
	OS OS
	// Cluster reports the state of the members. It may be nil for the methods
	// that are documented not to use it.
	Cluster ClusterStatusReader
	// ConfirmOptions determines how a step is confirmed.
	ConfirmOptions confirm.Options
	// StartTimeout is how long to wait for a started member to serve requests.
	StartTimeout time.Duration
	// Out receives all text, including the confirmation prompt.
	Out io.Writer
}

// A plannedChange is one modification of the host, with the sentence that
// announces it.
type plannedChange struct {
	description string
	apply       func(context.Context) error
}

// A step is the plan for one repair command: the changes that remain to be made
// on this host, and the text that describes them to the operator. A step
// without changes has already been performed, and needs no confirmation. Its
// await function still runs, and may remove auxiliary files that an interrupted
// run has left.
type step struct {
	title           string
	changes         []plannedChange
	riskDescription string
	rollbackAdvice  string
	warnings        []string

	// nameToConfirm, if not empty, is what the operator has to type to confirm.
	nameToConfirm string

	// resultMessage describes the outcome.
	resultMessage string
	// await, if non-nil, runs after the changes. It waits for the outcome and
	// returns a description that replaces resultMessage.
	await func(context.Context) (string, error)
	// nextStepAdvice says what to do afterwards. If empty, nothing is printed.
	nextStepAdvice string
}

const continueRepair = `return to the host where you run "parallax repair next", and follow its instructions.`

func (s *step) hasSameChanges(other *step) bool {
	return slices.EqualFunc(s.changes, other.changes, func(a, b plannedChange) bool {
		return a.description == b.description
	})
}

// planAndApplyStep runs one repair command. It calls plan to compute the
// [step], asks the operator to confirm any changes, and applies them while it
// holds the host's lock. plan is called again after locking, and must not
// change anything.
func (h *Host) planAndApplyStep(ctx context.Context, plan func(context.Context) (*step, error)) error {
	s, err := plan(ctx)
	if err != nil {
		return nothingChangedError(ctx, err)
	}
	if len(s.changes) > 0 {
		h.printStep(s)
		if confirmed, err := h.confirmStep(ctx, s); !confirmed {
			return err
		}
	} else if h.ConfirmOptions.DryRun {
		h.printLabeled("Already done: ", s.resultMessage)
		return nil
	}

	unlock, err := h.lock()
	if err != nil {
		return nothingChangedError(ctx, err)
	}
	defer unlock()

	// The operator may have taken a long time to confirm, so plan the step again,
	// and refuse to continue if its changes are now different.
	current, err := plan(ctx)
	if err != nil {
		return nothingChangedError(ctx, err)
	}
	if !current.hasSameChanges(s) {
		return nothingChangedError(ctx, errors.New("the state of this host has just changed; run the command again"))
	}
	return h.applyStep(ctx, current)
}

func (h *Host) confirmStep(ctx context.Context, s *step) (bool, error) {
	if s.nameToConfirm != "" {
		return h.ConfirmOptions.AskForName(ctx, h.Out, s.nameToConfirm)
	}
	return h.ConfirmOptions.Ask(ctx, h.Out, "Proceed?")
}

func (h *Host) applyStep(ctx context.Context, s *step) error {
	for i, c := range s.changes {
		err := ctx.Err()
		if err == nil {
			err = c.apply(ctx)
		}
		if err != nil {
			return exitErrorWithHostState(ctx, err, fmt.Sprintf(
				"Change %d of %d is incomplete. No data was lost; run the command again to continue.",
				i+1, len(s.changes)))
		}
	}
	if s.await != nil {
		var err error
		if s.resultMessage, err = s.await(ctx); err != nil {
			return exitErrorWithHostState(ctx, err, "No data was lost, and it is safe to run the command again.")
		}
	}

	if len(s.changes) == 0 {
		h.printLabeled("Already done: ", s.resultMessage)
	} else {
		h.printLabeled("Done: ", s.resultMessage)
	}
	if s.nextStepAdvice != "" {
		h.printLabeled("Next: ", s.nextStepAdvice)
	}
	return nil
}

// lock keeps other repair commands from changing this host until unlock is
// called. It locks an existing directory, so that it leaves no file behind and
// works on a full disk.
func (h *Host) lock() (unlock func(), err error) {
	unlock, err = tryLock(h.OS, "/etc", lockExclusive)
	if errors.Is(err, errLocked) {
		err = errors.New("another repair command is running on this host; wait for it to finish")
	}
	return unlock, err
}

func nothingChangedError(ctx context.Context, err error) error {
	return exitErrorWithHostState(ctx, err, "Nothing was changed.")
}

// exitErrorWithHostState returns the error with which a command ends. hostState
// says in what state the host was left.
func exitErrorWithHostState(ctx context.Context, err error, hostState string) error {
	switch {
	case ctx.Err() != nil:
		err = fmt.Errorf("interrupted: %w", ctx.Err())
	case errors.Is(err, fs.ErrPermission):
		err = fmt.Errorf("%w; run the command as root", err)
	}
	return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("%w\n%s", err, hostState)}
}

func (h *Host) printStep(s *step) {
	h.printLabeled("", s.title)
	for i, c := range s.changes {
		h.printLabeled(fmt.Sprintf("  %d. ", i+1), c.description)
	}
	for _, warning := range s.warnings {
		h.printLabeled("  Warning:  ", warning)
	}
	h.printLabeled("  Risk:     ", s.riskDescription)
	h.printLabeled("  Rollback: ", s.rollbackAdvice)
}

// wordPattern matches the pieces of text that [Host.printLabeled] never splits
// across lines. A command that is in quotes or at the end of the text is one
// piece, so that it can be copied.
var wordPattern = regexp.MustCompile(`"[^"]*"\S*|parallax repair .*|\S+`)

// printLabeled escapes text and writes it after label, wrapped with a hanging
// indent.
func (h *Host) printLabeled(label, text string) {
	var b strings.Builder
	b.WriteString(label)
	column := len(label)
	for i, word := range wordPattern.FindAllString(escape.Text(text), -1) {
		width := utf8.RuneCountInString(word)
		if i > 0 && column+1+width > textColumns {
			b.WriteString("\n" + strings.Repeat(" ", len(label)))
			column = len(label)
		} else if i > 0 {
			b.WriteByte(' ')
			column++
		}
		b.WriteString(word)
		column += width
	}
	_, _ = fmt.Fprintln(h.Out, b.String()) // a closed output must not abort a step
}

// commandLine returns a "parallax repair" command line to suggest to the
// operator. It repeats the --data-dir, --wal-dir and --unit flags of this run.
func (h *Host) commandLine(subcommand string, args ...string) string {
	words := append([]string{"parallax repair", subcommand}, args...)
	for _, flag := range [][2]string{{"data-dir", h.DataDir}, {"wal-dir", h.WALDir}, {"unit", h.SystemdUnit}} {
		if flag[1] != "" {
			words = append(words, "--"+flag[0]+"="+cli.ShellQuote(flag[1]))
		}
	}
	return strings.Join(words, " ")
}

var errTimeout = errors.New("timed out")

// poll calls isDone until it returns true or an error. It returns errTimeout if
// that has not happened within timeout.
func poll(ctx context.Context, timeout time.Duration, isDone func() (bool, error)) error {
	deadline := time.Now().Add(timeout)
	for {
		if done, err := isDone(); done || err != nil {
			return err
		}
		if time.Now().After(deadline) {
			return errTimeout
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pollInterval):
		}
	}
}
