package report

// LostWritesResult lists the writes that a repair discards, because only the
// replaced member applied them. The report's status is consistent if nothing is
// lost, even if the member has diverged in other ways. It is divergent if keys
// are listed, and inconclusive if the list may be incomplete.
type LostWritesResult struct {
	// ReplacedMemberID identifies the replaced member. It is absent if Parallax cannot tell which
	// member the database file belongs to.
	ReplacedMemberID string `json:"member_id,omitempty"`
	// ReplacedMemberName is the name of the replaced member, if it is known.
	ReplacedMemberName string `json:"member_name,omitempty"`
	// ReplacedMemberDBPath is the database file that was read.
	ReplacedMemberDBPath string `json:"path,omitempty"`
	// ReferenceMemberID identifies the kept member that the replaced member was compared with.
	ReferenceMemberID string `json:"reference_member_id"`
	// IsListFinal is true if the member has stopped and its database holds every
	// write that it acknowledged, so that the list cannot grow.
	IsListFinal bool `json:"final"`
	// Keys lists every key that has a lost write. Confirmed losses come first.
	Keys List[LostKey] `json:"keys"`
	// NumSupersededWrites counts the old values and deletions that both sides have since overwritten, and that
	// the kept members have evidently compacted rather than missed. They are saved, but do not count as lost.
	NumSupersededWrites int64 `json:"superseded_writes,omitempty"`
	// SavedValuesPath is the file to which --save-values has written the lost
	// writes.
	SavedValuesPath string `json:"values_file,omitempty"`
}

// A LostKey is a key to which the replaced member applied writes that are not in the history of the
// kept members. It describes the key's latest confirmed lost write, or its latest lost write if
// none is confirmed.
type LostKey struct {
	// Key is the key, encoded and redacted as in a difference.
	Key string `json:"key"`
	// Kind identifies the lost write as an extra key, a different current
	// value, a value that was later overwritten, a deletion, a possible expiry or possible damage.
	Kind LostWriteKind `json:"kind"`
	// LossConfirmed is true if only the replaced member has the write. It is false if a compaction
	// has removed the history needed to tell, and for a possible expiry or damage. Even a confirmed write
	// was not necessarily acknowledged: the client may have received an error.
	LossConfirmed bool `json:"confirmed"`
	// LostWriteRevision is the revision of the write on the replaced member. It is
	// absent for a deletion that this member has compacted.
	LostWriteRevision int64 `json:"revision,omitempty"`
	// NumLostWrites counts the confirmed lost writes to this key, or its unconfirmed writes if none
	// is confirmed. The file of saved values has both kinds.
	NumLostWrites int64 `json:"writes"`
}

// A LostWriteKind says what kind of write is lost.
type LostWriteKind string

const (
	// LossExtraKey means that the replaced member has a key that the kept members
	// do not have.
	LossExtraKey LostWriteKind = "extra_key"
	// LossDifferentValue means that the key has a different value or lease on the kept members.
	LossDifferentValue LostWriteKind = "different_value"
	// LossOverwrittenValue means that the lost value was later overwritten or
	// deleted on the replaced member too.
	LossOverwrittenValue LostWriteKind = "overwritten_value"
	// LossDeletion means that only the replaced member deleted the key.
	LossDeletion LostWriteKind = "deletion"
	// LossPossibleExpiry means that only the replaced member deleted the key, which had a lease there.
	// The lease may have expired, or a client may have deleted the key. Such a loss is never confirmed.
	LossPossibleExpiry LostWriteKind = "possible_expiry"
	// LossPossibleDamage means that the kept members have a write with the same revision and version, but
	// another value or lease. A damaged value looks like this, and then no write is lost. So does a write that
	// took the place of a skipped write, or that a restore has discarded. Such a loss is never confirmed.
	LossPossibleDamage LostWriteKind = "possible_damage"
)
