package repair

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/repair/confirm"
	"github.com/etcd-parallax/parallax/internal/repair/host"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// DefaultTimeout is the recommended value for [Options.Timeout].
const DefaultTimeout = 10 * time.Minute

// Options configures [Remove], [Rejoin] and [Undo]. It must not be copied after flags have been
// bound to it.
type Options struct {
	// Target says how to connect to the cluster. It does not select the member to replace.
	etcdclient.Target
	cli.RedactionFlags
	// Method says how the members are compared.
	check.Method
	// Confirm determines how the operator is asked.
	Confirm confirm.Options

	// Member is the name or ID of the member to replace. Unless Manual is set, it is optional, and
	// only guards against running on the wrong host.
	Member string
	// Keep lists the names or IDs of the members to keep, which must be a majority of the voters.
	// If it is empty, all other voters that are in sync and not found to differ are kept. A resumed
	// removal keeps no other members than before, and remembers whether Keep was set.
	//
	// By setting Keep, the operator also vouches for what Parallax cannot confirm: that a majority
	// is right although one of its members may have copied another's data, and on etcd 3.4, that
	// the listed voters really have votes. A removal with Keep also saves a snapshot of the target.
	Keep []string
	// Unit is the systemd unit that runs etcd; see [host.Host].
	Unit string

	// Manual leaves stopping and starting etcd to the operator.
	Manual bool
	// PeerURLs are the member's peer URLs. They require Manual, and are needed only if the member
	// has already been removed from the member list.
	PeerURLs []string
	// DataDir is the member's data directory, and requires Manual. Without it, a manual repair
	// lists the lost writes only if it has saved a snapshot of the member.
	DataDir string

	// Dir holds the decision, the snapshot and the lost writes. It defaults to
	// /var/lib/parallax-repair, or to ~/.local/state/parallax-repair if Manual is set and the user
	// is not root. A command locks Dir, and fails if another command holds the lock.
	Dir string
	// Timeout limits each wait for etcd or kube-apiserver to start, and for the operator to stop
	// etcd. It is also the slack in the deadline for saving the snapshot. It must be positive.
	Timeout time.Duration
}

// A repair holds the state of one command. It is used only by the goroutine that runs the command.
type repair struct {
	*Options
	out      io.Writer
	useColor bool
	progress *cli.Progress
	machine  machine

	// decision is nil until it has been loaded from disk or made by justifyRemoval.
	decision *decision
	// latest is the most recent observation. Only commandLine and the methods of [operator] get their
	// facts from it. Other methods take an observation as an argument, use that of their
	// [removal], or observe the cluster themselves.
	latest observation
	// client has the connections with which latest was read. It is nil if that attempt failed.
	client *etcdclient.Cluster
}

// execute validates the options, locks the repair directory, loads any saved decision, and runs
// command. A non-nil error is a [cli.ExitError].
func (o *Options) execute(
	ctx context.Context, stdout, stderr io.Writer, command func(*repair, context.Context) error,
) error {
	if err := o.LoadConnectionSettings(); err != nil {
		return err
	}
	if err := o.validate(); err != nil {
		return err
	}

	r := &repair{Options: o, out: stdout, useColor: cli.UseColor(), progress: cli.NewProgress(stderr)}
	r.machine = &host.Host{OS: host.LocalOS{RootDir: o.RootDir}, Unit: o.Unit, StartTimeout: o.Timeout}
	if o.Manual {
		r.machine = operator{r}
	}
	defer r.progress.Clear()
	defer r.disconnect()

	unlock, err := r.openDir()
	if err != nil {
		return exitError(ctx, err)
	}
	defer unlock()
	if err := r.loadDecision(); err != nil {
		return exitError(ctx, err)
	}
	return exitError(ctx, command(r, ctx))
}

// CanControlEtcd reports whether the members can be repaired without --manual, assuming that they
// are all set up like the member on this host. It returns false if this host has no member.
func CanControlEtcd(ctx context.Context, client *etcdclient.Cluster) bool {
	local, err := (&host.Host{OS: host.LocalOS{RootDir: client.RootDir}}).Inspect(ctx)
	if client.LocalInstallation(client.View().MemberList()).Installer == "kubeadm" {
		// Other errors, such as a lack of permission, are specific to this host or user.
		return !errors.Is(err, host.ErrUnsupported)
	}
	return err == nil && local.ClusterID == client.View().ClusterID
}

// DescribeLocalEtcd returns the configuration of this host's etcd, treating rootDir as the root of
// the file system. It returns the zero value if it cannot find or read the configuration.
func DescribeLocalEtcd(ctx context.Context, rootDir string) check.LocalEtcd {
	local, _ := (&host.Host{OS: host.LocalOS{RootDir: rootDir}}).Describe(ctx)
	return check.LocalEtcd{
		Name: local.Name, PeerURLs: local.PeerURLs, MemberID: local.MemberID,
		DataDir: local.DataDir, WALDir: local.WALDir,
	}
}

