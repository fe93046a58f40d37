package trust

// This file holds what an incident remembers about its members.

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// maxKeyMarks limits the marks about keys. A raft snapshot copies every difference, so a few are enough.
const maxKeyMarks = 64

// A Record holds the convictions of an incident. It is saved in the state directory, and contains no key and
// no value. The zero value has none. The member lists are sorted. Copies of a Record share its slices, which
// are never modified in place.
type Record struct {
	// Divergent lists the members that have been blamed for a difference. A member stays listed after its
	// findings end, until the incident closes or the member is removed from the cluster.
	Divergent []quorum.MemberID `json:"divergent,omitempty"`
	// Avoided lists the divergent members whose keys or revision have differed.
	Avoided []quorum.MemberID `json:"avoided,omitempty"`
	// Disproved lists the avoided members that were convicted by a mark or a checksum, and not by a majority.
	Disproved []quorum.MemberID `json:"disproved,omitempty"`
	// Outnumbered is [Verdict.Outnumbered]. It is saved, or stopping one of that majority's members would let
	// the outnumbered member serve again.
	Outnumbered []quorum.MemberID `json:"outnumbered,omitempty"`
	// Marks describes what members were convicted for, until they agree with the others again.
	Marks []Mark `json:"marks,omitempty"`
	// MayShareDamage is set once most voters have been in a minority, each at some time. The damage
	// may have spread in raft snapshots, so agreement no longer shows that it is gone.
	MayShareDamage bool `json:"may_share_damage,omitempty"`
}

// A Mark describes the wrong record or revision for which a member was convicted.
type Mark struct {
	// Tag is the [divergence.Finding.Tag] of the key. It is empty for a revision.
	Tag string `json:"tag,omitempty"`
	// Member is set only for a revision, which changes with every write. A copy is recognized by having the same
	// revision as that member.
	Member quorum.MemberID `json:"member,omitempty"`
	// State is "ahead" or "behind" for a revision, and otherwise a fingerprint of the record.
	State string `json:"state"`
}

// convicted returns the members whose conviction stands. None does if most voters have been outvoted, or if no
// other voter is left. That takes the removal of trusted voters, or a record from before convictions stood.
func (r Record) convicted(voters []quorum.MemberID) []quorum.MemberID {
	areAllConvicted := len(voters) > 0 && len(without(voters, r.Avoided)) == 0
	if areAllConvicted || quorum.HasMajority(without(r.Avoided, r.Disproved), voters) {
		return nil
	}
	return r.Avoided
}

// Clears reports whether agreement among the given members clears the suspects. The agreeing members must
// include every suspect, and a majority of the voters that are not convicted. Otherwise a convicted member would
// be cleared by its own copy. They must also number at least two, because a sole voter is a majority without
// being compared with anyone.
func (r Record) Clears(voters, agreeing, suspects []quorum.MemberID) bool {
	trusted := without(voters, r.convicted(voters))
	hasMajorities := quorum.HasMajority(agreeing, voters) && quorum.HasMajority(agreeing, trusted)
	return len(agreeing) > 1 && hasMajorities && len(without(suspects, agreeing)) == 0
}

// Cleared returns r without the marks of f, on whose subject the members agree again. The convictions stay.
func (r Record) Cleared(f *divergence.Finding) Record {
	if f.Rule == divergence.RuleRevision {
		r.Outnumbered = nil
	}
	if f.Rule == divergence.RuleRevision || f.Kind.IsSingleKey() {
		r.Marks = slices.DeleteFunc(slices.Clone(r.Marks), func(m Mark) bool { return m.Tag == f.Tag })
	}
	return r
}

// RevisionSuspects returns the members that r remembers for their revision.
func (r Record) RevisionSuspects() []quorum.MemberID {
	ids := r.Outnumbered
	for _, mark := range r.Marks {
		if slices.Contains(r.Avoided, mark.Member) {
			ids = union(ids, []quorum.MemberID{mark.Member})
		}
	}
	return ids
}

// Restricted returns r without the members that have left the cluster.
func (r Record) Restricted(members []quorum.MemberID) Record {
	for _, ids := range []*[]quorum.MemberID{&r.Divergent, &r.Avoided, &r.Disproved, &r.Outnumbered} {
		*ids = without(*ids, without(*ids, members))
	}
	return r
}

// marksOf returns the marks that f.Groups[i] would get if it were convicted in favor of f.Groups[right].
func marksOf(f divergence.Finding, i, right int) (marks []Mark) {
	g := f.Groups[i]
	switch {
	case f.Rule == divergence.RuleRevision:
		state := "behind"
		if i < right { // the groups are in descending order of revision
			state = "ahead"
		}
		for _, id := range g.Members {
			marks = append(marks, Mark{Member: id, State: state})
		}
	case f.Tag == "" || f.DiffersOnlyInRevisions():
		// Every key that is written after a skipped write differs in its revisions, which the mark of the
		// revision covers.
	case g.KV == nil:
		// A healthy member lacks the key too once it is deleted, so name the record that is missing.
		marks = []Mark{{Tag: f.Tag, State: "lacks " + fingerprint(f.Groups[right].State)}}
	default:
		marks = []Mark{{Tag: f.Tag, State: fingerprint(g.State)}}
	}
	return marks
}

// fingerprint identifies a record by its revisions, and by a few bytes of the keyed hash of its value.
func fingerprint(s divergence.State) string {
	if s.KV == nil {
		return ""
	}
	kv := s.KV
	return fmt.Sprintf("%d/%d/%d/%x/%x", kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, s.Digest.Hash[:4])
}

// withMarks returns r with more marks. A member has only one mark about its revision.
func (r Record) withMarks(marks []Mark) Record {
	for _, mark := range marks {
		switch {
		case slices.Contains(r.Marks, mark):
		case mark.Tag == "":
			isOutdated := func(m Mark) bool { return m.Member == mark.Member }
			r.Marks = append(slices.DeleteFunc(slices.Clone(r.Marks), isOutdated), mark)
		case len(r.Marks) < maxKeyMarks:
			r.Marks = append(slices.Clip(r.Marks), mark)
		}
	}
	return r
}

// union returns a new, sorted slice of the IDs that are in a or b.
func union(a, b []quorum.MemberID) []quorum.MemberID {
	ids := slices.Concat(a, b)
	slices.Sort(ids)
	return slices.Compact(ids)
}

// without returns a new slice of the IDs that are in a but not in b, or nil if there are none.
func without(a, b []quorum.MemberID) (ids []quorum.MemberID) {
	for _, id := range a {
		if !slices.Contains(b, id) {
			ids = append(ids, id)
		}
	}
	return ids
}
