package command

import (
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/check/diagnose"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/session"
)

// These constants are the limits of the --duration flag.
const (
	minMonitorDuration = time.Second
	maxMonitorDuration = 10 * time.Minute
)

// NewDiagnose returns the "parallax diagnose" command.
func NewDiagnose(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	var o diagnose.Options
	var duration time.Duration
	cmd := &cobra.Command{
		Use:   "diagnose",
		Short: "Explain a divergence and show the repair plan",
		Example: `  # On a Kubernetes control plane node, find etcd and diagnose it.
  sudo parallax diagnose

  # Anywhere else, pass one endpoint. Parallax discovers the other members.
  parallax diagnose --endpoints https://10.0.0.1:2379 \
    --cacert ca.crt --cert client.crt --key client.key

  # If no majority agrees, preview the plan that keeps the data of these members.
  sudo parallax diagnose --keep etcd-1,etcd-3`,
		Long: `Observe the cluster for up to 30 seconds, and report whether its members have diverged, the likely
cause, the data at risk, and the repair plan. This command changes nothing, and writes no files. To
carry out the plan, run "parallax repair next". During a repair, it shows how far that has come.

Parallax compares keys for up to 5 seconds, reading at most 8 MiB/s from each member, and then
monitors revisions, leases and member lists. If that is not enough time to compare all keys, the
result is at best inconclusive: pass --duration=30s or use "parallax check". Users and roles are not
compared. If you press Ctrl-C, Parallax reports what it has found so far.

etcd crashes when a client reads a key whose record is missing from its database. If that happens,
Parallax stops reading keys to protect the other members. See "parallax runbook member-lost".
Outside a repair, keys are read only while the cluster can spare a voter, unless you pass --force.

Exit codes:
  0  All members were compared and are consistent, or the repair is complete.
  1  The members have diverged, or a repair is still in progress.
  2  The command line is invalid.
  3  The result is inconclusive. The output says why.`,
	}
	cmd.Flags().DurationVar(&duration, "duration", session.DefaultMonitorDuration,
		"how long to monitor revisions, leases and member lists, from 1s to 10m; an idle cluster needs at least "+
			"12s, and a value above 20s also enables a full scan of all keys")
	cmd.Flags().BoolVar(&o.RequestHashes, "hash", false,
		"also show etcd's own hash of each member's keys (HashKV); this makes each member scan all of its keys, "+
			"and requires the root role if authentication is enabled")
	addOutputFlag(cmd, &o.OutputFormat, "output format", "text", "json")
	cmd.Flags().BoolVarP(&o.Verbose, "verbose", "v", false,
		"also show each member's raft state, more differences, and a description of each known etcd bug")
	o.AddFlags(cmd.Flags(), localSystem)
	addForceFlag(cmd, &o.Force)
	cmd.Args = rejectArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if duration < minMonitorDuration || duration > maxMonitorDuration {
			return cli.UsageErrorf("--duration must be between 1s and 10m, but is %s", duration)
		}
		// Pass the duration only if --duration was given. Otherwise diagnose.Run uses
		// the default duration, or a shorter one if that is enough to produce a
		// repair plan.
		if cmd.Flags().Changed("duration") {
			o.MonitorDuration = duration
		}
		return diagnose.Run(cmd.Context(), &o, stdout, stderr)
	}
	return cmd
}
