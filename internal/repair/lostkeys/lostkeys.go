// Package lostkeys implements "parallax repair lost-keys", which lists the
// writes that are discarded when a divergent member is replaced.
//
// # Terms
//
// The replaced member is the one whose data the repair discards, whether or not
// that has happened yet. The kept members are those whose data the repair
// preserves, and the reference is the kept member with which the replaced
// member is compared. A write is one record in a member's database: a value or
// a deletion. A write is lost if the replaced member applied it and the
// reference did not.
//
// # Method
//
// A database does not record which member acknowledged a write, so every lost
// write is listed, even if a later one overwrote it. Revisions cannot identify
// a write, because the two members may use different numbers for the same write
// and the same number for different ones. The writes to each key are therefore
// aligned by content (align.go). Writes that only the reference has are
// ignored, which includes everything after the replaced member was stopped.
//
// A compaction removes superseded writes. A write that the reference may have
// compacted is listed as unconfirmed (compare.go). What the replaced member has
// compacted is gone: an overwritten value cannot be listed, and a deletion
// shows only as a key that this member lacks.
//
// The package never writes to etcd, and reads no keys through range requests.
package lostkeys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/atomicfile"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
)

// Options configures [Run]. It must not be copied after flags have been bound
// to it, because a run fills in the unset flags from the environment.
type Options struct {
	etcdclient.Target
	cli.RedactionFlags

	// ReplacedDatabasePath is the replaced member's database file or data directory.
	ReplacedDatabasePath string
	// WALDir is its write-ahead log. If empty, it is looked for beside the database.
	WALDir string
	// Keep is the name or ID of the reference.
	Keep string
	// PreCompactionSnapshotPath is a snapshot file that was taken, before this run,
	// from a member whose data is kept. It supplies writes that those members
	// have since compacted, so that fewer losses remain unconfirmed. It may be empty.
	PreCompactionSnapshotPath string
	// ValuesOutputPath is the path of a new file to which the lost writes are
	// saved, including their values (see [LostWriteExportRecord]). If it is empty,
	// they are not saved.
	ValuesOutputPath string
	// MaxReadBytesPerSecond limits the rate of reads from the reference. Zero
	// means no limit.
	MaxReadBytesPerSecond int64
	// MaxMemoryBytes limits the memory for the databases. It must be positive.
	MaxMemoryBytes int64
	// OutputFormat is "text" or "json".
	OutputFormat string
	// Verbose lists all keys in the text output.
	Verbose bool
}

// A run holds the state of one call to [Run] or [List].
type run struct {
	*Options
	client   *etcdclient.Cluster
	progress *cli.Progress
	redactor *redact.Redactor
	pool     *database.Pool
	report   *report.Report

	// replacedID is the ID in the write-ahead log, or zero if that is unreadable.
	replacedID     quorum.MemberID
	replacedDBPath string
	// usedPreCompactionSnapshot is true if the comparison used an older snapshot of
	// a kept member (see [Options.PreCompactionSnapshotPath]).
	usedPreCompactionSnapshot bool
	// wasRestored is true if the cluster was restored from that snapshot, which then
	// takes the place of the reference.
	wasRestored bool
}

// ErrUnreadable means that the replaced member's database cannot be read.
var ErrUnreadable = errors.New("the old database cannot be read")

// Run lists the lost keys on stdout, and writes progress messages to stderr.
// Unless the comparison is complete and nothing is lost, it returns an error,
// which carries the exit code as a [cli.ExitError].
func Run(ctx context.Context, o *Options, stdout, stderr io.Writer) error {
	if err := o.LoadConnectionSettings(); err != nil {
		return err
	}
	r := &run{Options: o, progress: cli.NewProgress(stderr)}
	var err error
	if r.client, err = o.Connect(ctx, r.progress); err != nil {
		r.report = report.New(time.Now())
		err = withCode(etcdclient.FailureCode(err), err)
	} else {
		defer r.client.Close()
		err = r.findLostKeys(ctx)
	}
	if exitErr, ok := errors.AsType[cli.ExitError](err); ok && exitErr.Code == cli.ExitUsage {
		return err
	}
	if err != nil {
		r.markReportInconclusive(ctx, err)
	}
	return cli.ExitErrorFor(r.report, r.print(stdout))
}

// List is like [Run] for a caller that is already connected. It returns an error
// only if the keys could not be listed, or their values could not be saved.
func List(ctx context.Context, client *etcdclient.Cluster, o *Options, w io.Writer, progress *cli.Progress) error {
	r := &run{Options: o, client: client, progress: progress}
	if err := r.findLostKeys(ctx); err != nil {
		return err
	}
	return r.print(w)
}

