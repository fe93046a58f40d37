// Package diagnose implements the "parallax diagnose" command: its report and
// the repair file.
//
// A run collects observations from the members (package diagnosis) and prints a
// report. If the members have diverged, it also prints a repair plan with one
// next step (package repair). The repair file is a JSON file in the --dir
// directory that carries the progress of a repair from one run to the next.
package diagnose

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
)

// Options configures [Run]. It must not be copied after flags have been bound
// to it, because a run fills in the unset flags from the environment.
type Options struct {
	etcdclient.Target
	cli.RedactionFlags

	// MonitorDuration is how long revisions, leases and member lists are
	// monitored. Above [DefaultMonitorDuration], all keys are compared too. If
	// zero, Run uses that default, or a shorter time during a repair.
	MonitorDuration time.Duration
	// RequestHashes enables HashKV requests, which make each member scan all of
	// its keys.
	RequestHashes bool
	// OutputFormat is "text" or "json".
	OutputFormat string
	// Verbose adds raft details, all listed differences and all known bugs to the
	// text output.
	Verbose bool

	// KeepMembers holds the names or IDs of the members that a repair keeps.
	KeepMembers []string
	// StoppedMembers holds the IDs of members that the operator confirms will
	// not restart on their own.
	StoppedMembers []string
	// StateDir is the directory for the repair file and the diagnostic bundle.
	StateDir string
}

// DefaultMonitorDuration is the default for [Options.MonitorDuration].
const DefaultMonitorDuration = 20 * time.Second

// Run diagnoses the cluster at o.Target. It writes the report to stdout and
// progress messages to stderr. Unless the members are consistent, it returns an
// error, which carries the exit code as a [cli.ExitError].
func Run(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	if err := o.Resolve(); err != nil {
		return err
	}
	_, redactor, err := o.NewRedactor()
	if err != nil {
		return err
	}
	requestedDuration := o.MonitorDuration
	resumed, resumeErr := o.resumeRepair(ctx)
	if o.MonitorDuration != requestedDuration {
		// A failure to print progress must not end the run.
		_, _ = fmt.Fprintf(stderr, "parallax: resuming a repair that has already chosen which members to keep, so "+
			"this run monitors them for only %s (set --duration to monitor for longer)\n", o.MonitorDuration)
	}
	o.MonitorDuration = cmp.Or(o.MonitorDuration, DefaultMonitorDuration)

	startedAt := time.Now()
	progress := cli.NewProgress(stderr)
	c, err := o.Connect(ctx, progress)
	if _, ok := errors.AsType[etcdclient.UnreachableError](err); ok && resumed != nil {
		// The first attempt may have tried only the kept members. A member that
		// is being replaced may still be reachable.
		o.Seeds, err = o.lastKnownEndpoints(resumed)
		if err == nil {
			c, err = o.Connect(ctx, progress)
		}
	}
	if unreachable, ok := errors.AsType[etcdclient.UnreachableError](err); ok && resumed != nil {
		return o.reportUnreachableCluster(ctx, stdout, resumed, unreachable)
	}
	if err != nil {
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeConnectionFailed, errors.Join(err, resumeErr))
	}
	defer c.Close()

	observations := diagnosis.Collect(ctx, diagnosis.Options{
		Members:         c.Tracker,
		Quarantine:      c.Quarantine,
		MonitorDuration: o.MonitorDuration,
		RequestHashes:   o.RequestHashes,
		FormatKey:       redactor.QuotedKey,
		ReportKey: func(key []byte, createRevision int64) string {
			return cli.FormatKey([]byte(redactor.Key(string(key), createRevision)))
		},
		ScanAllKeys: resumed.needsFullScan() || o.MonitorDuration > DefaultMonitorDuration,
		OnProgress: func(activity string) {
			// A failure to print progress must not end the run.
			_, _ = fmt.Fprintf(stderr, "parallax: %s\n", activity)
		},
		Commands: o.suggestedCommands(startedAt),
	})
	addConnectionProblems(c, &observations)
	result := diagnosis.NewResult(observations, startedAt, time.Since(startedAt))
	return o.planAndReport(ctx, stdout, c, resumed, resumeErr, result)
}

// suggestedCommands returns the command lines that the report may suggest. They
// repeat the connection flags of this run.
func (o *Options) suggestedCommands(startedAt time.Time) diagnosis.SuggestedCommands {
	diagnoseOnlyFlags := []string{"duration", "hash", "output", "verbose", "keep", "stopped", "dir"}
	collectCommand := o.CommandLine("collect", append(diagnoseOnlyFlags, "redact-keys", "show-secret-names")...)
	return diagnosis.SuggestedCommands{
		Check:            o.CommandLine("check", diagnoseOnlyFlags...),
		Collect:          collectCommand + startedAt.UTC().Format(" evidence-20060102-1504"),
		RunbookVariables: o.RunbookShellSetup,
	}
}

// addConnectionProblems adds to obs the reasons why members could not be
// queried, and the endpoints that do not lead to a member.
func addConnectionProblems(c *etcdclient.Cluster, obs *diagnosis.Observations) {
	isAccountedFor := map[string]bool{} // by URL
	for i := range obs.Members {
		m := &obs.Members[i]
		isAccountedFor[m.URL] = true
		problem := c.MemberProblem(m.ID)
		if m.SkipReason == "" || problem.Kind == "" {
			continue
		}
		m.SkipReason = c.DescribeError(problem)
		// An endpoint that leads to another cluster affects the conclusion, so
		// it is also listed as unusable below.
		isAccountedFor[problem.URL] = problem.Kind != cluster.ProblemForeignCluster
	}

	for _, problem := range c.UnreachableNonMembers() {
		isAccountedFor[problem.URL] = true
		obs.UnlistedEndpoints = append(obs.UnlistedEndpoints, c.DescribeError(problem))
	}

	for _, problem := range c.Problems() {
		if isAccountedFor[problem.URL] {
			continue
		}
		obs.UnusableEndpoints = append(obs.UnusableEndpoints, diagnosis.UnusableEndpoint{
			URL:       problem.URL,
			Reason:    c.DescribeError(problem),
			ErrorKind: problem.Kind,
		})
	}
}
