package cli

import (
	"errors"
	"io"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// WriteFailureReport handles an error that ended a command before it had a
// result. If format is "json", it writes an inconclusive report with the given
// code to stdout. It returns err with the exit code [ExitInconclusive]. A usage
// error is returned unchanged, and has no report.
func WriteFailureReport(stdout io.Writer, format string, code report.Code, err error) error {
	if exitErr, ok := errors.AsType[ExitError](err); ok && exitErr.Code == ExitUsage {
		return err
	}
	if format == "json" {
		r := report.New(time.Now())
		r.Summary = "the command failed before producing a result"
		if code == report.CodeConnectionFailed {
			r.Summary = "Parallax could not connect to the cluster"
		}
		r.MarkInconclusive(report.Noticef(code, "%s", strings.Join(strings.Fields(err.Error()), " ")))
		// The command fails either way, and err is the more useful explanation.
		_ = r.WriteJSON(stdout)
	}
	return ExitError{Code: ExitInconclusive, Err: err}
}
