package check

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// checkFiles compares snapshot files with each other, without contacting a
// cluster, and prints the result.
//
// wasDivergent is true if the files come from a diagnostic bundle, and the live
// members were found to be divergent when it was collected.
func (o *Options) checkFiles(ctx context.Context, files []*snapshotFile, wasDivergent bool, stdout io.Writer) error {
	if _, err := config.ApplyEnv(o.Flags, o.Environ, "redact-keys"); err != nil {
		return cli.UsageErrorf("%w", err)
	}
	diffs, err := o.newDiffSet()
	if err != nil {
		return err
	}
	diffs.comparesOnlyFiles = true

	res := newReportBuilder(diffs)
	res.files, res.SnapshotCheck = files, &report.SnapshotCheckResult{}
	c := &fileComparison{opts: o, files: readableFiles(files), diffs: diffs, builder: res}
	switch {
	case len(files) == 1 && len(c.files) == 0:
		res.summaryOverride = files[0].Name + " could not be checked"
	case len(c.files) < 2:
		// A single valid file does not show that anything is consistent.
		res.summaryOverride = "the snapshots could not be compared"
		res.inconclusivef(report.CodeSnapshotNotCompared, "A comparison requires at least two readable snapshots.")
	default:
		err = c.compare(ctx)
		res.setKeySelection(o.Selection, nil)
	}

	// Add the unconfirmed differences to the report only if no key is confirmed to
	// differ.
	if c.unconfirmedDiffs != nil && diffs.numKeys() == 0 {
		res.unconfirmedDiffs.merge(c.unconfirmedDiffs)
	}
	if err != nil && ctx.Err() != nil {
		res.markInterrupted()
	} else if err != nil {
		res.inconclusivef(report.CodeSnapshotUnreadable, "The comparison stopped, because one of the files %v", err)
	}

	if wasDivergent {
		res.warnDivergentWhenBundleCollected()
	}
	// The result is inconclusive if no keys were compared. Skip this if
	// summaryOverride is set, because backupComparison.addFindings has then
	// already handled a comparison without keys.
	if res.Scan.KeysCompared == 0 && res.summaryOverride == "" && res.isConsistent() {
		res.inconclusivef(report.CodeNoKeysSelected, "The snapshots contain no keys to compare. Make sure that they "+
			"are the right files, and that any --prefix or --from-key is correct.")
	}
	res.checkFileIntegrity()
	return o.print(res, stdout)
}

// warnDivergentWhenBundleCollected records that the live members were divergent
// when a diagnostic bundle was collected.
func (r *reportBuilder) warnDivergentWhenBundleCollected() {
	notice := noticef(report.CodeDivergentWhenCollected, "According to %s, the live members were divergent when "+
		"these snapshots were collected.", bundle.CheckResultFileName)
	if r.isConsistent() {
		notice.Message += " The snapshots do not show the difference."
		r.MarkInconclusive(notice)
	} else {
		r.Warn(notice)
	}
	r.NextCommand = "parallax check"
	r.advice = append(r.advice,
		"If the cluster has not been repaired yet, run \"parallax check\" for the next step.")
}

// A fileComparison holds the state of one comparison of snapshot files with
// each other.
type fileComparison struct {
	opts *Options
	// files lists the readable snapshot files, in the order they were given.
	files []*snapshotFile

	builder *reportBuilder
	diffs   *diffSet
	// unconfirmedDiffs, if non-nil, holds differences between files that have the
	// same consistent index. A restore between the snapshots could explain them.
	unconfirmedDiffs *diffSet
}

// compare compares each pair of files at the newest revision that both have. A
// file whose revision has been compacted in the newest file is compared with
// that file as a backup would be with a cluster. There must be at least two
// files.
func (c *fileComparison) compare(ctx context.Context) error {
	byRevision := slices.Clone(c.files)
	slices.SortStableFunc(byRevision, func(a, b *snapshotFile) int { return cmp.Compare(a.Revision, b.Revision) })
	newest, secondNewest := byRevision[len(byRevision)-1], byRevision[len(byRevision)-2]

	for _, file := range c.files {
		if snapshot.FromDifferentClusters(file.reader, newest.reader) {
			return c.compareValuesOnly(ctx, file, newest)
		}
	}

	selection := c.opts.Selection
	if len(selection.Prefix) == 0 && len(selection.FromKey) == 0 {
		c.builder.compareFileLeasesAndAuth(c.files)
	}
	// Count these keys now, before the files are positioned at older revisions.
	numKeysOnlyInNewest := newest.reader.CountModifiedSince(selection.keyRange(), secondNewest.Revision)

	err := c.compareFilesWithSameEntries(ctx)
	if err == nil {
		err = c.compareAtCommonRevisions(ctx, byRevision)
	}
	c.builder.noteLowerRevisionFiles(byRevision)
	if err != nil {
		return err
	}
	for _, file := range byRevision {
		if newest.reader.HasRevision(file.Revision) {
			continue
		}
		if err := c.compareAcrossCompaction(ctx, file, newest); err != nil {
			return err
		}
	}

	switch {
	case c.diffs.storeRevisionDifference() != nil:
		// The confirmed revision skew already explains any difference.
	case c.diffs.numKeys() > 0:
		return c.detectForks(ctx, newest)
	case numKeysOnlyInNewest > 0 && c.unconfirmedDiffs == nil:
		c.builder.inconclusivef(report.CodeSnapshotNotCompared,
			"%s written after revision %d could not be compared, because only %s contains later revisions.",
			report.Plural(numKeysOnlyInNewest, "key"), secondNewest.Revision, newest.Name)
	}
	return nil
}

