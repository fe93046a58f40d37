package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// reportAgainstCluster adds the findings about the snapshot file to res, which
// holds the result of comparing the live members with each other.
func (b *backupComparison) reportAgainstCluster(
	ctx context.Context, client *etcdclient.Cluster, res *reportBuilder, printRestoreCommands bool,
) {
	// If the live members disagree with each other, describe that divergence in
	// the summary now, so that it does not count the keys in which only the
	// snapshot file differs. The findings about the file are then printed on a
	// separate line.
	if !res.diffs.isEmpty() {
		res.summaryOverride = res.describeDivergence()
	}
	b.detectClusterRollback(ctx, client, res)
	restorable := b.addFindings(res, client.View(), "the cluster")
	res.checkFileIntegrity()

	switch {
	case restorable:
		b.addRestoreAdvice(res, client, printRestoreCommands)
	case printRestoreCommands:
		res.addDetailf("No restore commands are shown, because restoring %s may not be safe.", b.file.Name)
	}
}

// detectClusterRollback determines whether the cluster is at a lower revision
// than the snapshot file, and if so marks all members as being behind it.
//
// Lag must not be mistaken for a rollback, so a majority of the members has to
// serve a linearizable read. Such a member has caught up, unless it has only
// just started (etcd #20418). A minority is not enough, because its members may
// have skipped the missing writes.
func (b *backupComparison) detectClusterRollback(
	ctx context.Context, client *etcdclient.Cluster, res *reportBuilder,
) {
	const maxWait = 3 * time.Second
	var (
		numCaughtUp int
		maxRevision int64
	)
	etcdclient.PollUntil(ctx, min(client.WaitTimeout, maxWait), func() bool {
		numCaughtUp = 0
		for _, m := range client.View().Members {
			maxRevision = max(maxRevision, m.LastProbe().Status.GetHeader().GetRevision())
			if maxRevision >= b.file.Revision {
				continue
			}
			readCtx, cancel := context.WithTimeout(ctx, time.Second)
			resp := m.LinearizableRevision(readCtx)
			cancel()
			if resp.Err == nil && !resp.IDMismatch {
				numCaughtUp++
				maxRevision = max(maxRevision, resp.Body.GetHeader().GetRevision())
			}
		}
		return maxRevision >= b.file.Revision
	})

	b.maxMemberRevision = max(maxRevision, res.Scan.MaxComparedRevision)
	if maxRevision >= b.file.Revision {
		return
	}
	if !quorum.IsMajority(numCaughtUp, len(client.View().MemberIDs)) {
		res.inconclusivef(report.CodeMemberLagging, "%s is at revision %d, but the members that responded have "+
			"only reached revision %d. They may be lagging behind the rest of the cluster.",
			b.file.Name, b.file.Revision, maxRevision)
		return
	}
	for _, history := range b.historyByMember {
		history.MemberIsBehind = true
	}
}

// A memberClassification divides the members by whether they are consistent
// with a snapshot file. Members that were only partly compared are in neither
// list.
type memberClassification struct {
	// matching lists the members that have no conflict with the file.
	matching []quorum.MemberID
	// conflicting lists the members that have a conflict, or were rolled back to a
	// lower revision than the file's.
	conflicting []quorum.MemberID
	// closestHistory is the comparison with the member that has the fewest
	// conflicts. It is never nil.
	closestHistory *snapshot.HistoryComparison
}

func (b *backupComparison) classifyMembers(view *cluster.View) memberClassification {
	maxPages := 0
	for _, m := range view.Members {
		maxPages = max(maxPages, b.comparedPagesByMember[m.ID])
	}

	members := memberClassification{closestHistory: &snapshot.HistoryComparison{}}
	for _, m := range view.Members {
		history := b.historyByMember[m.ID]
		// A member that missed some pages may have conflicts on those pages.
		if history == nil || b.comparedPagesByMember[m.ID] < maxPages {
			continue
		}
		isFirst := len(members.matching)+len(members.conflicting) == 0
		if isFirst || history.NumConflicts < members.closestHistory.NumConflicts {
			members.closestHistory = history
		}
		if history.NumConflicts == 0 && !history.MemberIsBehind {
			members.matching = append(members.matching, m.ID)
		} else {
			members.conflicting = append(members.conflicting, m.ID)
		}
	}
	return members
}

