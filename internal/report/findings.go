package report

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// Findings accumulates findings for a [Report]. It counts every finding, but can limit how many it
// retains, since every key in a database might differ. The zero value is ready to use and has no
// limit. A Findings is not safe for concurrent use.
type Findings struct {
	// MaxPerKind limits how many findings of each kind are listed. The limit is per kind so that a
	// flood of one kind can't hide another. The findings with the oldest writes are kept. Zero
	// means no limit. Set it before the first call to Add.
	MaxPerKind int
	// MinPerSide is how many findings of each kind are listed in spite of MaxPerKind for each set of
	// divergent members. A flood of findings about one member then can't hide those about a second
	// member, or those without a majority. Set it before the first call to Add.
	MinPerSide int
	// Majorities holds each distinct set of members that was the majority in some finding. Add
	// maintains it, and callers should only read it.
	Majorities [][]quorum.MemberID

	// listed holds the candidates for Listed. It may be unsorted and may exceed MaxPerKind.
	listed []divergence.Finding
	// counts and prefixes include the findings that have been dropped from listed.
	counts   DifferenceCounts
	prefixes prefixCounts
	// divergent counts, for each source, the findings in which it is damaged or in the minority.
	divergent map[quorum.MemberID]DifferenceCounts
	// tied is the set of sources that appear in a finding without a majority.
	tied map[quorum.MemberID]bool
}

// Add records f, which must have been through [divergence.Finding.Judge] and must hold digests instead
// of values. Add retains f's slices, so the caller must not modify them afterward.
func (s *Findings) Add(f divergence.Finding) {
	if s.counts == nil {
		s.counts = DifferenceCounts{}
		s.prefixes = prefixCounts{}
		s.divergent = map[quorum.MemberID]DifferenceCounts{}
		s.tied = map[quorum.MemberID]bool{}
	}

	s.counts[f.Kind]++
	if f.Kind.IsSingleKey() {
		s.prefixes.add(f.Key)
	}

	// MoreKeys only marks that an incident reached its key limit, so there is nothing to list.
	if f.Kind != divergence.MoreKeys {
		s.listed = append(s.listed, f)
	}

	// Trimming requires a sort. Amortize it by letting the list grow to twice its limit.
	if s.MaxPerKind > 0 && len(s.listed) > 2*s.MaxPerKind*len(s.counts) {
		s.listed = s.Listed()
	}

	for _, id := range f.Suspects() {
		if len(f.Divergent) == 0 {
			s.tied[id] = true
		} else {
			s.divergent[id] = addCounts(s.divergent[id], DifferenceCounts{f.Kind: 1})
		}
	}

	if majority := f.Majority(); majority != nil {
		isSame := func(known []quorum.MemberID) bool { return slices.Equal(known, majority.Members) }
		if !slices.ContainsFunc(s.Majorities, isSame) {
			s.Majorities = append(s.Majorities, majority.Members)
		}
	}
}

// addCounts adds counts to sum in place and returns sum, allocating it if it is nil.
func addCounts(sum, counts DifferenceCounts) DifferenceCounts {
	if sum == nil {
		sum = DifferenceCounts{}
	}
	for kind, n := range counts {
		sum[kind] += n
	}
	return sum
}

// isOnlyDamage reports whether c counts only damage to a member's own database or index, as opposed
// to differences between members.
func (c DifferenceCounts) isOnlyDamage() bool {
	for kind := range c {
		if kind != divergence.DamagedDatabase && kind != divergence.MissingRecord &&
			kind != divergence.MissingIndexEntry {
			return false
		}
	}
	return true
}

// IsEmpty reports whether no finding has been added.
func (s *Findings) IsEmpty() bool { return len(s.counts) == 0 }

// IsDivergent reports whether a member is damaged, or differs from a majority.
func (s *Findings) IsDivergent(id quorum.MemberID) bool { return s.divergent[id] != nil }

// IsSuspect reports whether a member is divergent, or part of a finding without a majority.
func (s *Findings) IsSuspect(id quorum.MemberID) bool { return s.IsDivergent(id) || s.tied[id] }

// HasTie reports whether any finding has no majority.
func (s *Findings) HasTie() bool { return len(s.tied) > 0 }

