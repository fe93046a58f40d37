package check

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"slices"

	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A snapshotFile is a snapshot that is being checked.
type snapshotFile struct {
	report.Snapshot
	// LogPosition is set only for a file in a diagnostic bundle.
	bundle.LogPosition

	// reader is nil if the file cannot be compared. unusableReason then explains
	// why, as the rest of a sentence that starts with the file's name, and
	// unusableCode classifies the reason.
	reader         *snapshot.File
	unusableReason string
	unusableCode   report.NoticeCode
	// needsUnpacking is true if the file is an archive, or is compressed or
	// encrypted.
	needsUnpacking bool

	// These fields describe the selected keys whose lease is not in the file.
	firstOrphanedLeaseKey []byte
	numOrphanedLeaseKeys  int64
}

func newUnusableFile(name string, code report.NoticeCode, problem string) *snapshotFile {
	return &snapshotFile{Snapshot: report.Snapshot{Name: name}, unusableReason: problem, unusableCode: code}
}

// describe returns a sentence about the file's size, checksum and age.
func (f *snapshotFile) describe() string {
	checksum := "a valid checksum"
	if !f.ChecksumVerified {
		checksum = "no checksum"
	}
	text := fmt.Sprintf("%s (%s) has %s.", f.Name, cli.FormatSize(f.SizeBytes), checksum)
	if !f.FileCollectedAt.IsZero() {
		text += " It was collected at " + cli.FormatTime(f.FileCollectedAt.Time) + "."
	}
	return text
}

// formatChangesSinceSnapshot returns a table of the keys that have changed
// since the snapshot was taken, or nil if none were listed.
func (f *snapshotFile) formatChangesSinceSnapshot() []string {
	if f.Comparison == nil {
		return nil
	}
	var rows [][]string
	for _, change := range f.Comparison.ChangesSinceSnapshot {
		rows = append(rows, []string{string(change.Type), change.Key})
	}
	lines := report.FormatTable([]string{"SINCE SNAPSHOT", "KEY"}, rows)
	if total := f.Comparison.KeysAffectedByRestore; len(rows) > 0 && total > int64(len(rows)) {
		lines = append(lines, fmt.Sprintf("Only %d of %s are shown (use --limit=0 to list all).",
			len(rows), report.Plural(total, "change")))
	}
	return lines
}

// openFiles opens the snapshot files at paths. A file that has to be unpacked
// first is a usage error. Otherwise the caller must call closeFiles.
func (o *Options) openFiles(ctx context.Context, paths []string, progress *cli.Progress) ([]*snapshotFile, error) {
	var files []*snapshotFile
	for _, path := range paths {
		file := o.openFile(ctx, path, files, progress)
		if file.needsUnpacking {
			closeFiles(files)
			return nil, cli.UsageErrorf("%s %s", cli.EscapeText(path), file.unusableReason)
		}
		files = append(files, file)
	}
	return files, nil
}

// openFile opens and indexes a snapshot file. If that fails, the result has its
// problem set. To save memory, key names are shared with the first readable
// file in alreadyOpen.
func (o *Options) openFile(
	ctx context.Context, path string, alreadyOpen []*snapshotFile, progress *cli.Progress,
) *snapshotFile {
	// Most of the heap is the key index, which never becomes garbage, so letting
	// the heap double between collections would waste memory.
	debug.SetGCPercent(25)

	const minSizeToAnnounce = 256 << 20
	if info, err := os.Stat(path); err == nil && info.Size() > minSizeToAnnounce {
		progress.PrintOnce(fmt.Sprintf("reading %s (%s)", cli.EscapeText(path), cli.FormatSize(info.Size())))
	}

	var shareKeysWith *snapshot.File
	if readable := readableFiles(alreadyOpen); len(readable) > 0 {
		shareKeysWith = readable[0].reader
	}
	reader, err := snapshot.Open(ctx, path, shareKeysWith)
	if err != nil {
		fileErr, ok := errors.AsType[*snapshot.Error](err)
		if !ok {
			return newUnusableFile(path, report.CodeInterrupted, "was not read, because the check was interrupted")
		}
		file := newUnusableFile(path, report.CodeSnapshotUnreadable, fileErr.Message)
		file.needsUnpacking = fileErr.NeedsUnpacking
		if fileErr.Corrupt {
			file.unusableCode = report.CodeSnapshotDamaged
		}
		return file
	}

	file := &snapshotFile{reader: reader, Snapshot: report.Snapshot{
		Name:             path,
		SizeBytes:        reader.Size,
		Revision:         reader.Revision,
		NumKeys:          reader.CountKeys(allKeys),
		ChecksumVerified: reader.HasChecksum,
	}}
	file.firstOrphanedLeaseKey, file.numOrphanedLeaseKeys = reader.OrphanedLeaseKeys(o.Selection.keyRange())
	return file
}

func closeFiles(files []*snapshotFile) {
	for _, file := range readableFiles(files) {
		file.reader.Close()
	}
}

// readableFiles returns the files that were opened successfully.
func readableFiles(files []*snapshotFile) []*snapshotFile {
	return slices.DeleteFunc(slices.Clone(files), func(file *snapshotFile) bool { return file.reader == nil })
}

// checkFileIntegrity updates the status for problems within each snapshot file.
// A corrupt file makes it divergent. A file that cannot be read, has no checksum
// or has suspicious metadata makes it inconclusive.
func (r *reportBuilder) checkFileIntegrity() {
	var withoutChecksum []string
	for _, file := range r.files {
		if file.reader == nil {
			r.inconclusivef(file.unusableCode, "%s %s", file.Name, file.unusableReason)
			if file.unusableCode == report.CodeSnapshotDamaged {
				r.Status = report.StatusDivergent
			}
			continue
		}
		if !file.ChecksumVerified {
			withoutChecksum = append(withoutChecksum, file.Name)
		}
		r.checkMembersAgainstConfState(file)
		r.checkOrphanedLeaseKeys(file)
	}
	if len(withoutChecksum) > 0 {
		r.inconclusivef(report.CodeSnapshotNoChecksum, "There is no checksum in %s. A database file from a data "+
			"directory is reliable only if etcd was stopped while the file was copied or read.",
			report.JoinWords(withoutChecksum))
	}
}
