// Package check implements "parallax check" and "parallax check-snapshot". It
// can compare the members of a live cluster with each other (members.go),
// snapshot files with each other (files.go), or one snapshot file with a
// cluster that has changed since the snapshot was taken (backup.go).
// [RunCluster] does the first, and [RunSnapshots] the other two.
//
// # Terms
//
// A source is a live member or a snapshot file. A group is a set of sources
// that agree on a key, and the minority is the sources that disagree with a
// quorum. Metadata is the state other than keys: revisions, leases, member
// lists and authentication settings. Revision skew means that members have
// applied the same raft log entries but are at different revisions. A bundle is
// a directory that "parallax collect" has written.
//
// Every comparison produces one [report.Report], which is printed as text or
// JSON. Its status determines the exit code.
package check

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

// Options configures [RunCluster] and [RunSnapshots]. It must not be copied
// after flags have been bound to it, because a run fills in the unset flags
// from the environment.
type Options struct {
	etcdclient.Target
	cli.RedactionFlags

	// Selection restricts the comparison to part of the key space.
	Selection KeySelection
	// BytesPerSecond limits the rate of reads from each member. Zero means no
	// limit.
	BytesPerSecond int64
	// OutputFormat is "text" or "json".
	OutputFormat string
	// Verbose adds all listed differences and their details to the text output.
	Verbose bool
	// MaxListed limits the number of differences that are listed individually.
	// Zero means no limit.
	MaxListed int
	// ListChanges requests a list of the keys that changed since the snapshot. It
	// is meant for RunSnapshots with a single file.
	ListChanges bool
	// PrintRestoreCommands requests the commands that restore the snapshot. It is
	// meant for RunSnapshots with a single file.
	PrintRestoreCommands bool

	// stopAt, if not zero, ends a comparison once that member is found to differ.
	stopAt quorum.MemberID
}

// A KeySelection restricts a comparison to part of the key space. The zero
// value selects all keys.
type KeySelection struct {
	// Prefix selects the keys that start with it.
	Prefix []byte
	// FromKey excludes the keys that sort before it.
	FromKey []byte
	// Ranges, if non-nil, lists the only key ranges to compare, as returned by
	// [ReadKeysFile]. It cannot be combined with the other fields, and only
	// [RunCluster] supports it.
	Ranges []kvcheck.Range
}

var allKeys = kvcheck.Range{Key: []byte{0}, End: []byte{0}}

// keyRange returns the range of keys that Prefix and FromKey select. It ignores
// s.Ranges.
func (s KeySelection) keyRange() kvcheck.Range {
	r := allKeys
	if len(s.Prefix) > 0 {
		r.Key = s.Prefix
		if end := scrub.PrefixEnd(s.Prefix); end != nil {
			r.End = end
		}
	}
	if bytes.Compare(s.FromKey, r.Key) > 0 {
		r.Key = s.FromKey
	}
	return r
}

// These constants are the recommended values for the fields of [Options].
const (
	DefaultBytesPerSecond = 8 << 20
	DefaultMaxListed      = 1000
)

// RunCluster compares the members of the live cluster at o.Target. It writes
// the result to stdout and progress messages to stderr. Unless the members are
// consistent, it returns an error, which carries the exit code as a
// [cli.ExitError].
func RunCluster(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	// Pages are garbage as soon as they are compared. Collecting less often saves
	// about 20% of the time, and costs about 25 MiB.
	debug.SetGCPercent(300)
	return o.checkCluster(ctx, nil, stdout, cli.NewProgress(stderr))
}

// A Comparison is the result of [Compare].
type Comparison struct {
	*report.Report
	// Details has unescaped sentences about the limits of the result, such as how
	// far back the snapshot counters reach.
	Details []string
}

