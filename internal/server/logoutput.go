package server

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"os"
	"sync/atomic"

	"golang.org/x/term"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

// A logOutput copies the divergence log to stdout or to the --divergence-log file.
type logOutput struct {
	log    *slog.Logger
	stdout io.Writer
	file   *divergencelog.File // nil if the log is written to stdout
	path   string              // for messages; empty if the log is written to stdout

	// sharesTerminal is true if both logs would go to a terminal, where events would appear twice.
	// The operational log then reports every finding, and stdout is not used.
	sharesTerminal bool

	isFailing atomic.Bool // writes to stdout or the file are failing or blocked
}

// newLogOutput returns a logOutput. It opens no file.
func (s *server) newLogOutput() *logOutput {
	o := &logOutput{log: s.log, stdout: s.stdout, path: s.cfg.DivergenceLog}
	if o.path != "" {
		o.file = &divergencelog.File{Path: o.path}
	}
	o.sharesTerminal = o.file == nil && s.cfg.LogFormat == "text" && isTerminal(s.stdout) && isTerminal(s.stderr)

	s.registerer.MustRegister(
		boolGauge("parallax_divergence_log_writable",
			"Whether Parallax can write the divergence log to stdout or to the --divergence-log file (1) or not (0).",
			func() bool { return !o.isFailing.Load() }),
	)
	return o
}

func isTerminal(w io.Writer) bool {
	file, ok := w.(*os.File)
	return ok && term.IsTerminal(int(file.Fd()))
}

// copyFrom writes the events to the output until ctx is canceled.
func (o *logOutput) copyFrom(ctx context.Context, events *divergencelog.Log) {
	w := o.stdout
	if o.sharesTerminal {
		w = io.Discard
	}
	if o.file != nil {
		w = o.file
		defer func() { _ = o.file.Close() }() // writes are unbuffered
	}
	_ = events.CopyTo(ctx, w, o.onResult) // onResult has logged any error
}

// reopen reopens the divergence log file after a log rotation. If the file cannot be opened, the
// next write reports the error.
func (o *logOutput) reopen() {
	if o.file != nil {
		// Reopen waits for any write in progress, which must not hold up the SIGHUP handler.
		go o.file.Reopen()
	}
}

// onResult receives the result of each write to stdout or the log file. It logs only when writes
// start to fail and when they recover.
func (o *logOutput) onResult(err error) {
	path := cmp.Or(o.path, "stdout")
	switch wasFailing := o.isFailing.Swap(err != nil); {
	case err != nil && !wasFailing:
		o.log.Error("failed to write the divergence log; buffering events and retrying", "path", path, "error", err,
			"hint", "check the disk or the process that reads stdout, or use another --divergence-log")
	case err == nil && wasFailing:
		o.log.Info("resumed writing the divergence log", "path", path)
	}
}
