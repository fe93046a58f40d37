package check

import (
	"encoding/hex"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A diffSet collects the differences between members or snapshot files. It
// counts every difference once, and keeps the details of the first maxListed.
type diffSet struct {
	// hasPartialTie is true if a key has no majority, and a voter was not compared.
	hasPartialTie bool

	// comparesOnlyFiles is true if snapshot files are compared with each other,
	// without a live cluster. Each member of a [cluster.View] that is passed to
	// the diffSet is then a placeholder for one of the files.
	comparesOnlyFiles bool

	// maxListed limits the number of keys with details. Zero means no limit.
	maxListed int
	// hmacKey is the secret with which values are hashed for the output.
	hmacKey  []byte
	redactor *redact.Redactor

	// deletionRevision, if non-nil, returns the revision at which a snapshot file
	// deleted a key, or 0 if it is unknown. Live members do not expose this.
	deletionRevision func(memberID quorum.MemberID, key []byte) int64

	// listedByType holds up to maxListed differences of each type, so that the many
	// keys that differ only in their revisions cannot crowd out a missing key.
	listedByType map[report.DifferenceType][]report.Difference
	counts       report.DifferenceCounts
	// seenKeyHashes prevents a key from being counted twice.
	seenKeyHashes map[uint64]bool

	// divergentSources holds the sources that differ from a majority, with their
	// counts.
	divergentSources map[memberOrFile]report.DifferenceCounts
	// sourcesInNoMajorityDiffs holds the sources that are part of a difference
	// without a majority.
	sourcesInNoMajorityDiffs map[memberOrFile]bool
	// minorities identifies each distinct set of sources that differed from a
	// majority.
	minorities map[string]bool
	// lastAddedDiffMajority is the majority in the most recent difference that had
	// one.
	lastAddedDiffMajority report.AgreeingGroup
	// majorities holds each distinct set of members that formed a majority.
	majorities [][]quorum.MemberID
}

// A memberOrFile identifies a live member or a snapshot file. Exactly one field
// is set.
type memberOrFile struct{ memberID, fileName string }

func toSources(memberIDs, fileNames []string) []memberOrFile {
	var sources []memberOrFile
	for _, id := range memberIDs {
		sources = append(sources, memberOrFile{memberID: id})
	}
	for _, name := range fileNames {
		sources = append(sources, memberOrFile{fileName: name})
	}
	return sources
}

// keyHashSeed is the seed for diffSet.seenKeyHashes. It is global so that two
// sets can share that map.
var keyHashSeed = maphash.MakeSeed()

func newDiffSet(maxListed int, hmacKey []byte, redactor *redact.Redactor) *diffSet {
	return &diffSet{
		maxListed:                maxListed,
		hmacKey:                  hmacKey,
		redactor:                 redactor,
		listedByType:             map[report.DifferenceType][]report.Difference{},
		seenKeyHashes:            map[uint64]bool{},
		divergentSources:         map[memberOrFile]report.DifferenceCounts{},
		sourcesInNoMajorityDiffs: map[memberOrFile]bool{},
		minorities:               map[string]bool{},
	}
}

// newEmptyCopy returns an empty diffSet with the same settings as s.
func (s *diffSet) newEmptyCopy() *diffSet {
	empty := newDiffSet(s.maxListed, s.hmacKey, s.redactor)
	empty.comparesOnlyFiles = s.comparesOnlyFiles
	return empty
}

// addMajority adds ids to s.majorities, unless it is empty or already there.
func (s *diffSet) addMajority(ids []quorum.MemberID) {
	isSame := func(known []quorum.MemberID) bool { return slices.Equal(known, ids) }
	if len(ids) > 0 && !slices.ContainsFunc(s.majorities, isSame) {
		s.majorities = append(s.majorities, ids)
	}
}

// addKeyDivergences records keys that differ between the members of view. Keys
// that have already been recorded are ignored.
func (s *diffSet) addKeyDivergences(view *cluster.View, diffs ...verify.Finding) {
	for _, diff := range diffs {
		hash := maphash.Bytes(keyHashSeed, diff.Key)
		if s.seenKeyHashes[hash] {
			continue
		}
		s.seenKeyHashes[hash] = true

		attribution := verify.Attribute(diff, view.VoterIDs)
		if attribution.Majority() == nil && len(uncomparedVoters(view, diff)) > 0 {
			s.hasPartialTie = true
		}
		s.addMajority(attribution.Majority())
		s.add(s.newKeyDifference(view, diff, attribution.Minority()))
	}
}

// newKeyDifference converts a divergent key to its redacted form for the report.
func (s *diffSet) newKeyDifference(
	view *cluster.View, diff verify.Finding, minority []quorum.MemberID,
) report.Difference {
	d := report.Difference{
		Type:               report.KeyContentMismatch,
		Key:                cli.FormatKey([]byte(s.redactor.Key(string(diff.Key), diff.MaxCreateRevision()))),
		ComparedAtRevision: diff.Revision,
	}
	if diff.DiffersOnlyInRevisions() {
		d.Type = report.KeyRevisionMismatch
	}
	d.DivergentMemberIDs, d.DivergentSnapshotNames = s.splitMembersAndFiles(view, minority)

	for _, g := range diff.Groups {
		group := report.AgreeingGroup{Record: s.newKeyMetadata(g.KV)}
		group.MemberIDs, group.SnapshotNames = s.splitMembersAndFiles(view, g.Members)
		group.DataDescription = report.DescribeKeyMetadata(group.Record)
		switch {
		case g.KV == nil:
			d.Type = report.MissingKey
			if len(minority) > 0 && !slices.Contains(minority, g.Members[0]) {
				d.Type = report.ExtraKey
			}
			s.addDeletionRevision(&group, g.Members, diff.Key)
		case g.KV.CreateRevision == 0:
			// The key has no revisions because only values were compared, so describe
			// just the size and hash of the value.
			group.DataDescription = fmt.Sprintf("%s, hash %.8s",
				report.Plural(int64(group.Record.ValueSizeBytes), "byte"), group.Record.ValueHash)
		}
		d.AgreeingGroups = append(d.AgreeingGroups, group)
	}
	return d
}

// addDeletionRevision records in group the latest revision at which one of the
// given snapshot files deleted key, if any of them still has the tombstone.
func (s *diffSet) addDeletionRevision(group *report.AgreeingGroup, ids []quorum.MemberID, key []byte) {
	if s.deletionRevision == nil {
		return
	}
	for _, id := range ids {
		group.DeletionRevision = max(group.DeletionRevision, s.deletionRevision(id, key))
	}
	if group.DeletionRevision > 0 {
		group.DataDescription = fmt.Sprintf("key was deleted at revision %d", group.DeletionRevision)
	}
}

// splitMembersAndFiles divides members of view into live members and snapshot
// files. Both lists are sorted by name.
func (s *diffSet) splitMembersAndFiles(view *cluster.View, ids []quorum.MemberID) (memberIDs, fileNames []string) {
	ids = slices.SortedStableFunc(slices.Values(ids), func(a, b quorum.MemberID) int {
		return strings.Compare(etcdclient.MemberName(view, a), etcdclient.MemberName(view, b))
	})
	for _, id := range ids {
		if s.comparesOnlyFiles || id == fileMemberID {
			fileNames = append(fileNames, view.Member(id).Name)
		} else {
			memberIDs = append(memberIDs, id.String())
		}
	}
	return memberIDs, fileNames
}

// newKeyMetadata describes a stored key, and returns nil if kv is nil. The
// value is replaced by its size and an HMAC, which shows whether two values are
// equal but does not allow short values to be guessed (the confidentiality
// guarantee in docs/design/guarantees.md).
func (s *diffSet) newKeyMetadata(kv *kvcheck.KV) *report.KeyMetadata {
	if kv == nil {
		return nil
	}
	digest := verify.DigestValue(kv.Value, s.hmacKey)
	record := &report.KeyMetadata{
		ValueSizeBytes: digest.Size,
		ValueHash:      hex.EncodeToString(digest.Hash[:]),
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
	}
	if kv.Lease != 0 {
		record.Lease = cluster.FormatID(uint64(kv.Lease))
	}
	return record
}

// add records a difference of any type.
func (s *diffSet) add(d report.Difference) {
	s.counts.Add(d.Type, 1)
	s.listIfBelowLimit(d)

	minority := toSources(d.DivergentMemberIDs, d.DivergentSnapshotNames)
	if len(minority) == 0 {
		s.recordSourcesWithoutMajority(d.AgreeingGroups)
		return
	}
	s.minorities[fmt.Sprintf("%q", minority)] = true

	isMinority := func(g report.AgreeingGroup) bool {
		return slices.Contains(minority, toSources(g.MemberIDs, g.SnapshotNames)[0])
	}
	for _, g := range d.AgreeingGroups {
		if !isMinority(g) {
			s.lastAddedDiffMajority = g
		}
	}
	for _, g := range d.AgreeingGroups {
		if !isMinority(g) {
			continue
		}
		for _, src := range toSources(g.MemberIDs, g.SnapshotNames) {
			counts := s.divergentSources[src]
			counts.Add(groupDifferenceType(d.Type, g, s.lastAddedDiffMajority), 1)
			s.divergentSources[src] = counts
		}
	}
}

// recordSourcesWithoutMajority records the sources of a difference without a
// majority. Live members that disagree only with a snapshot file are not
// marked.
func (s *diffSet) recordSourcesWithoutMajority(groups []report.AgreeingGroup) {
	numMemberGroups := 0
	for _, g := range groups {
		if len(g.MemberIDs) > 0 {
			numMemberGroups++
		}
	}
	for _, g := range groups {
		for _, src := range toSources(g.MemberIDs, g.SnapshotNames) {
			if src.memberID == "" || numMemberGroups > 1 {
				s.sourcesInNoMajorityDiffs[src] = true
			}
		}
	}
}

// groupDifferenceType returns how one group differs from the majority, in a
// difference whose type as a whole is overallType. Several minorities can
// differ in different ways.
func groupDifferenceType(
	overallType report.DifferenceType, group, majority report.AgreeingGroup,
) report.DifferenceType {
	a, b := group.Record, majority.Record
	switch {
	case a == nil || b == nil:
		return overallType
	case a.ValueHash == b.ValueHash && a.Version == b.Version && a.Lease == b.Lease:
		return report.KeyRevisionMismatch
	}
	return report.KeyContentMismatch
}

func (s *diffSet) listIfBelowLimit(d report.Difference) {
	if s.maxListed == 0 || len(s.listedByType[d.Type]) < s.maxListed {
		s.listedByType[d.Type] = append(s.listedByType[d.Type], d)
	}
}

// merge adds the keys of other to s. The two sets must have no key in common.
func (s *diffSet) merge(other *diffSet) {
	for _, diffs := range other.listedByType {
		for _, d := range diffs {
			s.listIfBelowLimit(d)
		}
	}
	s.counts = sumKeyCounts(s.counts, other.counts)
	for src, counts := range other.divergentSources {
		s.divergentSources[src] = sumKeyCounts(s.divergentSources[src], counts)
	}
	if len(s.minorities) == 0 {
		s.lastAddedDiffMajority = other.lastAddedDiffMajority
	}
	maps.Copy(s.sourcesInNoMajorityDiffs, other.sourcesInNoMajorityDiffs)
	maps.Copy(s.minorities, other.minorities)
	for _, majority := range other.majorities {
		s.addMajority(majority)
	}
}

// sumKeyCounts returns a with the key counts of b added.
func sumKeyCounts(a, b report.DifferenceCounts) report.DifferenceCounts {
	a.MissingKeys += b.MissingKeys
	a.ExtraKeys += b.ExtraKeys
	a.KeyContentMismatches += b.KeyContentMismatches
	a.KeyRevisionMismatches += b.KeyRevisionMismatches
	return a
}

// differences returns up to maxListed keys, most important first, followed by
// the differences that do not concern keys.
func (s *diffSet) differences() []report.Difference {
	keys := slices.Concat(s.listedByType[report.MissingKey], s.listedByType[report.ExtraKey],
		s.listedByType[report.KeyContentMismatch], s.listedByType[report.KeyRevisionMismatch])
	if s.maxListed > 0 {
		keys = keys[:min(s.maxListed, len(keys))]
	}
	return slices.Concat(keys, s.listedByType[report.RevisionOffset], s.listedByType[report.LeaseMismatch],
		s.listedByType[report.MemberListMismatch], s.listedByType[report.AuthMismatch])
}

// numKeys returns the number of divergent keys, whether or not they are listed.
func (s *diffSet) numKeys() int64 { return s.counts.TotalKeys() }

func (s *diffSet) isEmpty() bool { return len(s.listedByType) == 0 }

// storeRevisionDifference returns the difference between the sources' store
// revisions, or nil if none has been confirmed.
func (s *diffSet) storeRevisionDifference() *report.Difference {
	if listed := s.listedByType[report.RevisionOffset]; len(listed) > 0 {
		return &listed[0]
	}
	return nil
}