// A backupReporter adds the findings of a finished backupComparison to a report.
type backupReporter struct {
	*backupComparison
	members memberClassification
	view    *cluster.View
	builder *reportBuilder

	// comparisonTargetLabel names what the snapshot was compared with: either the
	// live cluster or a newer snapshot file.
	comparisonTargetLabel string
}

// addFindings adds the outcome of the comparison to res. targetName names what
// the file was compared with. It reports whether it is appropriate to print
// instructions for restoring the file.
func (b *backupComparison) addFindings(res *reportBuilder, view *cluster.View, targetName string) (restorable bool) {
	members := b.classifyMembers(view)
	stats, closest := b.file.Comparison, members.closestHistory
	stats.NumUnchangedKeys = closest.NumEqual
	stats.NumKeysModifiedSince = closest.NumChanged + closest.NumDeleted
	stats.NumKeysEqualAtSnapshotRevision = closest.NumEqualAtFileRevision
	stats.MatchingMemberIDs, _ = res.diffs.splitMembersAndFiles(view, members.matching)

	reporter := &backupReporter{
		backupComparison: b, members: members, view: view, builder: res, comparisonTargetLabel: targetName,
	}
	restorable = reporter.reportMainFinding()
	if b.rereadFailure != "" {
		res.inconclusivef(report.CodeMismatchUnconfirmed, "Some keys appear to differ from the snapshot, but could "+
			"not be read again for confirmation: %s", b.rereadFailure.Message())
	}

	// A file without a checksum is the database of a stopped member. If the
	// running members have diverged, the operator is using it to find out which
	// are correct.
	if !b.file.ChecksumVerified && b.newerFile == nil && !res.diffs.isEmpty() {
		if len(members.matching) > 1 && len(members.conflicting) == 0 {
			res.addDetailf("The file contains none of the divergent data, so it does not show which member is correct.")
		}
		res.advice = append(res.advice, `Do not start or restore any member yet. See "parallax runbook member-down".`)
		return false
	}
	return restorable
}

// reportMainFinding describes how the file relates to the members, and reports
// whether restore instructions are appropriate.
func (r *backupReporter) reportMainFinding() (restorable bool) {
	res, name := r.builder, r.file.Name
	hasMatching, hasConflicting := len(r.members.matching) > 0, len(r.members.conflicting) > 0
	skewedSources := r.skewedSourceMembers()
	switch {
	case r.fileErr != nil:
		res.inconclusivef(report.CodeSnapshotUnreadable, "%s %v", name, r.fileErr)
		r.concludef(report.ComparisonIncomplete, "%s could not be compared with %s", name, r.comparisonTargetLabel)
		return true
	case !hasMatching && !hasConflicting:
		res.inconclusivef(report.CodeSnapshotNotCompared, "No member could be fully compared with %s.", name)
		r.concludef(report.ComparisonIncomplete, "%s could not be compared with %s", name, r.comparisonTargetLabel)
		return true
	case hasMatching && hasConflicting:
		return r.reportMatchWithSomeMembers()
	case len(skewedSources) > 0:
		r.concludef(report.ComparisonMatchesDivergentMember, "%s was taken from %s, which differs from the majority",
			name, strings.Join(res.MemberNames(skewedSources), " or "))
		return false
	case hasConflicting:
		return r.reportConflictWithAllMembers()
	case len(r.minorityMatchingFile) > 0:
		slices.Sort(r.minorityMatchingFile)
		r.concludef(report.ComparisonMatchesDivergentMember,
			"%s matches %s on the divergent keys, so it may have been taken from a divergent member",
			name, r.memberNames(slices.Compact(r.minorityMatchingFile)))
		return false
	default:
		r.reportMatchWithAllMembers()
		return true
	}
}

