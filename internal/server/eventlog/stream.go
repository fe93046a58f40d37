package eventlog

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"
)

const (
	// slowWriteThreshold is how long a write to the output may block before
	// that is reported as an error.
	slowWriteThreshold = 5 * time.Second

	// shutdownWriteTimeout is how long a blocked write to the output may delay
	// shutdown.
	shutdownWriteTimeout = time.Second
)

var errOutputBlocked = errors.New(
	"the write is blocked because the process that reads the output is not keeping up, or the disk is not responding")

// StreamTo writes each line that this process appends to w, which is typically
// an [OutputFile] or a pipe. Failed writes are retried with backoff. If w falls
// far behind, lines that have left the log's buffer are skipped. onError is
// called with an error when writes start to fail or block, and with nil when
// they succeed again.
//
// When ctx is canceled, StreamTo writes the remaining lines and returns. If a
// write then fails or blocks for a second, it returns an error and those lines
// are lost.
func (l *Log) StreamTo(ctx context.Context, w io.Writer, onError func(error)) error {
	out := &retryingWriter{ctx: ctx, w: w, reopenCh: l.reopenCh, onError: onError}
	var lastWrittenSeq int64
	for {
		lines, lastSeq, more := l.takeLinesForStream(lastWrittenSeq)
		for _, line := range lines {
			if err := out.writeWithRetry(line); err != nil {
				return err
			}
		}
		lastWrittenSeq = lastSeq

		select {
		case <-more:
		case <-l.reopenCh:
			if file, ok := w.(*OutputFile); ok {
				_ = file.Close() // writes are unbuffered, so no line can be lost
				if err := out.writeWithRetry(nil); err != nil {
					return err
				}
			}
		case <-ctx.Done():
			if !isClosed(more) {
				return nil
			}
		}
	}
}

// takeLinesForStream is like [Log.Since], but also dequeues the lines that were
// added with [Log.AppendStreamOnly] and merges them into the result in order.
// It skips the line that was recovered from the data directory, because that
// line belongs to the previous process.
func (l *Log) takeLinesForStream(seq int64) (lines [][]byte, lastSeq int64, more <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()

	entries, lastSeq := l.entriesSince(max(seq, l.previousProcessSeq))
	entries = slices.Concat(entries, l.streamOnlyEntries)
	l.streamOnlyEntries = nil
	slices.SortFunc(entries, func(a, b entry) int { return cmp.Compare(a.seq, b.seq) })
	return linesWithSyncStatus(entries), lastSeq, l.published
}

// ReopenOutput makes [Log.StreamTo] close and reopen its [OutputFile] without
// waiting for the next line. Call it after log rotation, and at startup so that
// a bad path is reported early. It never blocks.
func (l *Log) ReopenOutput() {
	select {
	case l.reopenCh <- struct{}{}:
	default:
	}
}

// A retryingWriter writes to an output that may fail or block indefinitely.
type retryingWriter struct {
	ctx       context.Context
	w         io.Writer
	reopenCh  <-chan struct{}
	onError   func(error)
	isFailing bool
}

// reportResult calls onError if writes have started or stopped failing.
func (rw *retryingWriter) reportResult(err error) {
	if isFailing := err != nil; isFailing != rw.isFailing {
		rw.isFailing = isFailing
		rw.onError(err)
	}
}

// writeWithRetry writes all of data, retrying with backoff after errors. It
// returns the last error if the context is canceled first.
func (rw *retryingWriter) writeWithRetry(data []byte) error {
	for delay := minRetryDelay; ; delay = min(2*delay, maxRetryDelay) {
		n, err := rw.writeOnce(data)
		data = data[n:] // the reader of a pipe has already received this part
		rw.reportResult(err)
		if err == nil {
			return nil
		}

		select {
		case <-time.After(delay):
		case <-rw.reopenCh: // an operator may have fixed the problem
		case <-rw.ctx.Done():
			return err
		}
	}
}

// writeOnce calls Write in a separate goroutine, because a full pipe blocks
// until it is read. It reports a write that is slow, and abandons it shortly
// after the context is canceled.
func (rw *retryingWriter) writeOnce(data []byte) (int, error) {
	type writeResult struct {
		n   int
		err error
	}
	done := make(chan writeResult, 1)
	go func() {
		n, err := rw.w.Write(data)
		done <- writeResult{n, err}
	}()

	slowTimer := time.NewTimer(slowWriteThreshold)
	defer slowTimer.Stop()
	canceled := rw.ctx.Done()
	var shutdownDeadline <-chan time.Time
	for {
		select {
		case result := <-done:
			return result.n, result.err
		case <-slowTimer.C:
			rw.reportResult(errOutputBlocked)
		case <-canceled:
			canceled = nil
			shutdownDeadline = time.After(shutdownWriteTimeout)
		case <-shutdownDeadline:
			return 0, errOutputBlocked
		}
	}
}
