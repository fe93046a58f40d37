package report

import (
	"cmp"
	"encoding/hex"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Findings collects findings for a [Report]. It counts all of them, but keeps only
// some. The zero value keeps all. It is not safe for concurrent use.
type Findings struct {
	// MaxPerKind limits the findings of each kind that are listed, so that a flood of
	// one kind cannot hide another. The earliest are kept. Zero means no limit.
	MaxPerKind int
	// Majorities holds each distinct set of members that formed a majority.
	Majorities [][]quorum.MemberID

	listed   []verify.Finding
	counts   DifferenceCounts
	prefixes prefixCounts
	// divergent holds the counts of the members that differ from a majority.
	divergent map[quorum.MemberID]DifferenceCounts
	// tied holds the members that are part of a finding without a majority.
	tied map[quorum.MemberID]bool
}

// Add adds a finding that has been judged, and has digests in place of values.
func (s *Findings) Add(f verify.Finding) {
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
	if f.Kind != verify.MoreKeys {
		s.listed = append(s.listed, f)
	}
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

func addCounts(sum, counts DifferenceCounts) DifferenceCounts {
	if sum == nil {
		sum = DifferenceCounts{}
	}
	for kind, n := range counts {
		sum[kind] += n
	}
	return sum
}

// isOnlyDamage reports whether all that c counts was found within single members.
func (c DifferenceCounts) isOnlyDamage() bool {
	for kind := range c {
		if kind != verify.DamagedDatabase && kind != verify.MissingRecord && kind != verify.MissingIndexEntry {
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

// Listed returns the findings that are kept, in the order of [verify.CompareByWrite].
func (s *Findings) Listed() (listed []verify.Finding) {
	numByKind := map[verify.Kind]int{}
	for _, f := range slices.SortedStableFunc(slices.Values(s.listed), verify.CompareByWrite) {
		numByKind[f.Kind]++
		if s.MaxPerKind == 0 || numByKind[f.Kind] <= s.MaxPerKind {
			listed = append(listed, f)
		}
	}
	return listed
}

// Covers reports whether s says as much as other: it has a finding if other does, and
// a key or another kind of difference for every member for which other does.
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

// FileID returns the ID that stands in a finding for r.Snapshots[i] of a report r.
func FileID(i int) quorum.MemberID { return math.MaxUint64 - quorum.MemberID(i) }

func (r *Report) snapshot(id quorum.MemberID) *Snapshot {
	if i := math.MaxUint64 - id; i < quorum.MemberID(len(r.Snapshots)) {
		return &r.Snapshots[i]
	}
	return nil
}

// A KeyFormatter returns a key in its redacted and printable form. createRevision
// is zero if it is unknown.
type KeyFormatter func(key []byte, createRevision int64) string

// AddFindings adds the differences in s, and updates the status of r and of the
// members and files that it lists.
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
	r.OtherKeys = cmp.Or(r.OtherKeys, s.DescribeOtherKeys(formatKey))
	for _, f := range s.Listed() {
		r.Differences = append(r.Differences, r.difference(f, formatKey))
		if f.Kind == verify.RevisionOffset && f.Majority() != nil {
			r.setRevisionOffsets(f)
		}
	}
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

// WarnOfNoMajority adds the warning that no majority of the given members agrees, unless
// r has it.
func (r *Report) WarnOfNoMajority(memberIDs []string) {
	if !r.HasNotice(CodeNoMajority) {
		r.Warn(Noticef(CodeNoMajority, "The members have different data and no majority agrees, so Parallax cannot "+
			"determine which have diverged.").WithMembers(memberIDs...))
	}
}

func (r *Report) setRevisionOffsets(f verify.Finding) {
	majority := f.Majority()
	for _, g := range f.Groups {
		offset := g.Revision - majority.Revision
		if g.Side != majority.Side {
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

// SourceNames returns the sorted names of the members among ids, and then of the files.
func (r *Report) SourceNames(ids []quorum.MemberID) []string {
	memberIDs, fileNames := r.splitSources(ids)
	return append(r.MemberNames(memberIDs), fileNames...)
}

func (r *Report) difference(f verify.Finding, formatKey KeyFormatter) Difference {
	d := Difference{Kind: f.Kind, ComparedAtRevision: f.Revision, NonKeySubject: f.Subject}
	d.WriteRevision = f.WriteRevision
	d.DivergentMemberIDs, d.DivergentSnapshotNames = r.splitSources(f.Divergent)
	if len(f.Key) > 0 {
		d.Key = formatKey(f.Key, f.MaxCreateRevision())
	}
	for _, g := range f.Groups {
		group := AgreeingGroup{Record: keyMetadata(g.State), DataDescription: DescribeState(f.Rule, g.State)}
		group.MemberIDs, group.SnapshotNames = r.splitSources(g.Members)
		if f.Kind == verify.KeyCountMismatch {
			group.DataDescription = Plural(g.KeyCount, "key")
		}
		if f.Rule == verify.RuleRevision {
			group.StoreRevision = g.Revision
		}
		d.AgreeingGroups = append(d.AgreeingGroups, group)
	}
	return d
}

func keyMetadata(s verify.State) *KeyMetadata {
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