// Listed returns a new slice with up to MaxPerKind findings of each kind, oldest write first (see
// [divergence.CompareByWrite]). MinPerSide can add further findings.
func (s *Findings) Listed() (listed []divergence.Finding) {
	numByKind := map[divergence.Kind]int{}
	numBySide := map[string]int{}
	for _, f := range slices.SortedStableFunc(slices.Values(s.listed), divergence.CompareByWrite) {
		numByKind[f.Kind]++
		isListed := s.MaxPerKind == 0 || numByKind[f.Kind] <= s.MaxPerKind
		if s.MinPerSide > 0 {
			side := fmt.Sprint(f.Kind, f.Divergent)
			numBySide[side]++
			isListed = isListed || numBySide[side] <= s.MinPerSide
		}
		if isListed {
			listed = append(listed, f)
		}
	}
	return listed
}

// Covers reports whether s can be reported instead of other without hiding a problem. A check that
// repeats its comparison uses Covers to decide which result to keep.
//
// For each divergent member in other, s must have the same kinds of findings, in any number. The
// kinds that [DifferenceCounts.TotalKeys] counts are interchangeable, so a changed key covers a
// missing key. Ties are not matched individually, but an empty s never covers a nonempty other.
func (s *Findings) Covers(other *Findings) bool {
	for id, counts := range other.divergent {
		for kind := range counts {
			isKey := DifferenceCounts{kind: 1}.TotalKeys() > 0
			if s.divergent[id][kind] == 0 && (!isKey || s.divergent[id].TotalKeys() == 0) {
				return false
			}
		}
	}
	return !s.IsEmpty() || other.IsEmpty()
}

// FileID returns the synthetic member ID that represents Report.Snapshots[i] in a finding. File IDs
// count down from the largest uint64. Real member IDs are hashes, so a collision is very unlikely.
func FileID(i int) quorum.MemberID { return math.MaxUint64 - quorum.MemberID(i) }

// snapshot is the inverse of FileID. It returns nil if id does not represent one of r's files.
func (r *Report) snapshot(id quorum.MemberID) *Snapshot {
	if i := math.MaxUint64 - id; i < quorum.MemberID(len(r.Snapshots)) {
		return &r.Snapshots[i]
	}
	return nil
}

// A KeyFormatter returns a key in its redacted and printable form. createRevision
// is zero if it is unknown.
type KeyFormatter func(key []byte, createRevision int64) string

// AddFindings adds the findings in s to r as differences, and updates the status of r and of the
// affected members and files. r.Members and r.Snapshots must already be filled in. AddFindings can
// be called more than once, and the counts accumulate.
func (r *Report) AddFindings(s *Findings, formatKey KeyFormatter) {
	if s.IsEmpty() {
		return
	}

	if s.counts.isOnlyDamage() {
		r.worsen(StatusDamaged)
	} else {
		r.worsen(StatusDivergent)
	}

	r.DifferenceCounts = addCounts(r.DifferenceCounts, s.counts)

	// OtherKeys is text, so it can't accumulate. It describes the first call that had such keys.
	r.OtherKeys = cmp.Or(r.OtherKeys, s.DescribeOtherKeys(formatKey))
	for _, f := range s.Listed() {
		r.Differences = append(r.Differences, r.difference(f, formatKey))
		if f.Kind == divergence.RevisionOffset && f.Majority() != nil {
			r.setRevisionOffsets(f)
		}
	}

	// Files have no "conflicting" status, so a file in a tie counts as divergent. Damage needs no
	// test here, because a damaged file is reported with MarkDamaged rather than as a finding.
	for i := range r.Snapshots {
		if s.tied[FileID(i)] || s.IsDivergent(FileID(i)) {
			r.Snapshots[i].Status = SnapshotDivergent
		}
	}

	for id, counts := range s.divergent {
		if m := r.Member(id.String()); m != nil {
			m.DifferenceCounts = addCounts(m.DifferenceCounts, counts)
			m.Status = MemberDivergent
			if m.DifferenceCounts.isOnlyDamage() {
				m.Status = MemberDamaged
			}
		}
	}

	// Members in a tie are conflicting, unless another finding shows them to be divergent or
	// damaged. The files among s.tied were handled above.
	tied, _ := r.splitSources(slices.Collect(maps.Keys(s.tied)))
	for _, id := range tied {
		if m := r.Member(id); m != nil && !m.IsFaulty() {
			m.Status = MemberConflicting
		}
	}
	if len(tied) > 0 {
		r.WarnOfNoMajority(tied)
	}
}

