package command

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/divergencelog"
	"github.com/etcd-parallax/parallax/internal/escape"
)

// reconnectDelay is the time between two attempts of "parallax log --follow".
const reconnectDelay = 500 * time.Millisecond

// beforeAnyStart is a position in the log that yields all lines, after a notice of a gap.
const beforeAnyStart = 1

// NewLog returns the "parallax log" command.
func NewLog(environ []string, stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "log",
		Aliases: []string{"logs"},
		Short:   "Print the divergence log of a running instance",
		Long: `The log command prints the divergence log of a running "parallax serve" on this
host, or in this container. The log has one line for each key that differs. An
instance keeps its last 16,384 lines in memory.

With --follow, the command waits for new lines, and reconnects if the instance
restarts or the connection breaks.

Exit codes:
  0  The log was printed, regardless of its contents.
  2  The command line is invalid.
  3  The log could not be read or printed.`,
		Example: `  # Watch for divergences
  parallax log --tail 10 --follow

  # List the keys that differ
  parallax log -o json | jq -r 'select(.event == "divergence") | .key // empty'`,
		Args: rejectArgs,
	}
	p := &logPrinter{stdout: stdout, stderr: stderr}
	addresses := addAdminFlag(cmd, environ)
	addOutputFlag(cmd, &p.format, "output format", "text", "json")
	cmd.Flags().BoolVarP(&p.follow, "follow", "f", false, "keep printing new lines until interrupted")
	cmd.Flags().Int64Var(&p.after, "after", 0, "skip the lines up to this `SEQ`, which is the seq field of -o json")
	cmd.Flags().Uint32Var(&p.tail, "tail", 0, "start with the last `N` lines instead of all")

	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if p.urls, err = parseAdminURLs(*addresses); err != nil {
			return err
		}
		p.hasTail = cmd.Flags().Changed("tail")
		return p.run(cmd.Context())
	}
	return cmd
}

// A logPrinter prints the divergence log of a running instance.
type logPrinter struct {
	stdout, stderr io.Writer
	urls           []endpoint.Endpoint
	format         string
	follow         bool
	tail           uint32
	hasTail        bool

	after          int64 // the sequence number of the last line that was printed
	hasConnected   bool
	isReconnecting bool
}

func (p *logPrinter) run(ctx context.Context) error {
	for {
		err := p.printResponse(ctx)
		statusErr, isRejected := errors.AsType[httpStatusError](err)
		_, isFinal := errors.AsType[cli.ExitError](err)
		switch {
		case isFinal || (err == nil && !p.follow):
			return err
		case p.follow && ctx.Err() != nil:
			return nil
		case statusErr == http.StatusBadRequest && !p.hasConnected:
			return cli.UsageErrorf("--after: %w", err)
		case statusErr == http.StatusBadRequest:
			p.after = beforeAnyStart // the instance has restarted with its clock set back
		case !p.follow || (isRejected && !p.hasConnected):
			return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("cannot read the divergence log: %w. "+
				`Check that "parallax serve" is running without --shadow=false, and that --admin matches its `+
				"--listen-admin-urls", err)}
		}
		if !p.isReconnecting {
			p.isReconnecting = true
			escape.Fprintf(p.stderr, "Waiting for the instance: %v\n", cmp.Or(err, errors.New("it has stopped")))
		}
		select {
		case <-ctx.Done():
		case <-time.After(reconnectDelay):
		}
	}
}

// printResponse requests the lines after p.after and prints them. It returns a
// [cli.ExitError] if another attempt would be of no use.
func (p *logPrinter) printResponse(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(statusTimeout, func() { cancel(errors.New("the instance did not respond")) })
	path := fmt.Sprintf("/v1/log?after=%d&follow=%t", p.after, p.follow)
	if p.hasTail && !p.hasConnected { // a reconnection must not skip lines
		path += fmt.Sprintf("&tail=%d", p.tail)
	}
	body, err := openAdminAPI(ctx, p.urls, path)
	timeout.Stop()
	if err != nil {
		return err
	}
	defer body.Close()
	p.after = max(p.after, beforeAnyStart) // in case the connection ends before the first line
	p.hasConnected = true
	p.isReconnecting = false

	const maxLineBytes = 1 << 20
	for reader := bufio.NewReaderSize(body, maxLineBytes); ; {
		line, err := reader.ReadSlice('\n')
		if errors.Is(err, io.EOF) && len(line) == 0 {
			return nil
		}
		if err != nil {
			return err
		}
		if err := p.printLine(line); err != nil {
			return cli.ExitError{Code: cli.ExitInconclusive, Err: err}
		}
	}
}

func (p *logPrinter) printLine(line []byte) error {
	var event divergencelog.Event
	if json.Unmarshal(line, &event) != nil || event.Seq == 0 {
		return errors.New("the response is not a divergence log; check --admin")
	}
	output := escape.JSON(line)
	if p.format != "json" {
		output = []byte(event.String() + "\n")
	}
	if _, err := p.stdout.Write(output); err != nil {
		return fmt.Errorf("failed to print the log: %w", err)
	}
	p.after = event.Seq
	return nil
}