// compareAtCommonRevisions goes through the revisions of all files except the
// newest, in descending order, and compares all files that have each revision.
// byRevision must be sorted in ascending order of revision.
func (c *fileComparison) compareAtCommonRevisions(ctx context.Context, byRevision []*snapshotFile) error {
	keys := c.opts.Selection.keyRange()
	for _, file := range slices.Backward(byRevision[:len(byRevision)-1]) {
		group := filesWithRevision(c.files, file.Revision)
		if len(group) < 2 || file.Revision == keys.Revision {
			continue
		}
		keys.Revision = file.Revision
		err := snapshot.CompareAtRevision(ctx, fileReaders(group), keys, c.newPageRecorder(group, c.diffs))
		if err != nil {
			return err
		}
	}
	return nil
}

// noteLowerRevisionFiles adds a note that names the files whose revision is
// below the highest compared revision. Such a file was either taken earlier, or
// comes from a member that skipped a write.
func (r *reportBuilder) noteLowerRevisionFiles(files []*snapshotFile) {
	if r.diffs.storeRevisionDifference() != nil {
		return
	}
	var olderFiles []string
	for _, file := range files {
		if file.Revision < r.Scan.MaxComparedRevision {
			olderFiles = append(olderFiles, fmt.Sprintf("%s ends at revision %d", file.Name, file.Revision))
		}
	}
	if olderFiles != nil {
		r.addDetailf("Later writes were compared only among the newer snapshots, because %s.",
			report.JoinWords(olderFiles))
	}
}

func fileReaders(files []*snapshotFile) []*snapshot.File {
	var readers []*snapshot.File
	for _, file := range files {
		readers = append(readers, file.reader)
	}
	return readers
}

// filesWithRevision returns the files that can be read at the given revision.
func filesWithRevision(files []*snapshotFile, revision int64) []*snapshotFile {
	return slices.DeleteFunc(slices.Clone(files), func(file *snapshotFile) bool {
		return !file.reader.HasRevision(revision)
	})
}

// viewOfFiles returns a cluster view in which files[i] is a voting member with
// the ID i+1, so that differences between files can be reported like those
// between members.
func viewOfFiles(files ...*snapshotFile) *cluster.View {
	view := &cluster.View{}
	for i, file := range files {
		id := quorum.MemberID(i + 1)
		view.Members = append(view.Members, &cluster.Member{ID: id, Name: file.Name})
		view.VoterIDs = append(view.VoterIDs, id)
	}
	return view
}

// newPageRecorder returns a callback for one pass over the given files. For
// each compared page, it updates the result's statistics and adds the
// differences to diffs.
func (c *fileComparison) newPageRecorder(files []*snapshotFile, diffs *diffSet) func(kvcheck.Result) {
	res, view := c.builder, viewOfFiles(files...)
	var numKeys int64
	return func(page kvcheck.Result) {
		numKeys += int64(page.NumKeys())
		res.Scan.KeysCompared = max(res.Scan.KeysCompared, numKeys)
		res.Scan.MaxComparedRevision = max(res.Scan.MaxComparedRevision, page.Range.Revision)
		for _, resp := range page.Responses {
			res.Scan.BytesRead += int64(resp.Bytes)
		}

		diffs.deletionRevision = func(id quorum.MemberID, key []byte) int64 {
			return files[id-1].reader.DeletionRevision(key)
		}
		diffs.addKeyDivergences(view, page.Differences...)
	}
}

// compareValuesOnly compares only the latest values of all files. It is used if
// two of them, a and b, come from different clusters, whose revisions are
// unrelated.
func (c *fileComparison) compareValuesOnly(ctx context.Context, a, b *snapshotFile) error {
	err := snapshot.CompareLatest(ctx, fileReaders(c.files), c.opts.Selection.keyRange(), true,
		c.newPageRecorder(c.files, c.diffs))
	c.builder.Scan.MaxComparedRevision = 0
	c.builder.SnapshotCheck.ComparedValuesOnly = true
	c.builder.warnf(report.CodeDifferentClusters, "%s and %s have no member in common, so they come from different "+
		"clusters, or the cluster was restored between them. Only the current values of their keys were compared.",
		a.Name, b.Name)
	return err
}