func (o *Options) validate() error {
	switch {
	case o.Manual && o.Member == "":
		return cli.UsageErrorf("--manual requires --member with the name of the member to replace")
	case o.Manual && o.Unit != "":
		return cli.UsageErrorf("--unit cannot be combined with --manual; omit one of them")
	case !o.Manual && (o.DataDir != "" || len(o.PeerURLs) > 0):
		return cli.UsageErrorf("--data-dir and --peer-urls require --manual; without it, etcd's configuration is used")
	case o.Timeout <= 0:
		return cli.UsageErrorf("--timeout must be positive, such as 10m")
	}
	return nil
}

// A refusal is the error for a situation that the commands deliberately do not handle. topic names
// the section of the runbook that covers the situation.
type refusal struct{ topic, reason string }

// refuse returns a refusal. It escapes the reason, which can include text from the cluster.
func refuse(topic, format string, args ...any) error {
	return refusal{topic, escape.Text(fmt.Sprintf(format, args...))}
}

func (e refusal) Error() string {
	return fmt.Sprintf("%s\nSee \"parallax runbook %s\".", e.reason, e.topic)
}

// exitError turns err into a [cli.ExitError] that tells the operator what to do next. It returns
// nil and usage errors unchanged.
func exitError(ctx context.Context, err error) error {
	if exit, ok := errors.AsType[cli.ExitError](err); err == nil || (ok && exit.Code == cli.ExitUsage) {
		return err
	}

	switch _, isRefusal := errors.AsType[refusal](err); {
	case ctx.Err() != nil:
		err = errors.New("interrupted; run the command again to continue")
	case isRefusal:
		// A refusal already points to the runbook.
	case etcdclient.FailureCode(err) == report.CodeLoginFailed:
		err = fmt.Errorf("%w\nCorrect --user and its password, and run the command again", err)
	case etcdclient.FailureCode(err) == report.CodeHandshakeFailed:
		err = fmt.Errorf("%w\nCorrect --endpoints and the TLS flags, and run the command again", err)
	case errors.Is(err, host.ErrUnsupported):
		err = refuse("repair-manual", "%v. Run the command on the member's host, or stop and start etcd yourself "+
			"with --manual, which takes the member's name in --member and its data directory in --data-dir", err)
	case errors.Is(err, fs.ErrPermission):
		err = fmt.Errorf("%w; run the command as root", err)
	default:
		err = fmt.Errorf("%w\nParallax has deleted no data. Fix the cause and run the command again, or see "+
			`"parallax runbook repair-resume"`, err)
	}
	return cli.ExitError{Code: cli.ExitInconclusive, Err: err}
}

// printf prints a message for the operator, with its arguments escaped. It ignores write errors, so
// that a closed output does not abort a repair halfway.
func (r *repair) printf(format string, args ...any) {
	r.progress.Clear()
	var text strings.Builder
	escape.Fprintf(&text, format, args...)
	_, _ = io.WriteString(r.out, report.WrapSentences(text.String(), cli.TerminalWidth()))
}

// printActionf is like printf, for an instruction that the operator must follow. It highlights the
// instruction on a terminal, so that the operator doesn't mistake it for progress and keep waiting.
func (r *repair) printActionf(format string, args ...any) {
	r.progress.Clear()
	var escaped strings.Builder
	escape.Fprintf(&escaped, format, args...)
	text := report.WrapSentences("ACTION: "+escaped.String(), cli.TerminalWidth())

	// Add the color after wrapping, which would count the escape sequences as columns.
	if r.useColor {
		const boldYellow, reset = "\x1b[1;33m", "\x1b[0m"
		text = "\n" + boldYellow + strings.TrimSuffix(text, "\n") + reset + "\n"
	}
	_, _ = io.WriteString(r.out, text)
}

// These flags are carried over from the current command to the commands that it suggests. --yes is
// left out, because the operator has to consent to each command separately.
var (
	commonFlags = []string{"manual", "member", "read-keys", "repair-dir", "timeout", "unit", "wait"}
	removeFlags = append([]string{"data-dir", "keep", "peer-urls"}, commonFlags...)
)

// commandLine returns a command line that the operator can paste to run the subcommand name
// ("remove", "rejoin" or "undo") with the current flags.
func (r *repair) commandLine(name string) string {
	if name == "remove" {
		return r.CommandLine("repair remove", removeFlags...)
	}

	command := r.CommandLine("repair "+name, commonFlags...)
	if r.decision != nil && r.decision.Installer != "" {
		// The installer's etcd configuration is moved aside with the data. The next command could
		// then no longer detect the certificates, so spell them out.
		command += r.DetectedFlags(r.decision.Endpoints...)
	}
	if name == "rejoin" && !r.ReadKeys && r.latest.runsEtcd34 {
		command += " --read-keys" // a learner of etcd 3.4 serves no snapshot
	}
	return command
}

// poll calls isDone, at least once, until it returns true. It returns false if the timeout expires
// or ctx is canceled first. The timeout does not interrupt a call to isDone.
func poll(ctx context.Context, timeout time.Duration, isDone func() bool) bool {
	const interval = 500 * time.Millisecond
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for !isDone() {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(interval):
		}
	}
	return true
}
