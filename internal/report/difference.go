package report

// A Difference is one key, lease, revision or setting on which members or
// snapshot files disagree. It never contains the value of a key.
type Difference struct {
	// Type says what differs.
	Type DifferenceType `json:"type"`
	// Key is the key that differs. A key that is not printable, or that starts
	// with "base64:", is written as "base64:" followed by its encoding. Sensitive
	// parts are replaced by a placeholder such as "<redacted, created at revision
	// 812>".
	Key string `json:"key,omitempty"`
	// NonKeySubject identifies what differs if it is not a key: a lease ID, the ID
	// of a member list entry, an item such as "role NAME", or a description of the
	// damage.
	NonKeySubject string `json:"subject,omitempty"`
	// ComparedAtRevision is the revision at which the key was compared.
	ComparedAtRevision int64 `json:"revision,omitempty"`
	// DivergentMemberIDs lists the members that differ from the majority. It is
	// empty if there is no majority, or if only snapshot files differ.
	DivergentMemberIDs List[string] `json:"member_ids"`
	// DivergentSnapshotNames lists the snapshot files that differ from the majority
	// or from the cluster.
	DivergentSnapshotNames List[string] `json:"snapshot_names"`
	// AgreeingGroups divides the members or files into groups that agree with each
	// other.
	AgreeingGroups List[AgreeingGroup] `json:"groups"`
}

// A DifferenceType says what differs between members.
type DifferenceType string

const (
	// MissingKey means that the majority has the key and the divergent member
	// does not. Without a majority, it means that only some members have the key.
	MissingKey DifferenceType = "missing_key"
	// ExtraKey means that the divergent member has a key that the majority does
	// not have.
	ExtraKey DifferenceType = "extra_key"
	// KeyContentMismatch means that the key's value, version or lease differs.
	KeyContentMismatch DifferenceType = "changed_key"
	// KeyRevisionMismatch means that only the key's create or mod revision
	// differs. This happens to every key that is written while a member has a
	// revision offset.
	KeyRevisionMismatch DifferenceType = "key_revision_mismatch"
	// RevisionOffset means that members have different revisions after applying
	// the same raft log entries.
	RevisionOffset DifferenceType = "revision_offset"
	// LeaseMismatch means that a lease exists on only some members.
	LeaseMismatch DifferenceType = "lease_mismatch"
	// MemberListMismatch means that the members disagree on an entry of the
	// member list.
	MemberListMismatch DifferenceType = "member_list_mismatch"
	// AuthMismatch means that a user, a role, the auth revision or whether
	// authentication is enabled differs. Passwords are not compared.
	AuthMismatch DifferenceType = "auth_mismatch"
	// ChangedHistory means that the key differs only at an old revision.
	ChangedHistory DifferenceType = "changed_history"
	// MissingRecord means that the key is in a member's index, but not in its
	// database. All members can have this damage at once.
	MissingRecord DifferenceType = "missing_record"
	// MissingIndexEntry means that the key is in a member's database, but not in its index.
	MissingIndexEntry DifferenceType = "missing_index_entry"
	// DamagedDatabase means that a page or a record of a member's database is malformed.
	DamagedDatabase DifferenceType = "damaged_database"
	// MoreKeys occurs only among the counts of a status. It means that more keys
	// differ than an incident names.
	MoreKeys DifferenceType = "more_keys"
)

// An AgreeingGroup is a set of members or snapshot files that agree on the
// subject of a difference.
type AgreeingGroup struct {
	// MemberIDs lists the members in the group.
	MemberIDs List[string] `json:"member_ids"`
	// SnapshotNames lists the snapshot files in the group.
	SnapshotNames List[string] `json:"snapshot_names"`
	// DataDescription describes in words what the group holds. Its wording may
	// change between releases.
	DataDescription string `json:"description"`
	// Record describes the key as the group stores it. It is absent if the group
	// does not have the key, or if the difference does not concern a key.
	Record *KeyMetadata `json:"record,omitempty"`
	// StoreRevision is the group's store revision, in a difference of type
	// revision_offset.
	StoreRevision int64 `json:"revision,omitempty"`
}

// A KeyMetadata is a stored key without its value.
type KeyMetadata struct {
	// ValueSizeBytes is the size of the value in bytes.
	ValueSizeBytes int `json:"value_bytes"`
	// ValueHash is a keyed hash of the value, in hexadecimal. Hashes are
	// comparable only within one run of a command, or among runs of "parallax
	// serve" that use the same data directory.
	ValueHash string `json:"value_hash,omitempty"`
	// CreateRevision is the revision at which the key was created.
	CreateRevision int64 `json:"create_revision"`
	// ModRevision is the revision at which the key was last modified.
	ModRevision int64 `json:"mod_revision"`
	// Version is the number of times that the key has been written since it was
	// created.
	Version int64 `json:"version"`
	// Lease is the ID of the key's lease in hexadecimal, if it has one.
	Lease string `json:"lease,omitempty"`
}

// DifferenceCounts holds the number of differences of each type that occurs. A
// status does not count key_revision_mismatch, of which it lists one example.
type DifferenceCounts map[DifferenceType]int64

// TotalKeys returns the number of keys whose current records differ.
func (c DifferenceCounts) TotalKeys() int64 {
	return c[MissingKey] + c[ExtraKey] + c[KeyContentMismatch] + c[KeyRevisionMismatch]
}