// provablyHaveSameEntries reports whether two snapshots in a bundle are known
// to contain the same entries of the same raft log: each member had applied all
// that the other's file contains, and the cluster was not restored in between.
// See "Snapshot files" in docs/design/detection.md for the proof.
func provablyHaveSameEntries(a, b *snapshotFile) bool {
	bounds := func(file *snapshotFile) snapshot.IndexBounds {
		return snapshot.IndexBounds{AppliedBefore: file.AppliedIndex, ConsistentIndex: file.reader.ConsistentIndex}
	}
	return a.SnapshotBatchID > 0 && a.SnapshotBatchID == b.SnapshotBatchID && bounds(a).CoverSameEntries(bounds(b))
}

// haveSameConsistentIndex reports whether two snapshots record the same
// position in a raft log. It may not be the same log.
func haveSameConsistentIndex(a, b *snapshotFile) bool {
	return snapshot.SameConsistentIndex(a.reader, b.reader)
}

// compareFilesWithSameEntries looks for files that contain the same raft log
// entries but end at different revisions. Such files must still have the same
// keys, so each is compared at its own latest revision. If they could come from
// different logs, the differences are only recorded as unconfirmed.
func (c *fileComparison) compareFilesWithSameEntries(ctx context.Context) error {
	compareLatest := func(files []*snapshotFile, diffs *diffSet) error {
		return snapshot.CompareLatest(ctx, fileReaders(files), c.opts.Selection.keyRange(), false,
			c.newPageRecorder(files, diffs))
	}

	for _, files := range partitionFiles(c.files, provablyHaveSameEntries) {
		if groups := groupByRevision(files); len(groups) > 1 {
			c.diffs.addIfFilesDisagree(report.RevisionOffset, "", groups, len(files))
			return compareLatest(files, c.diffs)
		}
	}

	for _, files := range partitionFiles(c.files, haveSameConsistentIndex) {
		if groups := groupByRevision(files); len(groups) > 1 {
			if c.unconfirmedDiffs == nil {
				c.unconfirmedDiffs = c.diffs.newEmptyCopy()
			}
			c.builder.inconclusivef(report.CodeMismatchUnconfirmed, "%s",
				describeRevisionSkewAtSameIndex(groups, files[0]))
			if err := compareLatest(files, c.unconfirmedDiffs); err != nil {
				c.unconfirmedDiffs = nil
				return err
			}
		}
	}
	return nil
}

// partitionFiles splits files into groups. Each group consists of the first
// remaining file and all other remaining files that match it.
func partitionFiles(files []*snapshotFile, matches func(a, b *snapshotFile) bool) [][]*snapshotFile {
	var groups [][]*snapshotFile
	for len(files) > 0 {
		group := []*snapshotFile{files[0]}
		var remaining []*snapshotFile
		for _, file := range files[1:] {
			if matches(group[0], file) {
				group = append(group, file)
			} else {
				remaining = append(remaining, file)
			}
		}
		groups = append(groups, group)
		files = remaining
	}
	return groups
}

// groupByRevision groups files by their latest revision.
func groupByRevision(files []*snapshotFile) []report.AgreeingGroup {
	revisionOf := func(file *snapshotFile) (int64, bool) { return file.Revision, true }
	return groupFiles(files, revisionOf, func(revision int64) report.AgreeingGroup {
		return report.AgreeingGroup{StoreRevision: revision, DataDescription: fmt.Sprintf("revision %d", revision)}
	})
}

// minorityFileNames returns the names outside the group that has a majority of
// numFiles, or nil if no group has a majority. Each file has one vote.
func minorityFileNames(nameGroups [][]string, numFiles int) []string {
	var voterIDs []quorum.MemberID
	for id := range quorum.MemberID(numFiles) {
		voterIDs = append(voterIDs, id)
	}

	// A file's ID is its index in names. The remaining IDs stand for the files
	// that are in no group.
	var names []string
	idGroups := make([][]quorum.MemberID, len(nameGroups))
	for i, group := range nameGroups {
		for _, name := range group {
			idGroups[i] = append(idGroups[i], quorum.MemberID(len(names)))
			names = append(names, name)
		}
	}

	var minority []string
	for _, id := range verify.Attribute(verify.Partition(idGroups...), voterIDs).Minority() {
		minority = append(minority, names[id])
	}
	return minority
}

