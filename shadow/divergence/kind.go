package divergence

import (
	"cmp"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Kind describes how members differ. Its value is the name that is used in output.
type Kind string

// The kinds of findings.
const (
	// MissingKey means that the majority has the key and the divergent member
	// does not. Without a majority, it means that only some members have the key.
	MissingKey Kind = "missing_key"
	// ExtraKey means that the divergent member has a key that the majority does
	// not have.
	ExtraKey Kind = "extra_key"
	// ChangedKey means that the key's value, version or lease differs.
	ChangedKey Kind = "changed_key"
	// KeyRevisionMismatch means that only the key's create or mod revision
	// differs. This happens to every key that is written while a member has a
	// revision offset.
	KeyRevisionMismatch Kind = "key_revision_mismatch"
	// KeyCountMismatch means that members have different numbers of keys at the same
	// revision. The next scan names the keys.
	KeyCountMismatch Kind = "key_count_mismatch"
	// RevisionOffset means that members have different revisions after applying
	// the same raft log entries.
	RevisionOffset Kind = "revision_offset"
	// LeaseMismatch means that a lease exists on only some members.
	LeaseMismatch Kind = "lease_mismatch"
	// MemberListMismatch means that the members disagree on an entry of the
	// member list.
	MemberListMismatch Kind = "member_list_mismatch"
	// AuthMismatch means that a user, a role, the auth revision or whether
	// authentication is enabled differs. Passwords are not compared.
	AuthMismatch Kind = "auth_mismatch"
	// ChangedHistory means that the key differs only at an old revision.
	ChangedHistory Kind = "changed_history"
	// MissingRecord means that the key is in a member's index, but not in its
	// database, so the member exits if it reads the key (etcd #22376). All members
	// can have the same damage.
	MissingRecord Kind = "missing_record"
	// MissingIndexEntry means that the key is in a member's database, but not in its index.
	MissingIndexEntry Kind = "missing_index_entry"
	// DamagedDatabase means that a page or a record of a member's database is malformed.
	DamagedDatabase Kind = "damaged_database"
	// MoreKeys means that more keys differ than an incident names. In a report, it
	// occurs only among the counts of a status.
	MoreKeys Kind = "more_keys"
)

// IsSingleKey reports whether k is [MissingKey], [ExtraKey] or [ChangedKey], the kinds that
// describe a difference in the current contents of one key.
func (k Kind) IsSingleKey() bool { return k == MissingKey || k == ExtraKey || k == ChangedKey }

// Judge returns a copy of f that blames the members that [Attribute] names. voterIDs must list all voters,
// including voters that did not respond. It is for comparisons that have no memory of earlier findings.
func (f Finding) Judge(voterIDs []quorum.MemberID) Finding {
	if f.Rule == RuleIntegrity {
		// Damage within a member's database is evident without a vote, even if all members have it.
		return f.Blame(f.Members())
	}
	return f.Blame(Attribute(f, voterIDs))
}

// Blame returns a copy of f with the given divergent members, which are sorted, and make up all groups but at most
// one. It also fills in Kind and WriteRevision, unless the comparison has already set them.
func (f Finding) Blame(divergent []quorum.MemberID) Finding {
	f.Divergent = divergent
	switch {
	case f.Rule == RuleIntegrity, f.Kind != "":
		// Keep the kind that the comparison has chosen.
	case f.Rule == RuleKey:
		f.Kind = f.keyKind()
	default:
		f.Kind = f.Rule.Kind()
	}

	if f.WriteRevision == 0 {
		for _, g := range f.Groups {
			f.WriteRevision = max(f.WriteRevision, g.modRevision())
		}
	}
	return f
}

func (s State) modRevision() int64 {
	if s.KV == nil {
		return 0
	}
	return s.KV.ModRevision
}

// CompareByWrite orders judged findings by ascending WriteRevision, so that the write that started
// a divergence comes first. It returns -1, 0 or +1, like [cmp.Compare].
//
// Two keys can have the same WriteRevision, because a member that skips the write at revision 45
// gives that revision to the next write. The skipped write, which the majority has at revision 45,
// then sorts first.
func CompareByWrite(a, b Finding) int {
	rank := func(f Finding) int {
		switch majority := f.Majority(); {
		case majority == nil || majority.modRevision() < f.WriteRevision:
			return 2 // the write is the minority's, or there is no majority
		case majority.modRevision() > f.WriteRevision:
			return 1 // the key has been overwritten, so the write could be either side's
		}
		return 0 // the write is the majority's
	}
	return cmp.Or(cmp.Compare(a.WriteRevision, b.WriteRevision), cmp.Compare(rank(a), rank(b)))
}

// keyKind classifies a finding of the key comparison. f.Divergent must already be set.
func (f Finding) keyKind() Kind {
	switch majority := f.Majority(); {
	case f.DiffersOnlyInRevisions():
		return KeyRevisionMismatch
	case f.Fields&FieldPresence == 0:
		return ChangedKey
	case majority != nil && majority.KV == nil:
		return ExtraKey
	}
	return MissingKey
}

// Majority returns the majority's group, as a pointer into f.Groups. It returns nil if f is a tie,
// has not been judged, or has only divergent members, as with [RuleIntegrity].
func (f Finding) Majority() *Group {
	for i, g := range f.Groups {
		// A group is divergent as a whole, so checking one member is enough.
		if len(f.Divergent) > 0 && !slices.Contains(f.Divergent, g.Members[0]) {
			return &f.Groups[i]
		}
	}
	return nil
}

// Members returns the sorted IDs of the members of all groups.
func (f Finding) Members() []quorum.MemberID {
	var ids []quorum.MemberID
	for _, g := range f.Groups {
		ids = append(ids, g.Members...)
	}
	slices.Sort(ids)
	return ids
}

// Suspects returns the sorted IDs of the members that may be damaged: the
// divergent ones or, if there is no majority, all that were compared.
func (f Finding) Suspects() []quorum.MemberID {
	if len(f.Divergent) > 0 {
		return f.Divergent
	}
	return f.Members()
}
