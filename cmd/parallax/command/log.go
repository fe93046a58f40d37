package command

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// reconnectDelay is how long "parallax log --follow" waits before it reconnects.
const reconnectDelay = 500 * time.Millisecond

// flushInterval is how long "parallax log --follow" collects events before it prints them as text.
const flushInterval = 100 * time.Millisecond

// beforeAnyStart is a sequence number that is lower than any real one, because an instance numbers
// its events from its start time in Unix microseconds.
//
// A request with after=0 comes from a new reader, and gets the whole log. A request with after=1
// looks as if the reader had followed an earlier process. It also gets the whole log, preceded by a
// "dropped" event that warns of possibly missed events.
const beforeAnyStart = 1

// NewLog returns the "parallax log" command.
func NewLog(environ []string, stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "log",
		Aliases: []string{"logs"},
		Short:   "Print the divergence log of a running instance",
		Long: `The log command prints the divergence log of a running "parallax serve" on this
host, or in this container. The log has one line for each key that differs. An
instance keeps its last 16,384 lines in memory, so they do not survive a
restart. Earlier lines are in the file that --divergence-log names, which is
/var/log/parallax/divergence.ndjson for the systemd service.

After a member has skipped a write, many later keys can differ as a consequence.
The text output then leads with the keys that differed first, and only counts
the others. With --verbose or -o json, every line is printed in the log's order.

If the instance has a password or a certificate for etcd, only root and the
instance's own user see the names of the keys.

If nothing listens on the default admin address when the command starts, it
tries the Kubernetes observer on port 23792.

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
	cmd.Flags().BoolVarP(&p.verbose, "verbose", "v", false, "print every key instead of counting the later ones")
	cmd.Flags().Int64Var(&p.after, "after", 0, "skip the lines up to this `SEQ`, which is the seq field of -o json")
	cmd.Flags().Uint32Var(&p.tail, "tail", 0, "start with the last `N` lines instead of all")

	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if p.urls, err = parseAdminURLs(*addresses); err != nil {
			return err
		}
		p.urls = findInstance(cmd, environ, p.urls)
		p.hasTail = cmd.Flags().Changed("tail")
		return p.run(cmd.Context())
	}
	return cmd
}

// A logPrinter prints the divergence log of a running instance. It is used by a single goroutine.
type logPrinter struct {
	stdout, stderr io.Writer
	urls           []endpoint.Endpoint
	format         string
	follow         bool
	verbose        bool
	tail           uint32
	hasTail        bool // distinguishes --tail=0, which skips all old lines, from no --tail

	after          int64 // the sequence number to resume after; initially --after
	hasConnected   bool  // at least one request has been accepted
	isReconnecting bool  // the current outage has been reported on stderr
	hasHiddenKey   bool  // a hidden key has been explained on stderr

	digest divergencelog.Digest // holds the events that have yet to be printed as text
}

// run prints the log. With --follow, it reconnects after each interruption until ctx is canceled.
func (p *logPrinter) run(ctx context.Context) error {
	for {
		err := p.printResponse(ctx)
		statusErr, isRejected := errors.AsType[httpStatusError](err)
		_, isFinal := errors.AsType[cli.ExitError](err)
		switch {
		case isFinal || (err == nil && !p.follow):
			return err
		case p.follow && ctx.Err() != nil:
			// Ctrl-C is the normal way to end --follow.
			return nil
		case statusErr == http.StatusBadRequest && !p.hasConnected:
			// Status 400 means that p.after is out of range. On the first request, it is the user's
			// value.
			return cli.UsageErrorf("--after: %w", err)
		case statusErr == http.StatusBadRequest:
			// p.after came from the instance, but is now beyond the end of its log. The instance
			// must have restarted with its clock set back, so start over.
			p.after = beforeAnyStart
		case !p.follow || (isRejected && !p.hasConnected):
			// Even with --follow, give up if the first response is an HTTP error. Something is
			// listening but does not serve the log, such as an instance with --shadow=false.
			return cli.ExitError{Code: cli.ExitInconclusive, Err: fmt.Errorf("cannot read the divergence log: %w. "+
				`Check that "parallax serve" is running without --shadow=false, and that --admin matches its `+
				"--listen-admin-urls", err)}
		}

		if !p.isReconnecting {
			p.isReconnecting = true
			escape.Fprintf(p.stderr, "Waiting for the instance: %v\n", cmp.Or(err, errors.New("it has stopped")))
		}
		select {
		case <-ctx.Done(): // the next request fails, which ends the loop
		case <-time.After(reconnectDelay):
		}
	}
}

// printResponse requests the lines after p.after and prints them until the response ends. It
// returns a [cli.ExitError] for a failure that a retry cannot fix.
func (p *logPrinter) printResponse(ctx context.Context) error {
	// Limit only the wait for the response headers. With --follow, the body stays open
	// indefinitely.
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

	// If the instance restarts before it has sent a line, reconnecting with after=0 would hide that
	// events may have been missed.
	p.after = max(p.after, beforeAnyStart)
	p.hasConnected = true
	p.isReconnecting = false

	lines := make(chan []byte)
	var readErr error
	go func() {
		defer close(lines)
		readErr = readLines(ctx, body, lines)
	}()
	if err := p.printLines(lines); err != nil {
		return cli.ExitError{Code: cli.ExitInconclusive, Err: err}
	}
	return readErr
}

// readLines sends each line of body to lines, until body ends or ctx is canceled.
func readLines(ctx context.Context, body io.Reader, lines chan<- []byte) error {
	// Events contain no values and truncate long keys, so real lines are far below this limit. A
	// longer line is treated like a broken connection.
	const maxLineBytes = 1 << 20
	for reader := bufio.NewReaderSize(body, maxLineBytes); ; {
		line, err := reader.ReadSlice('\n')
		if errors.Is(err, io.EOF) && len(line) == 0 {
			return nil
		}
		if err != nil {
			// Discard a partial line. p.after has not advanced, so a retry fetches the line again.
			return err
		}
		select {
		case lines <- bytes.Clone(line):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// printLines prints lines until the channel is closed.
func (p *logPrinter) printLines(lines <-chan []byte) (err error) {
	var tick <-chan time.Time // without --follow, the digest gets the whole log before anything is printed
	if p.follow {
		tick = time.Tick(flushInterval)
	}
	for err == nil {
		select {
		case now := <-tick:
			err = p.printText(p.digest.Flush(now, false)...)
		case line, ok := <-lines:
			if !ok {
				return p.printText(p.digest.Flush(time.Now(), true)...)
			}
			err = p.printLine(line)
		}
	}
	return err
}

// printLine prints one JSON line of the log in the selected format, or adds it to the digest. It advances p.after.
func (p *logPrinter) printLine(line []byte) error {
	var event divergencelog.Event
	// Any JSON object would decode, but only a real event has a sequence number.
	if json.Unmarshal(line, &event) != nil || event.Seq == 0 {
		return errors.New("the response is not a divergence log; check --admin")
	}

	if event.KeyHidden && !p.hasHiddenKey {
		p.hasHiddenKey = true
		escape.Fprintf(p.stderr, "%s\n", report.KeysHiddenMessage)
	}

	p.after = event.Seq
	switch {
	case p.format == "json":
		return p.write(escape.JSON(line))
	case p.verbose:
		return p.printText(event)
	}
	p.digest.Add(event)
	return nil
}

func (p *logPrinter) printText(events ...divergencelog.Event) error {
	for _, event := range events {
		if err := p.write([]byte(event.String() + "\n")); err != nil {
			return err
		}
	}
	return nil
}

func (p *logPrinter) write(line []byte) error {
	if _, err := p.stdout.Write(line); err != nil {
		return fmt.Errorf("failed to print the log: %w", err)
	}
	return nil
}