// describeRevisionSkewAtSameIndex returns the message for snapshots that have
// the same consistent index as file, but are at different revisions.
func describeRevisionSkewAtSameIndex(groups []report.AgreeingGroup, file *snapshotFile) string {
	var revisions []string
	for _, group := range groups {
		revisions = append(revisions,
			fmt.Sprintf("%s: %d", strings.Join(group.SnapshotNames, ", "), group.StoreRevision))
	}
	text := fmt.Sprintf("The snapshots all end at raft log entry %d, but have different revisions (%s). Unless "+
		"the cluster was restored between the snapshots, a member skipped a log entry or applied one twice.",
		file.reader.ConsistentIndex, strings.Join(revisions, "; "))
	if strings.HasPrefix(file.reader.ClusterVersion, "3.5.") {
		text += " With etcd 3.5.0 to 3.5.2, this can also happen in a healthy cluster."
	}
	return text
}

// detectForks reports each file whose history has forked from the newest
// file's, meaning that the two have no write in common after some revision.
// This happens when a restore reuses revisions, or when a member skips a raft
// log entry and assigns different revisions to all later writes.
func (c *fileComparison) detectForks(ctx context.Context, newest *snapshotFile) error {
	keys := c.opts.Selection.keyRange()
	for _, file := range c.files {
		keys.Revision = min(file.Revision, newest.Revision)
		// compareAcrossCompaction has already examined files without a common
		// revision.
		if file == newest || !newest.reader.HasRevision(keys.Revision) {
			continue
		}
		pair := []*snapshot.File{file.reader, newest.reader}
		for _, reader := range pair {
			if err := reader.SeekRevision(ctx, keys.Revision); err != nil {
				return err
			}
		}

		var (
			history snapshot.HistoryComparison
			offsets snapshot.RevisionOffsets
		)
		err := snapshot.ForEachPage(ctx, pair, keys, func(page kvcheck.Range, responses []kvcheck.Response) error {
			fileKVs, newestKVs := responses[0].KVs, responses[1].KVs
			comparisons, err := file.reader.Compare(page, newestKVs)
			for _, key := range comparisons {
				history.Add(key)
			}
			offsets.Add(fileKVs, newestKVs)
			return err
		})
		if err != nil {
			return err
		}
		if history.HasForked() {
			c.builder.inconclusivef(report.CodeHistoryForked, "%s",
				describeFork(file, newest, history.LastCommonRevision(), offsets.Dominant()))
		}
	}
	return nil
}

// describeFork returns the message for two files that have no write in common
// after lastCommonRevision. revisionOffset is how many revisions later b has
// the same writes as a, or 0 if there is no such pattern. The files do not show
// that the cluster was restored, so the message does not assume that it was.
func describeFork(a, b *snapshotFile, lastCommonRevision, revisionOffset int64) string {
	if revisionOffset < 0 {
		a, b = b, a
		revisionOffset = -revisionOffset
	}
	common := fmt.Sprintf("%s and %s have the same history only up to revision %d.", a.Name, b.Name, lastCommonRevision)
	if lastCommonRevision == 0 {
		common = fmt.Sprintf("%s and %s have no history in common.", a.Name, b.Name)
	}

	if revisionOffset > 0 {
		return fmt.Sprintf("%s Most of the remaining writes are the same, but appear %s later in %s. Either a "+
			"member skipped a raft log entry or applied one twice, or the cluster was restored between the "+
			"snapshots and received the same writes again.",
			common, report.Plural(revisionOffset, "revision"), b.Name)
	}
	return common + " If both come from the same cluster and it was not restored between the snapshots, " +
		"one of them contains corrupt data."
}

// compareAcrossCompaction compares file with a newer file in which its revision
// has been compacted. The newer file takes the role of a single-member cluster.
func (c *fileComparison) compareAcrossCompaction(ctx context.Context, file, newer *snapshotFile) error {
	for _, f := range []*snapshotFile{file, newer} {
		if err := f.reader.SeekRevision(ctx, f.Revision); err != nil {
			return err
		}
	}
	keys := c.opts.Selection.keyRange()
	keys.Revision = newer.Revision
	view := viewOfFiles(newer)

	backup := newBackupComparison(file, c.diffs, c.opts.ListChanges)
	backup.fileRevisionUnavailable = true
	backup.newerFile = newer
	comparePage := func(page kvcheck.Range, responses []kvcheck.Response) error {
		backup.revisionOffsets.Add(responses[0].KVs, responses[1].KVs)
		newerResponse := responses[:1]
		// A file does not change, so reading it again would give the same response.
		reread := func(kvcheck.Range) []kvcheck.Response { return newerResponse }
		return backup.comparePage(view, page, newerResponse, nil, reread)
	}
	if err := snapshot.ForEachPage(ctx, []*snapshot.File{newer.reader, file.reader}, keys, comparePage); err != nil {
		return err
	}
	backup.addFindings(c.builder, view, newer.Name)
	return nil
}