// WarnOfNoMajority warns that the given members differ and that no majority agrees. It does nothing
// if r already has a [CodeNoMajority] notice.
func (r *Report) WarnOfNoMajority(memberIDs []string) {
	if !r.HasNotice(CodeNoMajority) {
		r.Warn(Noticef(CodeNoMajority, "The members have different data and no majority agrees, so Parallax cannot "+
			"determine which have diverged.").WithMembers(memberIDs...))
	}
}

// setRevisionOffsets sets Member.RevisionOffset from a RevisionOffset finding, which must have a
// majority.
func (r *Report) setRevisionOffsets(f divergence.Finding) {
	majority := f.Majority()
	for _, g := range f.Groups {
		offset := g.Revision - majority.Revision
		if g.Side != majority.Side {
			// Writes were too frequent to observe exact revisions. The finding has only the sign of
			// the offset (Side is -1 or +1) and a lower bound on its size.
			offset = int64(g.Side) * f.RevisionGap
		}
		for _, id := range g.Members {
			if m := r.Member(id.String()); m != nil {
				m.RevisionOffset = offset
			}
		}
	}
}

// splitSources divides ids into members and files, and sorts each by name.
func (r *Report) splitSources(ids []quorum.MemberID) (memberIDs, fileNames []string) {
	for _, id := range ids {
		if file := r.snapshot(id); file != nil {
			fileNames = append(fileNames, file.Name)
		} else {
			memberIDs = append(memberIDs, id.String())
		}
	}

	slices.Sort(fileNames)
	slices.SortFunc(memberIDs, func(a, b string) int {
		names := r.MemberNames([]string{a, b})
		return cmp.Or(cmp.Compare(names[0], names[1]), cmp.Compare(a, b))
	})
	return memberIDs, fileNames
}

// SourceNames returns the display names for a mix of member IDs and [FileID] values. Members come
// before files, and each group is sorted by name.
func (r *Report) SourceNames(ids []quorum.MemberID) []string {
	memberIDs, fileNames := r.splitSources(ids)
	return append(r.MemberNames(memberIDs), fileNames...)
}

// difference converts f to its redacted form in the report.
func (r *Report) difference(f divergence.Finding, formatKey KeyFormatter) Difference {
	d := Difference{Kind: f.Kind, ComparedAtRevision: f.Revision, NonKeySubject: f.Subject}
	d.WriteRevision = f.WriteRevision
	d.DivergentMemberIDs, d.DivergentSnapshotNames = r.splitSources(f.Divergent)
	if len(f.Key) > 0 {
		d.Key = formatKey(f.Key, f.MaxCreateRevision())
	}

	for _, g := range f.Groups {
		group := AgreeingGroup{Record: keyMetadata(g.State), DataDescription: DescribeState(f.Rule, g.State)}
		group.MemberIDs, group.SnapshotNames = r.splitSources(g.Members)
		if f.Kind == divergence.KeyCountMismatch {
			// A key count also has RuleKey, so DescribeState has mistaken it for a missing key.
			group.DataDescription = Plural(g.KeyCount, "key")
		}
		if f.Rule == divergence.RuleRevision {
			// Other rules use g.Revision for other things, such as a key's mod revision.
			group.StoreRevision = g.Revision
		}
		d.AgreeingGroups = append(d.AgreeingGroups, group)
	}
	return d
}

// keyMetadata returns the metadata of the key in s, or nil if s has no key.
func keyMetadata(s divergence.State) *KeyMetadata {
	if s.KV == nil {
		return nil
	}

	record := &KeyMetadata{
		ValueSizeBytes: s.Digest.Size,
		ValueHash:      hex.EncodeToString(s.Digest.Hash[:]),
		CreateRevision: s.KV.CreateRevision,
		ModRevision:    s.KV.ModRevision,
		Version:        s.KV.Version,
	}
	if s.KV.Lease != 0 {
		record.Lease = strconv.FormatUint(uint64(s.KV.Lease), 16)
	}
	return record
}