// findLostKeys compares the database of the replaced member with that of a
// member whose data is kept. It stores the result in r.report.LostKeys.
func (r *run) findLostKeys(ctx context.Context) error {
	r.pool = database.NewPool(r.MaxMemoryBytes)
	defer r.pool.LimitMemory()()
	defer r.progress.Clear()

	r.report = newReport(r.client.View(), time.Now())
	var err error
	if _, r.redactor, err = r.NewRedactor(); err != nil {
		return err
	}
	var spool *os.File
	if r.ValuesOutputPath != "" {
		if err := requireNewFile(r.ValuesOutputPath); err != nil {
			return err
		}
		// Which of the kept member's values are needed is known only after the comparison.
		if spool, err = createUnlinkedFile(TempDir(r.Environ)); err != nil {
			return fmt.Errorf("failed to store a temporary snapshot (TMPDIR selects the directory): %w", err)
		}
		defer spool.Close()
	}

	r.replacedDBPath = database.ResolvePath(r.ReplacedDatabasePath)
	replaced, err := r.readFile(ctx, r.replacedDBPath, r.pool)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnreadable, err)
	}

	isFinal := r.checkStoppedMemberWAL(replaced)

	referenceMember, err := r.reference(ctx, replaced.ConsistentIndex)
	if err != nil {
		return err
	}
	current, err := r.download(ctx, referenceMember, spool)
	if _, isDamaged := errors.AsType[database.DamageError](err); isDamaged {
		err = withCode(report.CodeSnapshotDamaged, err)
	}
	if err != nil {
		return fmt.Errorf("failed to read %s: %w", etcdclient.MemberName(r.client.View(), referenceMember.ID), err)
	}
	snapshot := r.readPreCompactionSnapshot(ctx, current)
	var candidates []lostWrite
	if r.wasRestored = isRestoredFrom(current, snapshot, replaced); r.wasRestored {
		candidates = compareWithRestored(replaced, snapshot)
	} else {
		candidates = compareHistories(replaced, keptMembersHistory{current, snapshot})
	}
	// After a compaction, every key that both sides have deleted would be unconfirmed.
	losses := slices.DeleteFunc(candidates, func(l lostWrite) bool {
		return !l.isLossConfirmed && l.kept == nil && replaced.Records.Latest(l.record.Key) == nil
	})
	if len(losses) < len(candidates) {
		r.report.Warn(report.Noticef(report.CodeHistoryCompacted,
			"This result omits keys that both sides have deleted, and whose history was compacted."))
	}

	r.report.LostKeys = &report.LostKeysResult{
		ReplacedMemberDBPath: r.replacedDBPath, ReferenceMemberID: referenceMember.ID.String(),
		IsListFinal: isFinal, Keys: r.listKeys(losses),
	}
	r.addReplacedMemberToReport(replaced, current)
	if r.ValuesOutputPath == "" {
		return nil
	}
	if err := r.exportValues(ctx, losses, spool); err != nil {
		return withCode(report.CodeFileError, fmt.Errorf("the values were not saved: %w", err))
	}
	r.report.LostKeys.SavedValuesPath = filepath.Clean(r.ValuesOutputPath)
	return nil
}

// checkStoppedMemberWAL examines the write-ahead log that belongs to db, which
// was read from r.replacedDBPath, and learns the member's ID from it. It
// reports whether db is known to hold every write that the member will ever
// have acknowledged.
func (r *run) checkStoppedMemberWAL(db *database.DB) (dbHasAllWrites bool) {
	walDir := cmp.Or(r.WALDir, filepath.Join(filepath.Dir(r.replacedDBPath), "..", "wal"))
	wal, err := readWAL(walDir, db.ConsistentIndex)
	if err != nil {
		notice := report.Noticef(report.CodeWALNotCompared, "The write-ahead log was not checked (%v). If etcd "+
			"was killed, or the file is a copy from a running member, the member's last writes are not in it.", err)
		// A missing log is only a warning, because a snapshot file has none. A log
		// that exists but cannot be read may hold lost writes, so it makes the
		// result inconclusive.
		if errors.Is(err, fs.ErrNotExist) {
			r.report.Warn(notice)
		} else {
			r.report.MarkInconclusive(notice)
		}
		return false
	}
	r.replacedID = wal.memberID
	if wal.numWritesOnlyInWAL > 0 {
		r.report.MarkInconclusive(report.Noticef(report.CodeWALNotCompared, "etcd did not shut down cleanly. Its "+
			"write-ahead log has %s from its clients that it may have acknowledged, but that its database lacks. "+
			"To see them, run etcd-dump-logs with --start-index=%d.",
			report.Plural(wal.numWritesOnlyInWAL, "write request"), db.ConsistentIndex+1))
		return false
	}
	return r.reachableMember(r.replacedID) == nil
}

// reachableMember returns the member with the given ID, or nil if it is unknown
// or unreachable.
func (r *run) reachableMember(id quorum.MemberID) *cluster.Member {
	if m := r.client.View().Member(id); m != nil && m.LastProbe().Reachable {
		return m
	}
	return nil
}

