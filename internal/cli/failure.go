package cli

import (
	"errors"
	"io"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// WriteFailureReport handles an error that ended a command before it had a
// result. It writes an inconclusive report to stdout in the given format, with a
// reason for each line of err, and returns an error that carries the exit code
// [ExitInconclusive]. A usage error is returned unchanged, and has no report.
func WriteFailureReport(stdout io.Writer, format string, code report.NoticeCode, err error) error {
	if exitErr, ok := errors.AsType[ExitError](err); ok && exitErr.Code == ExitUsage {
		return err
	}
	r := report.New(time.Now())
	r.Summary = "the command failed before producing a result"
	if code == report.CodeConnectionFailed {
		r.Summary = "Parallax could not connect to the cluster"
	}
	for line := range strings.Lines(err.Error()) {
		r.MarkInconclusive(report.Noticef(code, "%s.", strings.TrimSuffix(strings.TrimSpace(line), ".")))
	}

	var writeErr error
	if format == "json" {
		writeErr = r.WriteJSON(stdout)
	} else {
		writeErr = r.WriteText(stdout, report.TextOptions{Color: UseColor()})
	}
	if writeErr != nil {
		// The report could not be written, so include err in the result to have it
		// printed on stderr instead.
		return ExitError{Code: ExitInconclusive, Err: err}
	}
	return ExitError{Code: ExitInconclusive}
}
