package report

import (
	"cmp"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A Difference is one key, lease, revision or setting on which members or
// snapshot files disagree. It never contains the value of a key.
type Difference struct {
	// Kind says what differs.
	Kind divergence.Kind `json:"kind"`
	// Key is the key that differs. A key that is not printable, or that starts
	// with "base64:", is written as "base64:" followed by its encoding. Sensitive
	// parts are replaced by a placeholder such as "<redacted, created at revision
	// 812>".
	Key string `json:"key,omitempty"`
	// NonKeySubject identifies what differs if it is not a key: a lease ID, the ID
	// of a member list entry, an item such as "role NAME", or a description of the
	// damage.
	NonKeySubject string `json:"subject,omitempty"`
	// ItemLabel names what differs, such as the key or "store revision". It is present only in a
	// status report, and its wording may change between releases.
	ItemLabel string `json:"item_label,omitempty"`
	// ProblemLabel says in a few words how the item differs, such as "missing". It is present only in
	// a status report, and its wording may change between releases.
	ProblemLabel string `json:"problem_label,omitempty"`
	// ComparedAtRevision is the revision at which the key was compared.
	ComparedAtRevision int64 `json:"revision,omitempty"`
	// WriteRevision is the revision of the oldest known write to the key that only some members
	// have. For a key that was deleted during an incident, it can be the revision at which Parallax
	// noticed the deletion. Within one comparison, missing, extra and changed keys are sorted by
	// this revision.
	WriteRevision int64 `json:"write_revision,omitempty"`
	// DivergentMemberIDs lists the members that differ from the majority. It is
	// empty if there is no majority, or if only snapshot files differ.
	DivergentMemberIDs List[string] `json:"divergent_ids"`
	// DivergentSnapshotNames lists the snapshot files that differ from the majority
	// or from the cluster.
	DivergentSnapshotNames List[string] `json:"divergent_snapshot_names"`
	// AgreeingGroups divides the members or files into groups that agree with each
	// other.
	AgreeingGroups List[AgreeingGroup] `json:"groups"`
}

// kindLabels has the words for each kind of difference in a key. The table of differences, the
// status and the divergence log all use them.
var kindLabels = map[divergence.Kind]string{
	divergence.MissingKey:          "missing",
	divergence.ExtraKey:            "extra key",
	divergence.ChangedKey:          "differs", // follows the name of a field
	divergence.KeyRevisionMismatch: "revision numbers differ",
	divergence.ChangedHistory:      "differed at the old revision",
	divergence.MissingRecord:       "in the index, but not in the database",
	divergence.MissingIndexEntry:   "in the database, but not in the index",
}

// label names the kind of d, such as "missing" or "value differs". The label of anything other than
// a key is "differs".
func (d Difference) label() string {
	label := cmp.Or(kindLabels[d.Kind], "differs")
	if d.Kind == divergence.ChangedKey {
		return differingFieldName(d.AgreeingGroups) + " " + label
	}
	return label
}

// FindingLabel returns the label that the table of differences uses for f, such as "value differs".
func FindingLabel(f *divergence.Finding) string {
	d := Difference{Kind: f.Kind}
	for _, g := range f.Groups {
		d.AgreeingGroups = append(d.AgreeingGroups, AgreeingGroup{Record: keyMetadata(g.State)})
	}
	return d.label()
}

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
	// StoreRevision is the group's store revision, in a difference of kind revision_offset. It is
	// absent if writes were too frequent to determine it. In that case, Parallax knows only that
	// the group's members are all ahead of, or all behind, the other group.
	StoreRevision int64 `json:"revision,omitempty"`
}

// A KeyMetadata is a stored key without its value.
type KeyMetadata struct {
	// ValueSizeBytes is the size of the value in bytes.
	ValueSizeBytes int `json:"value_bytes"`
	// ValueHash is a keyed hash of the value, in hexadecimal. Hashes are
	// comparable only within one run of a command, or among runs of "parallax
	// serve" that use the same state directory.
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

// DifferenceCounts maps each kind of difference to the number found. The status of "parallax serve"
// has no count for key_revision_mismatch, because an incident tracks only one example of that kind.
type DifferenceCounts map[divergence.Kind]int64

// TotalKeys returns the number of keys whose current records differ.
func (c DifferenceCounts) TotalKeys() int64 {
	return c[divergence.MissingKey] + c[divergence.ExtraKey] + c[divergence.ChangedKey] +
		c[divergence.KeyRevisionMismatch]
}