// concludef records the result of the comparison, and makes its description the
// summary of the report. It adds a line of details instead if the summary is
// needed for a divergence between members, or for the outcome of comparing other
// files. The description must start with the name of a file.
func (r *backupReporter) concludef(result report.SnapshotComparisonResult, format string, args ...any) {
	r.file.Comparison.Result = result
	res, text := r.builder, fmt.Sprintf(format, args...)
	comparedOtherFiles := r.newerFile != nil && res.Scan.KeysCompared > 0
	if res.summaryOverride != "" || !res.diffs.isEmpty() || comparedOtherFiles {
		res.addDetailf("%s.", text)
		return
	}
	res.summaryOverride, res.summarySaysSnapshotMatches = text, result == report.ComparisonMatches
}

func (r *backupReporter) memberNames(ids []quorum.MemberID) string {
	return report.JoinWords(etcdclient.MemberNames(r.view, ids))
}

// skewedSourceMembers returns the IDs of the members that disagree with the
// quorum on the revision, if exactly these members have reached the file's
// revision. The file must then come from one of them. Otherwise it returns nil.
func (r *backupReporter) skewedSourceMembers() []string {
	offset := r.builder.diffs.storeRevisionDifference()
	if offset == nil {
		return nil
	}
	var reachedFileRevision []string
	for _, group := range offset.AgreeingGroups {
		if group.StoreRevision >= r.file.Revision {
			reachedFileRevision = append(reachedFileRevision, group.MemberIDs...)
		}
	}
	slices.Sort(reachedFileRevision)
	if !slices.Equal(reachedFileRevision, slices.Sorted(slices.Values(offset.DivergentMemberIDs))) {
		return nil
	}
	return reachedFileRevision
}

// reportMatchWithSomeMembers handles a file that matches some members and
// conflicts with others. The file should not be restored if it matches only one
// member, and the others have a quorum.
func (r *backupReporter) reportMatchWithSomeMembers() (restorable bool) {
	diffs, matching, conflicting := r.builder.diffs, r.members.matching, r.members.conflicting
	minority := verify.Attribute(verify.Partition(matching, conflicting), r.view.VoterIDs).Minority()
	isFromDivergentMember := len(matching) == 1 && slices.Equal(minority, matching)
	membersAgreeNow := diffs.numKeys() == 0

	switch {
	case !isFromDivergentMember:
		r.concludef(report.ComparisonMatchesSomeMembers, "%s matches %s, but differs from %s",
			r.file.Name, r.memberNames(matching), r.memberNames(conflicting))
	case membersAgreeNow:
		r.concludef(report.ComparisonMatchesDivergentMember,
			"%s was taken from %s, which differed from the majority at the time", r.file.Name, r.memberNames(matching))
	default:
		r.concludef(report.ComparisonMatchesDivergentMember,
			"%s was taken from %s, which differs from the majority", r.file.Name, r.memberNames(matching))
	}

	// If the members agree now, the report has none of their differences yet, so
	// add the keys on which they disagreed at the file's revision.
	if membersAgreeNow {
		diffs.merge(r.conflicts)
	}
	return !isFromDivergentMember
}

