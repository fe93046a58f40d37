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
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// reportAgainstCluster adds the findings about the snapshot file to res, the
// result of comparing the live members with each other.
func (b *backupComparison) reportAgainstCluster(
	ctx context.Context, client *etcdclient.Cluster, res *result, memberDiffs *diffSet,
) {
	b.detectRollback(ctx, client, res)
	restorable := b.addFindings(res, memberDiffs, client.View(), "the cluster")
	if restorable && b.file.NumUndoneByRestore > 0 {
		b.addRestoreNotes(res, client)
	}
	res.Files = []*snapshotFile{b.file}
	res.checkFileIntegrity(memberDiffs.redactor)
}

// detectRollback determines whether the cluster is at a lower revision than the
// snapshot file, and if so marks all members as being behind it.
//
// Lag must not be mistaken for a rollback, so a majority of the members has to
// serve a linearizable read. Such a member has caught up, unless it has only
// just started (etcd #20418). A minority is not enough, because its members may
// have skipped the missing writes.
func (b *backupComparison) detectRollback(ctx context.Context, client *etcdclient.Cluster, res *result) {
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

	b.maxMemberRevision = max(maxRevision, res.Revision)
	if maxRevision >= b.file.Revision {
		return
	}
	if !quorum.IsMajority(numCaughtUp, len(client.View().MemberIDs)) {
		res.markInconclusive("the members that answer are at revision %d, and %s at %d: perhaps they lag",
			maxRevision, b.file.displayName(), b.file.Revision)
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

// A backupReporter turns a finished backupComparison into the text of a result.
type backupReporter struct {
	*backupComparison
	members memberClassification
	view    *cluster.View

	result *result
	// resultDiffs holds the divergent keys that the result lists.
	resultDiffs *diffSet

	// fileName and targetName are the display names of the snapshot file and of
	// the cluster or newer file that it was compared with.
	fileName, targetName string
}

// addFindings adds the outcome of the comparison to res, whose divergent keys
// are in diffs. targetName names what the file was compared with. It reports
// whether it is appropriate to print instructions for restoring the file.
func (b *backupComparison) addFindings(
	res *result, diffs *diffSet, view *cluster.View, targetName string,
) (restorable bool) {
	members := b.classifyMembers(view)
	closest := members.closestHistory
	b.file.NumUnchanged = closest.NumEqual
	b.file.NumChanged = closest.NumChanged + closest.NumDeleted
	b.file.NumEqualAtFileRevision = closest.NumEqualAtFileRevision
	res.Changes = b.changes

	reporter := &backupReporter{
		backupComparison: b,
		members:          members,
		view:             view,
		result:           res,
		resultDiffs:      diffs,
		fileName:         b.file.displayName(),
		targetName:       targetName,
	}
	restorable = reporter.reportMainFinding()
	if b.rereadFailure != "" {
		res.markInconclusive("some keys could not be asked for once more: %s", b.rereadFailure.Message())
	}

	// A file without a checksum is the database of a stopped member. If the
	// running members have diverged, the operator is using it to find out which
	// are correct.
	if !b.file.HasChecksum && b.newerFile == nil && (res.NumDivergentKeys > 0 || res.RevisionGroups != nil) {
		if len(members.matching) > 1 && len(members.conflicting) == 0 {
			res.addNote("It holds nothing on which members differ, so it does not tell who is right")
		}
		res.addNote("Start and restore nothing yet: the list of parallax diagnose says how to go on from this answer")
		return false
	}
	return restorable
}

// reportMainFinding describes how the file relates to the members, and reports
// whether restore instructions are appropriate.
func (r *backupReporter) reportMainFinding() (restorable bool) {
	hasMatching, hasConflicting := len(r.members.matching) > 0, len(r.members.conflicting) > 0
	skewedSources := r.skewedSourceMembers()
	switch {
	case r.fileErr != nil:
		r.result.markInconclusive("%s %v", r.fileName, r.fileErr)
		return true
	case !hasMatching && !hasConflicting:
		r.result.markInconclusive("%s could be compared with nobody", r.fileName)
		return true
	case hasMatching && hasConflicting:
		return r.reportMatchWithSomeMembers()
	case len(skewedSources) > 0:
		r.summarizef("%s was made from %s, which differs from the others",
			r.fileName, strings.Join(skewedSources, ", "))
		return false
	case hasConflicting:
		return r.reportConflictWithAllMembers()
	case len(r.minorityMatchingFile) > 0:
		slices.Sort(r.minorityMatchingFile)
		r.summarizef("where members differ, %s holds the same as %s, and may have been made from there",
			r.fileName, r.memberNames(slices.Compact(r.minorityMatchingFile)))
		return false
	default:
		r.reportMatchWithAllMembers()
		return true
	}
}

// summarizef makes a finding about the file the result's headline. It adds a
// note instead if the headline is needed for a divergence between members, or
// for the outcome of comparing other files.
func (r *backupReporter) summarizef(format string, args ...any) {
	res, text := r.result, fmt.Sprintf(format, args...)
	comparedOtherFiles := r.newerFile != nil && res.NumKeys > 0
	if res.FileSummary != "" || res.NumDivergentKeys != 0 || res.RevisionGroups != nil || comparedOtherFiles {
		res.addNote(text)
		return
	}
	res.FileSummary = text
}

func (r *backupReporter) memberNames(ids []quorum.MemberID) string {
	return strings.Join(etcdclient.MemberNames(r.view, ids), ", ")
}

// skewedSourceMembers returns the names of the members that disagree with the
// quorum on the revision, if exactly these members have reached the file's
// revision. The file must then come from one of them. Otherwise it returns nil.
func (r *backupReporter) skewedSourceMembers() []string {
	var reachedFileRevision []string
	for _, group := range r.result.RevisionGroups {
		if group.Revision >= r.file.Revision {
			reachedFileRevision = append(reachedFileRevision, group.Members...)
		}
	}
	minority := slices.Sorted(slices.Values(r.result.RevisionMinority))
	if len(minority) == 0 || !slices.Equal(slices.Sorted(slices.Values(reachedFileRevision)), minority) {
		return nil
	}
	return reachedFileRevision
}

// reportMatchWithSomeMembers handles a file that matches some members and
// conflicts with others. The file should not be restored if it matches only one
// member, and the others have a quorum.
func (r *backupReporter) reportMatchWithSomeMembers() (restorable bool) {
	res, matching, conflicting := r.result, r.members.matching, r.members.conflicting
	config := r.resultDiffs.quorumConfig(r.view)
	minority := verify.Attribute(verify.Partition(matching, conflicting), config).Minority()
	isFromDivergentMember := len(matching) == 1 && slices.Equal(minority, matching)

	if isFromDivergentMember {
		verb := "differs"
		if res.NumDivergentKeys == 0 {
			verb = "differed"
		}
		r.summarizef("%s was made from %s, which %s from the others",
			r.fileName, etcdclient.MemberName(r.view, matching[0]), verb)
	} else {
		r.summarizef("%s holds the same as %s, and not the same as %s",
			r.fileName, r.memberNames(matching), r.memberNames(conflicting))
	}

	// If the members agree now, list the keys on which they disagreed at the
	// file's revision.
	if res.NumDivergentKeys == 0 {
		r.resultDiffs.merge(r.conflicts)
		res.setKeyDiffs(r.resultDiffs)
		res.NumKeys = max(res.NumKeys, res.NumDivergentKeys)
	}
	return !isFromDivergentMember
}

// reportConflictWithAllMembers handles a file that matches no member. Either
// the cluster has been recreated or restored since the snapshot, the file is
// from an unrelated cluster, or one side is corrupt.
func (r *backupReporter) reportConflictWithAllMembers() (restorable bool) {
	res, history := r.result, r.members.closestHistory
	switch {
	case r.newerFile == nil && r.file.reader.IsOtherCluster(r.view.ClusterID, r.view.MemberIDs):
		r.summarizef("%s began anew since %s was taken: of the members that the file lists none is there now",
			r.targetName, r.fileName)
		res.markInconclusive("revisions were used twice, so it proves nothing that %s are others. "+
			"Keep the file, it may be the only copy of what was lost", cli.Plural(history.NumConflicts, "key"))
		return true

	case !history.HasForked():
		r.reportConflictingKeys()
		return false

	case r.newerFile != nil:
		r.file.ForkRevision = history.LastCommonRevision()
		r.summarizef("nothing newer than revision %d is alike in %s and %s",
			r.file.ForkRevision, r.fileName, r.targetName)
		res.markInconclusive("%s", describeFork(r.newerFile, r.file, r.file.ForkRevision, r.revisionOffsets.Dominant()))
		return true

	case history.LastCommonRevision() == 0:
		r.summarizef("%s and %s have not one write in common", r.fileName, r.targetName)
		res.markInconclusive("is %s of another cluster?", r.fileName)
		return false

	default:
		r.file.ForkRevision = history.LastCommonRevision()
		r.summarizef("%s has left the history of %s after revision %d: what is older is alike, and nothing newer",
			r.targetName, r.fileName, r.file.ForkRevision)
		res.markInconclusive("%s was restored from an older snapshot, or forced to begin anew, or %s is of a member "+
			"that differed: keep it, it may be the only copy of what was lost", r.targetName, r.fileName)
		return true
	}
}

// reportConflictingKeys lists the keys on which the file conflicts with the
// members, when a forked history does not explain them.
func (r *backupReporter) reportConflictingKeys() {
	res, history := r.result, r.members.closestHistory
	r.summarizef("%s between %s and %s", formatDivergentKeyCount(history.NumConflicts), r.fileName, r.targetName)
	if history.MayHaveForked() && history.NumConflicts > 1 {
		res.markInconclusive("nothing newer than revision %d is alike: was %s restored, "+
			"and were the same keys written anew?", history.LastCommonRevision(), r.targetName)
	}

	numDivergent, numRevisionOnly, commonMinority := res.NumDivergentKeys, res.NumRevisionOnlyKeys, res.commonMinority
	r.resultDiffs.merge(r.conflicts)
	res.setKeyDiffs(r.resultDiffs)
	// If the members also disagree with each other, the headline counts only those
	// keys. The conflicts with the file have a note of their own.
	if numDivergent > 0 {
		res.NumDivergentKeys = numDivergent
		res.NumRevisionOnlyKeys = numRevisionOnly
		res.commonMinority = commonMinority
	}
	res.NumKeys = max(res.NumKeys, res.NumDivergentKeys)
}

// reportMatchWithAllMembers handles a file without conflicts. The result is
// inconclusive if not a single key of the file could be verified.
func (r *backupReporter) reportMatchWithAllMembers() {
	res, stats := r.result, r.file.BackupStats
	numKeys := stats.NumUnchanged + stats.NumChanged
	switch {
	case numKeys == 0 && res.Scope != "":
		r.summarizef("%s holds none of these keys", r.fileName)
		res.markInconclusive("there is nothing to compare")
	case numKeys == 0:
		r.summarizef("%s holds no key", r.fileName)
		res.markInconclusive("there is nothing to compare")
	case stats.NumUnchanged == numKeys:
		r.summarizef("all %s in %s are in %s, and alike", cli.Plural(numKeys, "key"), r.fileName, r.targetName)
	case stats.NumUnchanged+stats.NumEqualAtFileRevision == 0:
		r.summarizef("none of %s in %s is in %s as it was", cli.Plural(numKeys, "key"), r.fileName, r.targetName)
		res.markInconclusive("what was changed since does not tell whether the file is good")
	default:
		suffix := ""
		if stats.NumEqualAtFileRevision == stats.NumChanged {
			suffix = fmt.Sprintf(", and were alike at revision %d", r.file.Revision)
		}
		r.summarizef("%s of %s in %s are still in %s, and all are alike; the others were changed since%s",
			cli.FormatCount(stats.NumUnchanged), cli.Plural(numKeys, "key"), r.fileName, r.targetName, suffix)
	}
}