// Compare compares the members of a cluster as [RunCluster] does, and returns
// the report. If stopAt is not zero, it stops as soon as that member is found to
// differ from the majority. The report then verifies none of the other members.
func Compare(
	ctx context.Context, client *etcdclient.Cluster, redaction cli.RedactionFlags, stopAt quorum.MemberID,
	progress *cli.Progress,
) (Comparison, error) {
	o := Options{
		Target: *client.Target, RedactionFlags: redaction,
		BytesPerSecond: DefaultBytesPerSecond, MaxListed: DefaultMaxListed, stopAt: stopAt,
	}
	return o.compare(ctx, client, progress)
}

func (o *Options) compare(ctx context.Context, client *etcdclient.Cluster, progress *cli.Progress) (Comparison, error) {
	diffs, err := o.newDiffSet()
	if err != nil {
		return Comparison{}, err
	}
	res := newReportBuilder(diffs)
	o.compareMembers(ctx, client, res, nil, progress)
	if ctx.Err() != nil {
		return Comparison{}, ctx.Err()
	}
	res.addSnapshotTransfers(ctx, client, true)
	res.finish()
	return Comparison{res.Report, res.details}, nil
}

// RunSnapshots verifies the snapshot files at paths. It compares a single file
// with the live cluster at o.Target. It compares several files with each other,
// without contacting a cluster, and likewise the snapshots in a diagnostic
// bundle if the only path is a directory. It reports the result in the same way
// as [RunCluster].
func RunSnapshots(ctx context.Context, o *Options, paths []string, stdout, stderr io.Writer) error {
	if o.Selection.Ranges != nil {
		return errors.New("selecting a list of keys is not supported for snapshot files")
	}
	paths = slices.Clone(paths)
	for i, path := range paths {
		paths[i] = snapshot.ResolveDatabasePath(path)
	}
	if err := rejectRepeatedFiles(paths); err != nil {
		return err
	}
	if len(paths) > 1 || isDir(paths[0]) {
		if err := o.rejectClusterFlags(); err != nil {
			return err
		}
	}
	progress := cli.NewProgress(stderr)

	if len(paths) == 1 && isDir(paths[0]) {
		files, wasDivergent, err := o.openBundle(ctx, paths[0], progress)
		if err != nil {
			return err
		}
		defer closeFiles(files)
		return o.checkFiles(ctx, files, wasDivergent, stdout)
	}

	files, err := o.openFiles(ctx, paths, progress)
	if err != nil {
		return err
	}
	defer closeFiles(files)
	if len(files) == 1 && files[0].reader != nil {
		return o.checkCluster(ctx, files[0], stdout, progress)
	}
	return o.checkFiles(ctx, files, false, stdout)
}

// rejectRepeatedFiles returns a usage error if two paths lead to the same file.
// It would agree with itself, and could outvote an intact file.
func rejectRepeatedFiles(paths []string) error {
	infos := make([]os.FileInfo, len(paths))
	for i, path := range paths {
		// A file that cannot be read is reported when it is opened.
		infos[i], _ = os.Stat(path)
		isSameFile := func(other os.FileInfo) bool { return os.SameFile(other, infos[i]) }
		if j := slices.IndexFunc(infos[:i], isSameFile); j >= 0 {
			return cli.UsageErrorf("%s and %s are the same file; pass each snapshot only once",
				cli.EscapeText(paths[j]), cli.EscapeText(path))
		}
	}
	return nil
}

// rejectClusterFlags returns a usage error if a flag is set that applies only
// to a comparison with a live cluster.
func (o *Options) rejectClusterFlags() error {
	for _, name := range []string{"endpoints", "changes", "restore-commands"} {
		if o.Flags.Changed(name) {
			return cli.UsageErrorf("--%s applies only when a single snapshot is compared with a live cluster; "+
				"pass one snapshot file, or omit the flag to compare the snapshots with each other", name)
		}
	}
	return nil
}

