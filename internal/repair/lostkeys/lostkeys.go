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
	"path/filepath"
	"runtime/debug"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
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
	// exportFile is nil unless the lost writes are to be saved.
	exportFile *valuesExportFile
	report     *report.Report

	// replacedID is the ID in the write-ahead log, or zero if that is unreadable.
	replacedID     quorum.MemberID
	replacedDBPath string
	// usedPreCompactionSnapshot is true if the comparison used an older snapshot of
	// a kept member (see [Options.PreCompactionSnapshotPath]).
	usedPreCompactionSnapshot bool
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
		return cli.WriteFailureReport(stdout, o.OutputFormat, report.CodeConnectionFailed, err)
	}
	defer r.client.Close()

	err = r.findLostKeys(ctx)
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
	// Most of the heap consists of one [writeFingerprint] for each database record.
	// These never become garbage, so letting the heap double would waste memory.
	defer debug.SetGCPercent(debug.SetGCPercent(25))
	defer r.progress.Clear()

	r.report = newReport(r.client.View(), time.Now())
	var err error
	if _, r.redactor, err = r.NewRedactor(); err != nil {
		return err
	}
	if r.ValuesOutputPath != "" {
		if r.exportFile, err = createValuesFile(r.ValuesOutputPath); err != nil {
			return cli.UsageErrorf("the lost values need a new file in a writable directory: %w", err)
		}
		defer r.exportFile.close()
	}

	r.replacedDBPath = snapshot.ResolveDatabasePath(r.ReplacedDatabasePath)
	replaced, err := openDatabase(ctx, r.replacedDBPath, r.progress)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrUnreadable, err)
	}
	defer replaced.close()
	isFinal := r.checkStoppedMemberWAL(replaced)

	referenceMember, err := r.reference(ctx, replaced.ConsistentIndex)
	if err != nil {
		return err
	}
	current, err := r.downloadDatabase(ctx, referenceMember)
	if err != nil {
		return err
	}
	defer current.close()
	ref := keptMembersHistory{fromDownloadedSnapshot: &current.history,
		fromPreCompactionSnapshot: r.readPreCompactionSnapshot(ctx, &current.history)}
	keys, err := r.listKeys(ctx, compare(&replaced.history, ref), replaced, current)
	if err != nil {
		return err
	}

	r.report.LostKeys = &report.LostKeysResult{
		ReplacedMemberDBPath: r.replacedDBPath, ReferenceMemberID: referenceMember.ID.String(),
		IsListFinal: isFinal, Keys: keys,
	}
	r.addReplacedMemberToReport(replaced)
	return r.commitValuesExportFile()
}