// reference returns the member that r.Keep names. It must have applied the raft
// log up to index, as the replaced member has. Otherwise ordinary replication lag
// would look like lost writes.
func (r *run) reference(ctx context.Context, index uint64) (*cluster.Member, error) {
	members := r.client.View().Members
	i := slices.IndexFunc(members, func(m *cluster.Member) bool { return m.Name == r.Keep || m.ID.String() == r.Keep })
	if i < 0 {
		return nil, cli.UsageErrorf("--keep: the cluster has no member with the name or ID %s", escape.Text(r.Keep))
	}
	m := members[i]
	if m.ID == r.replacedID {
		return nil, cli.UsageErrorf("the database is that of %s itself; pass the data of the replaced member, and "+
			"keep another", escape.Text(m.Name))
	}
	if m.LastProbe().Status.GetRaftAppliedIndex() >= index {
		return m, nil
	}

	const timeout = 10 * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if read := m.LinearizableRevision(ctx); read.Err != nil {
		return nil, withCode(report.CodeMemberLagging, errors.New("the kept member is not known to have applied all "+
			"the raft log entries that the replaced member has. Try again when the cluster has a quorum"))
	}
	return m, nil
}

// readPreCompactionSnapshot returns the writes in an older snapshot of a kept
// member (see [Options.PreCompactionSnapshotPath]). They fill in what has been
// compacted from keptMemberHistory, which is a kept member's present history.
// It returns nil if there is no such snapshot, if keptMemberHistory has never
// been compacted, or, with a warning, if the snapshot is unreadable or does not
// match keptMemberHistory.
func (r *run) readPreCompactionSnapshot(ctx context.Context, keptMemberHistory *database.DB) *database.DB {
	path := r.PreCompactionSnapshotPath
	if path == "" || keptMemberHistory.CompactRevision == 0 {
		return nil
	}
	db, err := r.readFile(ctx, path, r.pool)
	if err != nil {
		r.report.Warn(report.Noticef(report.CodeSnapshotUnreadable, "The earlier snapshot was not used: %v.", err))
		return nil
	}
	if !isEarlierState(db, keptMemberHistory) {
		r.report.Warn(report.Noticef(report.CodeHistoryForked, "%s was not used, because its history differs "+
			"from that of the kept members. It may have been taken from a divergent member.", path))
		return nil
	}
	r.usedPreCompactionSnapshot = true
	return db
}

// listKeys summarizes the losses by key, and redacts the names. Confirmed losses come
// first, and among those, values that the replaced member later overwrote come last.
func (r *run) listKeys(losses []lostWrite) []report.LostKey {
	// Sorting groups the losses by key in much less memory than a map would need, which
	// matters if millions of keys differ. Each key's losses stay in the order of writing.
	sorted := make([]*lostWrite, len(losses))
	for i := range losses {
		sorted[i] = &losses[i]
	}
	slices.SortStableFunc(sorted, func(a, b *lostWrite) int { return cmp.Compare(a.record.Key, b.record.Key) })

	var keys []report.LostKey
	var createRevision int64
	for i, l := range sorted {
		if i == 0 || l.record.Key != sorted[i-1].record.Key {
			keys, createRevision = append(keys, report.LostKey{}), 0
		}
		// A redacted name includes the key's create revision, which a tombstone lacks.
		createRevision = cmp.Or(l.record.CreateRevision, createRevision)
		if createRevision == 0 && l.kept != nil {
			createRevision = l.kept.CreateRevision
		}

		key := &keys[len(keys)-1]
		key.Key = cli.FormatKey([]byte(r.redactor.Key(l.record.Key, createRevision)))
		key.NumLostWrites++
		if l.isLossConfirmed || !key.LossConfirmed {
			key.Kind = l.kind
			key.LossConfirmed = l.isLossConfirmed
			key.LostWriteRevision = l.record.Revision
		}
	}

	rank := func(key report.LostKey) int {
		switch {
		case !key.LossConfirmed:
			return 2
		case key.Kind == report.LossOverwrittenValue:
			return 1
		}
		return 0
	}
	slices.SortFunc(keys, func(a, b report.LostKey) int {
		return cmp.Or(rank(a)-rank(b), cmp.Compare(a.Key, b.Key), cmp.Compare(a.LostWriteRevision, b.LostWriteRevision))
	})
	return keys
}

// exportValues reads both databases again, now for the values of the losses.
func (r *run) exportValues(ctx context.Context, losses []lostWrite, spool *os.File) error {
	values, err := newValueFile(TempDir(r.Environ), losses)
	if err != nil {
		return err
	}
	defer values.file.Close()

	if len(losses) > 0 {
		pool := r.pool.ForValues(values.add)
		if _, err := r.readFile(ctx, r.replacedDBPath, pool); err != nil {
			return err
		}
		if r.wasRestored {
			_, err = r.readFile(ctx, r.PreCompactionSnapshotPath, pool)
		} else {
			_, err = readSpool(spool, pool)
		}
		if err := cmp.Or(err, values.writeErr); err != nil {
			return err
		}
	}
	return atomicfile.Create(r.ValuesOutputPath, func(file *os.File) error { return writeValues(file, losses, values) })
}