// checkCluster compares the live members with each other and, if file is
// non-nil, with that snapshot. It prints the report.
func (o *Options) checkCluster(
	ctx context.Context, file *snapshotFile, stdout io.Writer, progress *cli.Progress,
) error {
	if err := o.LoadConnectionSettings(); err != nil {
		return err
	}
	diffs, err := o.newDiffSet()
	if err != nil {
		return err
	}
	res := newReportBuilder(diffs)
	if file != nil {
		res.files, res.SnapshotCheck = []*snapshotFile{file}, &report.SnapshotCheckResult{}
	}

	client, err := o.Connect(ctx, progress)
	if exitErr, ok := errors.AsType[cli.ExitError](err); ok && exitErr.Code == cli.ExitUsage {
		return err
	}
	if err != nil {
		res.textHeading = "Using etcd at " + o.formatEndpoints()
		res.addConnectionFailure(ctx, err)
		res.checkFileIntegrity()
		return o.print(res, stdout)
	}
	defer client.Close()

	var backup *backupComparison
	if file != nil {
		backup = newBackupComparison(file, diffs, o.ListChanges)
	}
	o.compareMembers(ctx, client, res, backup, progress)
	res.textHeading = fmt.Sprintf("Using %s at %s (%s)",
		strings.TrimSpace(client.LocalInstallation().Installer+" etcd"),
		o.formatEndpoints(), report.Plural(int64(len(res.Members)), "member"))

	membersDiverged := !res.diffs.isEmpty()
	if backup != nil {
		backup.reportAgainstCluster(ctx, client, res, o.PrintRestoreCommands)
	}
	res.addSnapshotTransfers(ctx, client, o.Verbose)
	o.suggestNextCommand(res, file, membersDiverged)
	return o.print(res, stdout)
}

func (o *Options) formatEndpoints() string {
	var urls []string
	for _, seed := range o.Seeds {
		urls = append(urls, seed.String())
	}
	return strings.Join(urls, ", ")
}

// addConnectionFailure records that no member list could be obtained. err has a
// line for each endpoint.
func (r *reportBuilder) addConnectionFailure(ctx context.Context, err error) {
	if ctx.Err() != nil {
		r.markInterrupted()
		return
	}
	for line := range strings.Lines(err.Error()) {
		r.inconclusivef(report.CodeConnectionFailed, "%s", strings.TrimSpace(line))
	}
	r.summaryOverride = "Parallax could not connect to the cluster"
	if len(r.files) == 0 {
		return
	}

	r.summaryOverride = r.files[0].Name + " was not compared with the cluster, because Parallax could not connect to it"
	// A file without a checksum is the database of a stopped member. It is meant
	// to be inspected, not restored.
	if r.files[0].ChecksumVerified {
		r.advice = append(r.advice, "Read \"parallax runbook restore\" before you restore this snapshot. "+
			"Clients may have seen higher revisions than it contains.")
	}
}

// suggestNextCommand adds the commands that resume an unfinished scan and that
// repair divergent members. file is nil unless a snapshot was checked.
func (o *Options) suggestNextCommand(res *reportBuilder, file *snapshotFile, membersDiverged bool) {
	if key := res.Scan.ResumeKey; key != "" {
		fromKey := " --from-key=" + cli.ShellQuote(key)
		res.NextCommand = o.CommandLine("check", "from-key") + fromKey
		if file != nil {
			res.NextCommand = o.CommandLine("check-snapshot", "from-key") + fromKey + " " + cli.ShellQuote(file.Name)
		}
		res.advice = append(res.advice, "To resume the check, run: "+res.NextCommand)
	}

	// Suggest a repair if the members have diverged, with two exceptions. A file
	// without a checksum is the database of a stopped member, for which
	// backupComparison.addFindings gives different advice. And if a read may have
	// crashed a member, the repair would repeat that read.
	if membersDiverged && (file == nil || file.ChecksumVerified) && !res.memberLostDuringRead {
		o.suggestRepair(res)
	}
}

// newDiffSet returns an empty diffSet that is configured from o.
func (o *Options) newDiffSet() (*diffSet, error) {
	hmacKey, redactor, err := o.NewRedactor()
	if err != nil {
		return nil, err
	}
	return newDiffSet(o.MaxListed, hmacKey, redactor), nil
}
