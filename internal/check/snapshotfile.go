package check

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A snapshotFile is a snapshot that is being checked, and its entry in the JSON
// result.
type snapshotFile struct {
	// Name is the path of the file or, for a file in a diagnostic bundle, the
	// name of the member that it came from.
	Name string `json:"file"`
	// Problem explains why the file cannot be compared. It is empty otherwise.
	Problem  string `json:"problem,omitempty"`
	Size     int64  `json:"size,omitempty"`
	Revision int64  `json:"revision,omitempty"`
	NumKeys  int64  `json:"keys"`
	// HasChecksum is true if the file ends with a checksum that has been verified.
	HasChecksum bool `json:"checksum"`

	// CollectedAt and LogPosition are set only for a file in a diagnostic bundle.
	CollectedAt time.Time `json:"taken,omitzero"`
	bundle.LogPosition

	// BackupStats is set only if the file was compared with a cluster or with a
	// newer file that no longer has this file's revision.
	*BackupStats

	// reader is nil if Problem is set.
	reader *snapshot.File
	// isCorrupt is true if the file is damaged, truncated or empty.
	isCorrupt bool

	// These fields describe the selected keys whose lease is not in the file.
	firstOrphanedLeaseKey []byte
	numOrphanedLeaseKeys  int64
}

// displayName returns the file's name with control characters escaped.
func (f *snapshotFile) displayName() string { return cli.EscapeText(f.Name) }

// describe returns a line with the file's name, number of keys, revision and
// size.
func (f *snapshotFile) describe() string {
	details := "its checksum fits"
	if !f.HasChecksum {
		details = "a copy without a checksum"
	}
	if !f.CollectedAt.IsZero() {
		details += ", taken at " + cli.FormatTime(f.CollectedAt)
	}
	return fmt.Sprintf("%s: %s at revision %d, %s, %s",
		f.displayName(), cli.Plural(f.NumKeys, "key"), f.Revision, cli.FormatSize(f.Size), details)
}

// openFiles opens the snapshot files at paths. The caller must call closeFiles.
func (o *Options) openFiles(ctx context.Context, paths []string, progress *cli.Progress) []*snapshotFile {
	var files []*snapshotFile
	for _, path := range paths {
		files = append(files, o.openFile(ctx, path, files, progress))
	}
	return files
}

// openFile opens and indexes a snapshot file. If that fails, the result has its
// Problem set. To save memory, key names are shared with the first readable
// file in alreadyOpen.
func (o *Options) openFile(
	ctx context.Context, path string, alreadyOpen []*snapshotFile, progress *cli.Progress,
) *snapshotFile {
	// Most of the heap is the key index, which never becomes garbage, so letting
	// the heap double between collections would waste memory.
	debug.SetGCPercent(25)

	const minSizeToAnnounce = 256 << 20
	if info, err := os.Stat(path); err == nil && info.Size() > minSizeToAnnounce {
		progress.PrintOnce(fmt.Sprintf("reading %s, %s", cli.EscapeText(path), cli.FormatSize(info.Size())))
	}

	var shareKeysWith *snapshot.File
	if readable := readableFiles(alreadyOpen); len(readable) > 0 {
		shareKeysWith = readable[0].reader
	}
	reader, err := snapshot.Open(ctx, path, shareKeysWith)
	if err != nil {
		fileErr, isFileErr := errors.AsType[*snapshot.Error](err)
		return &snapshotFile{Name: path, Problem: failureReason(ctx, err), isCorrupt: isFileErr && fileErr.Corrupt}
	}

	file := &snapshotFile{
		Name:        path,
		Size:        reader.Size,
		Revision:    reader.Revision,
		NumKeys:     reader.CountKeys(allKeys),
		HasChecksum: reader.HasChecksum,
		reader:      reader,
	}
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

// failureReason returns the message of err, or "interrupted" if ctx has ended.
func failureReason(ctx context.Context, err error) string {
	if ctx.Err() != nil {
		return "interrupted"
	}
	return err.Error()
}

// checkFileIntegrity updates the verdict for problems within each snapshot
// file. A corrupt file makes it divergent. A file that cannot be read, has no
// checksum or has suspicious metadata makes it inconclusive.
func (r *result) checkFileIntegrity(redactor *redact.Redactor) {
	for _, file := range r.Files {
		switch {
		case file.Problem != "" && len(r.Files) == 1:
			r.FileSummary = file.displayName() + " " + file.Problem
			r.Verdict = verify.Inconclusive
		case file.Problem != "":
			r.markInconclusive("%s %s", file.displayName(), file.Problem)
		case !file.HasChecksum:
			r.markInconclusive("%s is a member's database, without a checksum: it counts only if etcd was stopped, "+
				"also while it was copied", file.displayName())
		}
		if file.reader != nil {
			r.checkMemberList(file)
			r.checkOrphanedLeaseKeys(file, redactor)
		}
		if file.isCorrupt {
			r.markDivergent()
		}
	}
}
