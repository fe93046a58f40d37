package command

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/advice"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

const (
	// statusTimeout limits the wait for an unresponsive instance. Probes usually
	// have a shorter timeout of their own, such as kubelet's timeoutSeconds.
	statusTimeout = 5 * time.Second

	// maxStatusBytes limits the size of the report that is accepted.
	maxStatusBytes = 16 << 20
)

// NewStatus returns the "parallax status" command.
func NewStatus(environ []string, stdout io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the state of a running instance",
		Long: `The status command asks a running "parallax serve" on this host, or in this
container, what it has found. It does not connect to etcd. It also does not read
the configuration file, so that a mistake in the file cannot fail a health
probe.

If the instance has a password or a certificate for etcd, only root and the
instance's own user see the names of keys. Every user gets the same exit code.

If nothing listens on the default admin address, the command tries the
Kubernetes observer on port 23792, except with --probe. To choose an address,
pass it with --admin or set PARALLAX_LISTEN_ADMIN_URLS.

Exit codes:
  0  The members are consistent.
  1  The members have diverged.
  2  The command line is invalid.
  3  The result is inconclusive, or the instance did not respond.

With --probe, the command checks the health of Parallax itself and prints no
report. It exits with 0 if this health check passes and 1 if it fails. A
divergence does not fail it.`,
		Example: `  # Show whether the members are consistent
  parallax status

  # Query an instance that has a different admin address, and print JSON
  parallax status --admin http://127.0.0.1:23792 -o json

  # Use the command as a container readiness probe
  parallax status --probe ready`,
		Args: rejectArgs,
	}

	var format, probe string
	addresses := addAdminFlag(cmd, environ)
	addOutputFlag(cmd, &format, "output format", "text", "json")
	verbose := cmd.Flags().BoolP("verbose", "v", false, "also list the differences, and what each member stores")
	cmd.Flags().Var(config.EnumValue(&probe, "ready|live", "ready", "live"), "probe",
		"report only whether the instance is ready (/readyz) or running (/livez)")

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		urls, err := parseAdminURLs(*addresses)
		if err != nil {
			return err
		}
		if probe != "" && format == "json" {
			return cli.UsageErrorf("--probe reports its result only in the exit code; remove --probe or --output=json")
		}

		ctx, cancel := context.WithTimeout(cmd.Context(), statusTimeout)
		defer cancel()
		if probe != "" {
			// Request /readyz or /livez. A plain error gives exit code 1. Don't look for the observer,
			// which would pass the probe on behalf of a dead proxy.
			_, err := getFromAdminAPI(ctx, urls, "/"+probe+"z")
			return err
		}

		r := fetchStatus(ctx, findInstance(cmd, environ, urls))
		if format == "json" {
			err = r.WriteJSON(stdout)
		} else {
			err = status.WriteText(stdout, r,
				report.TextOptions{Verbose: *verbose, Color: cli.UseColor(), Width: cli.TerminalWidth()})
		}
		return cli.ExitErrorFor(r, err)
	}
	return cmd
}

// fetchStatus returns the status report of a running instance, or an
// inconclusive report that explains why it could not be obtained.
func fetchStatus(ctx context.Context, urls []endpoint.Endpoint) *report.Report {
	body, err := getFromAdminAPI(ctx, urls, "/v1/status")
	if err == nil {
		var r report.Report
		if json.Unmarshal(body, &r) == nil && r.SchemaVersion == report.Schema {
			return &r
		}
		err = errors.New("the response is not a report in the format " + report.Schema)
	}

	r := report.New(time.Now())
	r.Summary = "could not get a report from a running Parallax instance"
	r.MarkInconclusive(report.Noticef(report.CodeNoInstance, "The status request failed: %v.", err))
	r.NextSteps = advice.NextSteps(r, advice.Installation{})
	return r
}
