// Package diagnose implements the "parallax diagnose" command.
//
// A run observes the members once (package session) and prints a report with the
// finding and its likely cause. If the members have diverged or a repair is in
// progress, the report includes the repair plan. The command writes nothing,
// either to etcd or to the state directory.
package diagnose

import (
	"context"
	"io"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/repair/session"
	"github.com/etcd-parallax/parallax/internal/report"
)

// Options configures [Run]. It must not be copied after flags have been bound
// to it, because a run fills in the unset flags from the environment.
type Options struct {
	session.Options

	// MonitorDuration is how long revisions, leases and member lists are
	// monitored. Above [session.DefaultMonitorDuration], all keys are compared
	// too. If zero, Run uses that default, or a shorter time if that is enough
	// for a repair plan.
	MonitorDuration time.Duration
	// RequestHashes enables HashKV requests, which make each member scan all of
	// its keys.
	RequestHashes bool
	// OutputFormat is "text" or "json".
	OutputFormat string
	// Verbose adds raft details, all listed differences and descriptions of all
	// known bugs to the text output, and prints each phase of the observation on a
	// line of its own.
	Verbose bool
}

// Run diagnoses the cluster at o.Target. It writes the report to stdout and
// progress messages to stderr. Unless the members are consistent, it returns an
// error, which carries the exit code as a [cli.ExitError].
func Run(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	progress := cli.NewProgress(stderr)
	s, err := session.Open(ctx, &o.Options, progress)
	if err != nil {
		return err
	}
	defer s.Close()

	phases := cli.NewProgress(stderr)
	phases.EphemeralMessages = !o.Verbose
	outcome, err := s.Observe(ctx, session.ObserveOptions{
		MonitorDuration: o.MonitorDuration,
		FullScan:        o.MonitorDuration > session.DefaultMonitorDuration,
		UseHashKV:       o.RequestHashes,
		OnPhase:         phases.PrintOnce,
	})
	phases.Clear()
	if err != nil {
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeConnectionFailed, err)
	}
	if err := o.StateStore.CheckNoRootOwnedRepair(); err != nil {
		outcome.Report.Warn(report.Noticef(report.CodeRepairBlocked, "This report may be incomplete, because %v.", err))
	}
	if outcome.Plan != nil && len(o.KeepMembers) > 0 {
		// diagnose does not save which members the operator chose to keep, so repeat
		// --keep in the command that continues the repair.
		plan := outcome.Report.Diagnosis.Repair
		plan.ContinueCommand += " --keep=" + cli.ShellQuote(strings.Join(o.KeepMembers, ","))
	}
	if counters := outcome.ClusterState.QuorumCaveat; o.Verbose && counters != "" {
		outcome.Report.Diagnosis.Evidence = append(outcome.Report.Diagnosis.Evidence, counters)
	}
	return o.printReport(stdout, outcome.Report)
}