// checkStoppedMemberWAL examines the write-ahead log that belongs to db, which
// was read from r.replacedDBPath, and learns the member's ID from it. It
// reports whether db is known to hold every write that the member will ever
// have acknowledged.
func (r *run) checkStoppedMemberWAL(db *databaseFile) (dbHasAllWrites bool) {
	walDir := cmp.Or(r.WALDir, filepath.Join(filepath.Dir(r.replacedDBPath), "..", "wal"))
	wal, err := readWAL(walDir, db.ConsistentIndex)
	if err != nil {
		notice := report.Noticef(report.CodeWALNotChecked, "The write-ahead log was not checked (%v). If etcd "+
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
		r.report.MarkInconclusive(report.Noticef(report.CodeWritesOnlyInWAL, "etcd did not shut down cleanly. Its "+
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
	if read := m.LinearizableRevision(ctx); read.Err != nil || read.IDMismatch {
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
func (r *run) readPreCompactionSnapshot(ctx context.Context, keptMemberHistory *history) (olderHistory *history) {
	path := r.PreCompactionSnapshotPath
	if path == "" || keptMemberHistory.compactRevision == 0 {
		return nil
	}
	db, err := openDatabase(ctx, path, r.progress)
	if err != nil {
		r.report.Warn(report.Noticef(report.CodeSnapshotUnreadable, "The earlier snapshot was not used: %v.", err))
		return nil
	}
	defer db.close()
	if !db.history.isEarlierStateOf(keptMemberHistory) {
		r.report.Warn(report.Noticef(report.CodeHistoryForked, "%s was not used, because its history differs "+
			"from that of the kept members. It may have been taken from a divergent member.", path))
		return nil
	}
	r.usedPreCompactionSnapshot = true
	return &db.history
}

// listKeys returns the keys that have lost writes according to c. Because c
// holds only hashes, it reads the databases of the replaced member and of the
// kept member (current) again to find the keys and values. It also passes the
// lost writes to r.exportFile, if there is one.
func (r *run) listKeys(ctx context.Context, c comparison, replaced, current *databaseFile) ([]report.LostKey, error) {
	list := lostKeyList{redactor: r.redactor, exportFile: r.exportFile, byKey: map[string]*lostKeyEntry{}}
	if r.exportFile != nil {
		var err error
		if list.keptMemberValues, err = readKeptMemberValues(ctx, c, current); err != nil {
			return nil, fmt.Errorf("%s %w", current.displayName, err)
		}
	}
	if len(c.lostDeletionCandidates) > 0 {
		err := current.Scan(ctx, func(rec snapshot.Record) {
			if rec.CreateRevision <= c.lostDeletionCreateRevisionCutoff &&
				c.lostDeletionCandidates[newWriteFingerprint(rec)] {
				deletion := snapshot.Record{IsTombstone: true}
				deletion.Key = rec.Key
				list.add(deletion, lostWrite{kind: report.LossDeletion}, rec.CreateRevision)
			}
		})
		if err != nil {
			return nil, fmt.Errorf("%s %w", current.displayName, err)
		}
	}
	if len(c.lostWrites) > 0 {
		err := replaced.Scan(ctx, func(rec snapshot.Record) {
			if l, isLost := c.lostWrites[newWriteFingerprint(rec)]; isLost {
				list.add(rec, l, rec.CreateRevision)
			}
		})
		if err != nil {
			return nil, fmt.Errorf("%s %w", replaced.displayName, err)
		}
	}
	return list.sorted(), nil
}

// readKeptMemberValues returns the latest values in current, a kept member's
// database, of the keys that have lost writes or possibly lost deletions
// according to c. A key that current has deleted or never had is omitted.
func readKeptMemberValues(
	ctx context.Context, c comparison, current *databaseFile,
) (map[string]*KeptMemberValue, error) {
	wanted := map[writeFingerprint]bool{}
	for w := range c.lostWrites {
		if writes := current.history.writesTo(w.keyHash); len(writes) > 0 {
			wanted[writes[len(writes)-1]] = true
		}
	}
	kept := map[string]*KeptMemberValue{}
	err := current.Scan(ctx, func(rec snapshot.Record) {
		w := newWriteFingerprint(rec)
		if !rec.IsTombstone &&
			(wanted[w] || c.lostDeletionCandidates[w] && rec.CreateRevision <= c.lostDeletionCreateRevisionCutoff) {
			kept[string(rec.Key)] = &KeptMemberValue{ModRevision: rec.ModRevision, Value: slices.Clone(rec.Value)}
		}
	})
	return kept, err
}

// A lostKeyList summarizes lost writes by key.
type lostKeyList struct {
	redactor   *redact.Redactor
	exportFile *valuesExportFile
	byKey      map[string]*lostKeyEntry
	// keptMemberValues holds the current values of the keys on the members whose
	// data is kept. It is set only if exportFile is not nil.
	keptMemberValues map[string]*KeptMemberValue
}

type lostKeyEntry struct {
	report.LostKey
	// createRevision identifies the key if its name is redacted.
	createRevision int64
}

// add records a lost write. The writes to one key must be added oldest first.
func (l *lostKeyList) add(rec snapshot.Record, lost lostWrite, createRevision int64) {
	key := l.byKey[string(rec.Key)]
	if key == nil {
		key = &lostKeyEntry{}
		l.byKey[string(rec.Key)] = key
	}
	key.NumLostWrites++
	key.createRevision = cmp.Or(createRevision, key.createRevision)
	if lost.isLossConfirmed || !key.LossConfirmed {
		key.Type, key.LossConfirmed, key.LostWriteRevision = lost.kind, lost.isLossConfirmed, rec.ModRevision
	}
	if l.exportFile != nil {
		l.exportFile.add(LostWriteExportRecord{
			Key: rec.Key, CreateRevision: rec.CreateRevision, ModRevision: rec.ModRevision, Version: rec.Version,
			Value: rec.Value, Lease: rec.Lease, Deleted: rec.IsTombstone, LossConfirmed: lost.isLossConfirmed,
			KeptMemberValue: l.keptMemberValues[string(rec.Key)],
		})
	}
}

// sorted returns the keys for the report, with their names redacted. Confirmed
// losses come first, and among those, lost values that the replaced member
// later overwrote or deleted come last.
func (l *lostKeyList) sorted() []report.LostKey {
	keys := make([]report.LostKey, 0, len(l.byKey))
	for name, key := range l.byKey {
		key.Key = cli.FormatKey([]byte(l.redactor.Key(name, key.createRevision)))
		keys = append(keys, key.LostKey)
	}
	rank := func(key report.LostKey) int {
		switch {
		case !key.LossConfirmed:
			return 2
		case key.Type == report.LossOverwrittenValue:
			return 1
		}
		return 0
	}
	slices.SortFunc(keys, func(a, b report.LostKey) int {
		return cmp.Or(rank(a)-rank(b), cmp.Compare(a.Key, b.Key), cmp.Compare(a.LostWriteRevision, b.LostWriteRevision))
	})
	return keys
}

func (r *run) commitValuesExportFile() error {
	if r.exportFile == nil {
		return nil
	}
	if err := r.exportFile.commit(); err != nil {
		return withCode(report.CodeValuesNotSaved, fmt.Errorf("the values were not saved: %w", err))
	}
	r.report.LostKeys.SavedValuesPath = filepath.Clean(r.ValuesOutputPath)
	return nil
}
