package check

import (
	"bytes"
	"context"
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// A backupComparison compares one snapshot file with members that may be at a
// different revision, usually a later one. A key that has not been written
// since the snapshot must be identical on both sides; otherwise it is a
// conflict. A key that has been written since is compared at the file's
// revision, if the members still have it.
type backupComparison struct {
	file *snapshotFile
	// newerFile is non-nil if a newer snapshot file takes the place of the
	// members.
	newerFile *snapshotFile
	// revisionOffsets is filled in only if newerFile is set.
	revisionOffsets snapshot.RevisionOffsets

	// conflicts holds the keys on which the file conflicts with the members,
	// except for keys on which the members also disagree with each other.
	conflicts *diffSet
	// historyByMember accumulates the comparison of the file with each member.
	historyByMember map[quorum.MemberID]*snapshot.HistoryComparison
	// comparedPagesByMember counts the pages that were fully compared with each
	// member, which requires a second read to confirm every conflict.
	comparedPagesByMember map[quorum.MemberID]int
	// minorityMatchingFile lists members that have a key exactly as in the file,
	// while at least half of the members do not. It may contain duplicates.
	minorityMatchingFile []quorum.MemberID

	// listChanges enables collecting the keys that a restore would change.
	listChanges bool

	// fileRevisionUnavailable is true once the members cannot be read at the
	// file's revision, normally because they have compacted it.
	fileRevisionUnavailable bool
	// maxMemberRevision is the highest revision that any member was seen at.
	maxMemberRevision int64
	// rereadFailure is set if a conflict could not be confirmed by a second read.
	rereadFailure kvcheck.Reason
	// fileErr is the error that stopped the file from being read, if any.
	fileErr error
}

// fileMemberID is the member ID that represents the snapshot file when it is
// compared with real members.
const fileMemberID = 1<<64 - 1

// A rangeReader reads a key range from the members that are being compared.
type rangeReader func(kvcheck.Range) []kvcheck.Response

// newBackupComparison prepares to compare file with members. memberDiffs is the
// set of keys on which the members disagree with each other.
func newBackupComparison(file *snapshotFile, memberDiffs *diffSet, listChanges bool) *backupComparison {
	file.Comparison = &report.SnapshotComparison{Result: report.ComparisonIncomplete}
	conflicts := memberDiffs.newEmptyCopy()
	// Share the seen keys, so that no key is reported in both sets.
	conflicts.seenKeyHashes = memberDiffs.seenKeyHashes
	return &backupComparison{
		file:                  file,
		conflicts:             conflicts,
		historyByMember:       map[quorum.MemberID]*snapshot.HistoryComparison{},
		comparedPagesByMember: map[quorum.MemberID]int{},
		listChanges:           listChanges,
	}
}

// compareScannedPage compares the file with a page that the key scan has just
// read from the members. It uses checker for any further reads.
func (b *backupComparison) compareScannedPage(
	ctx context.Context, checker *kvcheck.Checker, view *cluster.View, page kvcheck.Result,
) {
	if b.fileErr != nil {
		return
	}
	read := func(r kvcheck.Range) []kvcheck.Response {
		var members []*cluster.Member
		for _, resp := range page.Responses {
			if m := view.Member(resp.MemberID); m != nil && resp.Status == kvcheck.OK {
				members = append(members, m)
			}
		}
		result := checker.Compare(ctx, members, r, kvcheck.Options{IgnoreBackoff: true})
		if !bytes.Equal(result.Range.End, r.End) {
			// The responses were truncated. Comparing them with the file would
			// make the remaining keys look missing.
			for i := range result.Responses {
				result.Responses[i].Status = kvcheck.ResourceExhausted
			}
		}
		return result.Responses
	}
	b.fileErr = b.comparePage(view, page.Range, page.Responses, nil, read)
}

// A memberPage is one member's response for a page of keys, together with the
// result of comparing each key with the snapshot file.
type memberPage struct {
	response kvcheck.Response
	// keys is sorted by key.
	keys []snapshot.KeyComparison
}

// comparePage compares the file with the members' responses for the range r. It
// uses read to confirm conflicts, and to fetch changed keys at the file's
// revision.
//
// onlyKeys is nil for a page of the key scan. When changed keys are being
// compared at the file's revision, it holds these keys, and all others are
// ignored.
func (b *backupComparison) comparePage(
	view *cluster.View, r kvcheck.Range, responses []kvcheck.Response, onlyKeys map[string]bool, read rangeReader,
) error {
	pages, err := b.compareResponses(r, responses, onlyKeys)
	if err != nil {
		return err
	}
	if onlyKeys == nil && len(pages) > 0 {
		b.recordChanges(pages)
	}

	confirmedBy, err := b.confirmConflicts(view, r, pages, read)
	if err != nil {
		return err
	}
	for _, page := range pages {
		b.addToHistory(page, confirmedBy, onlyKeys != nil)
	}

	changedKeys := keysWithStatus(pages, snapshot.KeyChanged, snapshot.KeyDeleted)
	if r.Revision > b.file.Revision && len(changedKeys) > 0 {
		return b.compareAtFileRevision(view, changedKeys, read)
	}
	return nil
}

// compareResponses compares the file with each successful response. It omits
// keys whose state in the response is ambiguous and, if onlyKeys is non-nil,
// keys that are not in it.
func (b *backupComparison) compareResponses(
	r kvcheck.Range, responses []kvcheck.Response, onlyKeys map[string]bool,
) ([]memberPage, error) {
	var pages []memberPage
	for _, resp := range responses {
		if resp.Status != kvcheck.OK || resp.Epoch == 0 {
			continue
		}
		keys, err := b.file.reader.Compare(r, resp.KVs)
		if err != nil {
			return nil, err
		}
		keys = slices.DeleteFunc(keys, func(key snapshot.KeyComparison) bool {
			_, isAmbiguous := slices.BinarySearchFunc(resp.AmbiguousKeys, key.Key, bytes.Compare)
			return isAmbiguous || (onlyKeys != nil && !onlyKeys[string(key.Key)])
		})
		pages = append(pages, memberPage{response: resp, keys: keys})
	}
	return pages, nil
}

// keysWithStatus returns the sorted, distinct keys that have one of the given
// statuses on at least one member.
func keysWithStatus(pages []memberPage, statuses ...snapshot.KeyStatus) [][]byte {
	var keys [][]byte
	for _, page := range pages {
		for _, key := range page.keys {
			if slices.Contains(statuses, key.Status) {
				keys = append(keys, key.Key)
			}
		}
	}
	slices.SortFunc(keys, bytes.Compare)
	return slices.CompactFunc(keys, bytes.Equal)
}

// addToHistory adds the keys of a page to its member's history comparison. A
// conflict is added only if confirmedBy lists the member for that key.
func (b *backupComparison) addToHistory(
	page memberPage, confirmedBy map[string][]quorum.MemberID, atFileRevision bool,
) {
	memberID := page.response.MemberID
	history := b.historyByMember[memberID]
	if history == nil {
		history = &snapshot.HistoryComparison{}
		b.historyByMember[memberID] = history
	}

	fullyCompared := true
	for _, key := range page.keys {
		if key.Status == snapshot.KeyConflict && !slices.Contains(confirmedBy[string(key.Key)], memberID) {
			fullyCompared = false
			continue
		}
		if key.Status == snapshot.KeyEqual && atFileRevision {
			key.Status = snapshot.KeyEqualAtFileRevision
		}
		history.Add(key)
	}
	if fullyCompared {
		b.comparedPagesByMember[memberID]++
	}
}

// rangeCovering returns the smallest range that contains all of the sorted
// keys.
func rangeCovering(keys [][]byte, revision int64) kvcheck.Range {
	return kvcheck.Range{Key: keys[0], End: append(bytes.Clone(keys[len(keys)-1]), 0), Revision: revision}
}

// compareAtFileRevision compares keys that have changed since the snapshot with
// the versions that the members had at the file's revision. It does nothing
// once the members have compacted that revision.
func (b *backupComparison) compareAtFileRevision(view *cluster.View, keys [][]byte, read rangeReader) error {
	onlyKeys := map[string]bool{}
	for _, key := range keys {
		onlyKeys[string(key)] = true
	}
	isCompacted := func(resp kvcheck.Response) bool { return resp.Status == kvcheck.Compacted }

	remaining := rangeCovering(keys, b.file.Revision)
	for !b.fileRevisionUnavailable {
		page := b.file.reader.LimitToPage(remaining)
		responses := read(page)
		b.fileRevisionUnavailable = len(responses) == 0 || slices.ContainsFunc(responses, isCompacted)
		if err := b.comparePage(view, page, responses, onlyKeys, read); err != nil {
			return err
		}
		if bytes.Equal(page.End, remaining.End) {
			break
		}
		remaining.Key = page.End
	}
	return nil
}

// confirmConflicts reads the conflicting keys of a page a second time, and
// applies the key check with the file as one more member. It records the
// confirmed conflicts, and returns for each key the members that disagree with
// the file.
func (b *backupComparison) confirmConflicts(
	view *cluster.View, r kvcheck.Range, pages []memberPage, read rangeReader,
) (map[string][]quorum.MemberID, error) {
	confirmedBy := map[string][]quorum.MemberID{}
	conflictingKeys := keysWithStatus(pages, snapshot.KeyConflict)
	if len(conflictingKeys) == 0 {
		return confirmedBy, nil
	}

	viewWithFile := *view
	viewWithFile.Members = append(slices.Clone(view.Members), &cluster.Member{ID: fileMemberID, Name: b.file.Name})
	if len(view.VoterIDs) < 2 {
		// A single member is not a majority against the file.
		viewWithFile.VoterIDs = nil
	}

	rereads := read(rangeCovering(conflictingKeys, r.Revision))
	for _, key := range conflictingKeys {
		result, err := b.checkConflictingKey(key, pages, rereads)
		if err != nil {
			return nil, err
		}
		if result.Reason != "" {
			b.rereadFailure = result.Reason
		}
		for _, diff := range result.Differences {
			for _, group := range diff.Groups {
				if !slices.Contains(group.Members, fileMemberID) {
					confirmedBy[string(key)] = append(confirmedBy[string(key)], group.Members...)
				}
			}
			b.conflicts.addKeyDivergences(&viewWithFile, diff)
		}
	}
	return confirmedBy, nil
}

// checkConflictingKey compares one key in the file with the first and second
// read from each member, except for members on which it has changed since the
// snapshot.
func (b *backupComparison) checkConflictingKey(
	key []byte, pages []memberPage, rereads []kvcheck.Response,
) (kvcheck.Result, error) {
	fileResponse, err := b.file.reader.Range(kvcheck.Range{Key: key})
	if err != nil {
		return kvcheck.Result{}, err
	}
	fileResponse.MemberID = fileMemberID

	firstReads, secondReads := []kvcheck.Response{fileResponse}, []kvcheck.Response{fileResponse}
	for _, page := range pages {
		i, found := slices.BinarySearchFunc(page.keys, key, func(k snapshot.KeyComparison, key []byte) int {
			return bytes.Compare(k.Key, key)
		})
		if found && page.keys[i].Status != snapshot.KeyConflict && page.keys[i].Status != snapshot.KeyEqual {
			continue
		}
		firstReads = append(firstReads, narrowToKey(page.response, key))
		for _, reread := range rereads {
			if reread.MemberID == page.response.MemberID {
				secondReads = append(secondReads, narrowToKey(reread, key))
			}
		}
	}

	const firstWriteRevision = 2
	keyRange := kvcheck.Range{Key: key, Revision: max(b.file.Revision, firstWriteRevision)}
	return kvcheck.CompareResponses(keyRange, firstReads, secondReads), nil
}

// narrowToKey returns a copy of resp that contains no key other than key.
func narrowToKey(resp kvcheck.Response, key []byte) kvcheck.Response {
	i, found := slices.BinarySearchFunc(resp.KVs, key, func(kv kvcheck.KV, key []byte) int {
		return bytes.Compare(kv.Key, key)
	})
	if found {
		resp.KVs = resp.KVs[i : i+1]
	} else {
		resp.KVs = resp.KVs[i:i]
	}
	return resp
}

// recordChanges records the keys of a page that restoring the file would
// change: the keys that differ from the file on at least half of the members. A
// key that only a minority has lost does not count as changed.
func (b *backupComparison) recordChanges(pages []memberPage) {
	differingResponses := map[string][]kvcheck.Response{}
	matchingMembers := map[string][]quorum.MemberID{}
	for _, page := range pages {
		for _, comparison := range page.keys {
			if comparison.Status != snapshot.KeyEqual {
				key := string(comparison.Key)
				differingResponses[key] = append(differingResponses[key], page.response)
			} else if len(pages) > 1 {
				key := string(comparison.Key)
				matchingMembers[key] = append(matchingMembers[key], page.response.MemberID)
			}
		}
	}

	maxListed := b.conflicts.maxListed
	for _, key := range slices.Sorted(maps.Keys(differingResponses)) {
		responses := differingResponses[key]
		if 2*len(responses) < len(pages) {
			continue
		}
		// All members were read at the same revision, so any that still match the
		// file have diverged from the others.
		b.minorityMatchingFile = append(b.minorityMatchingFile, matchingMembers[key]...)
		b.file.Comparison.KeysAffectedByRestore++
		if b.listChanges && (maxListed <= 0 || len(b.file.Comparison.ChangesSinceSnapshot) < maxListed) {
			b.file.Comparison.ChangesSinceSnapshot = append(b.file.Comparison.ChangesSinceSnapshot,
				b.newKeyChange(key, responses[0]))
		}
	}
}

// newKeyChange describes how a key has changed between the snapshot and a
// member's response.
func (b *backupComparison) newKeyChange(key string, resp kvcheck.Response) report.KeyChange {
	keyRange := kvcheck.Range{Key: []byte(key)}
	kind, kvs := report.KeyUpdated, narrowToKey(resp, keyRange.Key).KVs
	switch {
	case b.file.reader.CountKeys(keyRange) == 0:
		kind = report.KeyCreated
	case len(kvs) == 0:
		kind = report.KeyDeleted
		// The file is needed only for the create revision, which identifies a
		// redacted key. After an error, the key is shown without it.
		if fileResponse, err := b.file.reader.Range(keyRange); err == nil {
			kvs = fileResponse.KVs
		}
	}

	var createRevision int64
	if len(kvs) > 0 {
		createRevision = kvs[0].CreateRevision
	}
	return report.KeyChange{Key: cli.FormatKey([]byte(b.conflicts.redactor.Key(key, createRevision))), Type: kind}
}
