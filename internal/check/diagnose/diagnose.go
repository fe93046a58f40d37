// Package diagnose implements the "parallax diagnose" command: its flags, its
// report, and the repair file.
//
// A run collects observations from the members (package diagnosis) and prints a
// report. If the members have diverged, it also prints a repair plan with one
// next step (package repair). The repair file is a JSON file in the --dir
// directory that carries the progress of a repair from one run to the next.
package diagnose

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// options holds the flags of the diagnose command.
type options struct {
	etcdclient.Target
	cli.RedactionFlags
	monitorDuration time.Duration
	requestHashes   bool
	outputFormat    string

	// keepMembers holds the names or IDs of the members that a repair keeps.
	keepMembers []string
	// stoppedMembers holds the IDs of members that the operator confirms will
	// not restart on their own.
	stoppedMembers []string
	// stateDir is the directory for the repair file and the diagnostic bundle.
	stateDir string
}

// These constants are the default and the limits of the --duration flag.
const (
	defaultMonitorDuration = 20 * time.Second
	minMonitorDuration     = time.Second
	maxMonitorDuration     = 10 * time.Minute
)

// Command returns the diagnose command. It writes the report to stdout and
// progress messages to stderr.
func Command(system etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	var o options
	cmd := &cobra.Command{
		Use:   "diagnose",
		Short: "Look at a cluster for half a minute: do its members differ, where lies it, what to do",
		Long: `Look at a cluster for half a minute, and print a page: who the members are, whether they differ,
what kind of damage it is, and the repair: one list for this cluster, with one next step that can be pasted
as it stands.

Run it again after each step, on the same machine and in the same folder: it ticks off what is done, and prints the
next one. A small file in --dir remembers the repair (repair-*.json; no keys, no values). It executes nothing itself.

It asks the members directly, needs no proxy, and only reads: Status some hundred times a second while it watches
revisions, leases and member lists, and the keys in their order for five seconds (all of them with --duration=30s),
8 MiB of each member in a second at most. With --user, a login appends an entry to the raft log. For every key of a
large cluster use "parallax check". Names of Secrets are hidden unless --show-secret-names.

etcd exits when any client reads a key whose record is missing from its database. If that happens, this command reports
the member and the range, and stops reading keys before a second member is affected: see "parallax runbook member-lost".

What it calls divergent is proved (docs/design/detection.md). It names who differs from a quorum, and not who is
wrong. Ctrl-C ends it with what was seen so far. --output json is the same page (schema parallax.diagnose/v1:
conclusion, bugs, facts, repair), with ids in hex.

ENVIRONMENT
  What is not given as a flag is taken from ETCDCTL_ENDPOINTS and its like, or found on a control-plane node, as by
  "parallax check".

EXIT CODES
  0  nothing was found
  1  members differ
  2  the command line is wrong
  3  inconclusive: too little could be compared, and why is on the page`,
		Example: `  parallax diagnose
  parallax diagnose --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key
  parallax diagnose --keep etcd-1,etcd-3`,
	}
	cmd.Flags().DurationVar(&o.monitorDuration, "duration", defaultMonitorDuration,
		"how long revisions, leases and member lists are watched, 1s to 10m; where nobody writes, a difference is "+
			"proved only after 12s. Over 20s all keys are compared, too, however long that takes")
	cmd.Flags().BoolVar(&o.requestHashes, "hash", false,
		"also ask for HashKV, which blocks each member for a scan of all its keys, wants root, and is no evidence by "+
			"itself")
	cli.AddOutputFlag(cmd, &o.outputFormat, "form of the page", "text", "json")
	o.addRepairFlags(cmd.Flags())
	o.RedactionFlags.AddFlags(cmd.Flags())
	o.Target.AddFlags(cmd.Flags(), system)
	cmd.Args = cli.RejectArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return o.run(cmd.Context(), stdout, stderr)
	}
	return cmd
}

func (o *options) run(ctx context.Context, stdout, stderr io.Writer) error {
	if o.monitorDuration < minMonitorDuration || o.monitorDuration > maxMonitorDuration {
		return cli.UsageErrorf("--duration is %s: use %s to %s",
			o.monitorDuration, minMonitorDuration, maxMonitorDuration)
	}
	if err := o.Resolve(); err != nil {
		return err
	}
	_, redactor, err := o.NewRedactor()
	if err != nil {
		return err
	}
	resumed, resumeErr := o.resumeRepair(ctx)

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
		return errors.Join(err, resumeErr)
	}
	defer c.Close()

	observations := diagnosis.Collect(ctx, diagnosis.Options{
		Members:         c.Tracker,
		Quarantine:      c.Quarantine,
		MonitorDuration: o.monitorDuration,
		RequestHashes:   o.requestHashes,
		FormatKey:       redactor.QuotedKey,
		ScanAllKeys:     resumed.needsFullScan() || o.monitorDuration > defaultMonitorDuration,
		OnProgress: func(activity string) {
			// A failure to print progress must not end the run.
			_, _ = fmt.Fprintf(stderr, "parallax: %s\n", activity)
		},
		Commands: o.suggestedCommands(startedAt),
	})
	addConnectionProblems(c, &observations)
	report := diagnosis.NewReport(observations, startedAt, time.Since(startedAt))
	return o.planAndReport(ctx, stdout, c, resumed, resumeErr, report)
}

// suggestedCommands returns the command lines that the report may suggest. They
// repeat the connection flags of this run.
func (o *options) suggestedCommands(startedAt time.Time) diagnosis.SuggestedCommands {
	diagnoseOnlyFlags := []string{"duration", "hash", "output", "keep", "stopped", "dir"}
	evidenceCommand := o.CommandLine("evidence", append(diagnoseOnlyFlags, "redact-keys", "show-secret-names")...)
	return diagnosis.SuggestedCommands{
		Check:            o.CommandLine("check", diagnoseOnlyFlags...),
		Evidence:         evidenceCommand + startedAt.UTC().Format(" evidence-20060102-1504"),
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
			Reason:    strings.TrimPrefix(c.DescribeError(problem), problem.URL+" "),
			ErrorKind: problem.Kind,
		})
	}
}