// reportConflictWithAllMembers handles a file that matches no member. Either
// the cluster has been recreated or restored since the snapshot, the file is
// from an unrelated cluster, or one side is corrupt.
func (r *backupReporter) reportConflictWithAllMembers() (restorable bool) {
	const keepFile = "Keep this snapshot, because it may be the only copy of data that the cluster has lost."
	res, history, name := r.builder, r.members.closestHistory, r.file.Name
	forkRevision := history.LastCommonRevision()
	switch {
	case r.newerFile == nil && r.file.reader.IsOtherCluster(r.view.ClusterID, r.view.MemberIDs):
		r.concludef(report.ComparisonOtherCluster,
			"%s comes from a different cluster, or the cluster has been recreated since it was taken", name)
		res.inconclusivef(report.CodeDifferentClusters, "None of the members listed in the snapshot is in the "+
			"cluster now, so differences in %s do not indicate corruption. %s",
			report.Plural(history.NumConflicts, "key"), keepFile)
		return true

	case !history.HasForked():
		r.reportConflictingKeys()
		return false

	case r.newerFile == nil && forkRevision == 0:
		r.concludef(report.ComparisonOtherCluster, "%s and the cluster have no history in common", name)
		res.inconclusivef(report.CodeDifferentClusters, "%s may come from a different cluster. Make sure that the "+
			"file and --endpoints are correct.", name)
		return false
	}

	r.file.Comparison.LastRevisionBeforeFork = forkRevision
	r.concludef(report.ComparisonForked, "%s and %s have different histories after revision %d",
		name, r.comparisonTargetLabel, forkRevision)
	if r.newerFile != nil {
		res.inconclusivef(report.CodeHistoryForked, "%s",
			describeFork(r.newerFile, r.file, forkRevision, r.revisionOffsets.Dominant()))
	} else {
		res.inconclusivef(report.CodeHistoryForked, "Either the cluster was rolled back (for example, by a "+
			"restore), or the snapshot was taken from a divergent member. %s", keepFile)
	}
	return true
}

// reportConflictingKeys lists the keys on which the file conflicts with the
// members, when a forked history does not explain them.
func (r *backupReporter) reportConflictingKeys() {
	history := r.members.closestHistory
	r.concludef(report.ComparisonConflicts, "%s differs from %s in %s",
		r.file.Name, r.comparisonTargetLabel, report.Plural(history.NumConflicts, "key"))
	if history.MayHaveForked() && history.NumConflicts > 1 {
		r.builder.inconclusivef(report.CodeHistoryForked, "No write after revision %d is the same in %s and %s. The "+
			"cluster may have been restored from an older snapshot before these keys were written again.",
			history.LastCommonRevision(), r.file.Name, r.comparisonTargetLabel)
	}
	r.builder.diffs.merge(r.conflicts)
}

// reportMatchWithAllMembers handles a file without conflicts. The report is
// inconclusive if not a single key of the file could be verified.
func (r *backupReporter) reportMatchWithAllMembers() {
	res, stats, name := r.builder, r.file.Comparison, r.file.Name
	numKeys := stats.NumUnchangedKeys + stats.NumKeysModifiedSince
	numVerified := stats.NumUnchangedKeys + stats.NumKeysEqualAtSnapshotRevision
	switch {
	case numKeys == 0:
		r.concludef(report.ComparisonIncomplete, "%s contains no keys to compare", name)
		res.inconclusivef(report.CodeNoKeysSelected, "No keys of the snapshot were compared. Make sure that it is "+
			"the right file, and that any --prefix or --from-key is correct.")
	case numVerified == 0:
		r.concludef(report.ComparisonIncomplete, "%s could not be verified against %s", name, r.comparisonTargetLabel)
		res.inconclusivef(report.CodeSnapshotNotCompared, "Every key in %s has changed since the snapshot was "+
			"taken, and the earlier versions are no longer available for comparison.", name)
	case numVerified == numKeys:
		r.concludef(report.ComparisonMatches, "%s matches %s at revision %d (%s compared)",
			name, r.comparisonTargetLabel, r.file.Revision, report.Plural(numKeys, "key"))
	default:
		r.concludef(report.ComparisonMatches, "%s matches %s in %s of %s; the rest have changed since it was taken",
			name, r.comparisonTargetLabel, report.FormatCount(numVerified), report.Plural(numKeys, "key"))
	}
}
