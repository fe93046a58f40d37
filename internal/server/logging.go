package server

import (
	"io"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/pkg/escape"
)

// maxQueuedLines is the number of lines that an AsyncWriter buffers.
const maxQueuedLines = 2048

// An AsyncWriter writes log lines to another writer from a background
// goroutine, so that logging never blocks or fails.
//
// Stderr can block forever if it is a pipe that is not being read, or fail if
// its reader has exited. Neither may delay client traffic. Up to 2048 lines are
// queued, and further lines are dropped and counted, as are lines that cannot
// be written. An AsyncWriter is safe for concurrent use.
type AsyncWriter struct {
	dest         io.Writer
	queue        chan []byte   // a nil line stops writeLoop
	done         chan struct{} // closed when writeLoop returns
	droppedLines atomic.Uint64 // total since the writer was created

	// dropLogger, if set, is used to report dropped lines once the queue is
	// empty again. It writes directly to dest.
	dropLogger atomic.Pointer[slog.Logger]
}

// NewAsyncWriter returns an AsyncWriter that writes to dest. Call
// [AsyncWriter.Close] to flush it and stop its goroutine.
func NewAsyncWriter(dest io.Writer) *AsyncWriter {
	w := &AsyncWriter{dest: dest, queue: make(chan []byte, maxQueuedLines), done: make(chan struct{})}
	go w.writeLoop()
	return w
}

// Write queues a copy of line, which must be a complete line, or drops it if
// the queue is full. It never blocks and never returns an error.
func (w *AsyncWriter) Write(line []byte) (int, error) {
	// The copy must not be nil even if line is, because nil stops writeLoop.
	lineCopy := append([]byte{}, line...)
	select {
	case w.queue <- lineCopy:
	default:
		w.droppedLines.Add(1)
	}
	return len(line), nil
}

// Close waits at most timeout for the queued lines to be written. After a
// timeout the goroutine remains blocked in its write, which cannot be
// interrupted. That is acceptable because the process is about to exit.
func (w *AsyncWriter) Close(timeout time.Duration) {
	deadline := time.After(timeout)
	select {
	case w.queue <- nil:
	case <-deadline:
		return
	}

	select {
	case <-w.done:
	case <-deadline:
	}
}

// Unbuffered returns the destination of w. It is for interactive commands, whose
// messages have to stay in order with their standard output.
func (w *AsyncWriter) Unbuffered() io.Writer { return w.dest }

// writeLoop copies queued lines to dest until it receives the nil line that Close sends.
func (w *AsyncWriter) writeLoop() {
	defer close(w.done)

	var reportedDrops uint64
	for line := range w.queue {
		if line == nil {
			return
		}
		if _, err := w.dest.Write(line); err != nil {
			w.droppedLines.Add(1)
			continue
		}

		// Report drops only once dest works again and the backlog is gone, so that one warning
		// covers the whole outage.
		dropped := w.droppedLines.Load()
		logger := w.dropLogger.Load()
		if dropped > reportedDrops && logger != nil && len(w.queue) == 0 {
			logger.Warn("dropped log lines because stderr was blocked or closed", "lines", dropped-reportedDrops)
			reportedDrops = dropped
		}
	}
}

// newLogger returns the logger for the operational log. The format is the value
// of --log-format, "text" or "json". The level may change at any time.
func newLogger(w *AsyncWriter, level slog.Leveler, format string) *slog.Logger {
	w.dropLogger.Store(slog.New(newLogHandler(w.dest, level, format)))
	return slog.New(newLogHandler(w, level, format))
}

func newLogHandler(w io.Writer, level slog.Leveler, format string) slog.Handler {
	options := &slog.HandlerOptions{Level: level}
	if format == "json" {
		options.ReplaceAttr = normalizeJSONAttr
		return slog.NewJSONHandler(escape.JSONWriter(w), options)
	}
	return slog.NewTextHandler(w, options)
}

// normalizeJSONAttr renames the "msg" field to "message" and lowercases the
// level, to match the divergence log. A log collector that receives a
// container's stdout and stderr as one stream can then parse both with one
// rule. Durations and network addresses are written as in the text format,
// instead of as nanoseconds and objects.
func normalizeJSONAttr(groups []string, attr slog.Attr) slog.Attr {
	switch value := attr.Value.Any().(type) {
	case time.Duration:
		attr.Value = slog.StringValue(value.String())
	case net.Addr:
		attr.Value = slog.StringValue(value.String())
	}

	// slog's built-in message and level attributes are never inside a group.
	if len(groups) > 0 {
		return attr
	}
	switch attr.Key {
	case slog.MessageKey:
		attr.Key = "message"
	case slog.LevelKey:
		attr.Value = slog.StringValue(strings.ToLower(attr.Value.String()))
	}
	return attr
}
