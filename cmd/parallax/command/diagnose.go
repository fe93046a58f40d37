package command

import (
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/check/diagnose"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// These constants are the limits of the --duration flag.
const (
	minMonitorDuration = time.Second
	maxMonitorDuration = 10 * time.Minute
)

// NewDiagnose returns the "parallax diagnose" command.
func NewDiagnose(system etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	var o diagnose.Options
	var duration time.Duration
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
	cmd.Flags().DurationVar(&duration, "duration", diagnose.DefaultMonitorDuration,
		"how long revisions, leases and member lists are watched, 1s to 10m; where nobody writes, a difference is "+
			"proved only after 12s. Over 20s all keys are compared, too, however long that takes")
	cmd.Flags().BoolVar(&o.RequestHashes, "hash", false,
		"also ask for HashKV, which blocks each member for a scan of all its keys, wants root, and is no evidence by "+
			"itself")
	addOutputFlag(cmd, &o.OutputFormat, "form of the page", "text", "json")
	cmd.Flags().StringSliceVar(&o.KeepMembers, "keep", nil, "names or ids of all members that stay, "+
		"where no quorum agrees, or one of them never starts again")
	cmd.Flags().StringSliceVar(&o.StoppedMembers, "stopped", nil,
		"ids of members that do not start again by themselves, as somebody saw on their machines")
	cmd.Flags().StringVar(&o.StateDir, "dir", ".", "folder that keeps what is done of a repair, and the evidence")
	o.RedactionFlags.AddFlags(cmd.Flags())
	o.Target.AddFlags(cmd.Flags(), system)
	cmd.Args = rejectArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if duration < minMonitorDuration || duration > maxMonitorDuration {
			return cli.UsageErrorf("--duration is %s: use %s to %s", duration, minMonitorDuration, maxMonitorDuration)
		}
		// Without the flag, Run chooses the duration. It is shorter during a repair.
		if cmd.Flags().Changed("duration") {
			o.MonitorDuration = duration
		}
		return diagnose.Run(cmd.Context(), &o, stdout, stderr)
	}
	return cmd
}
