package report

// A ScanSummary describes a one-time comparison of keys.
type ScanSummary struct {
	// KeySelectionDescription describes the keys that were selected. It is absent
	// if all keys were.
	KeySelectionDescription string `json:"scope,omitempty"`
	// KeysCompared is the number of keys that were compared.
	KeysCompared int64 `json:"keys_compared"`
	// BytesRead is the total size of the data that was read, in bytes.
	BytesRead int64 `json:"bytes_read"`
	// MaxComparedRevision is the highest revision at which keys were compared.
	// Different parts of the key space may be compared at different revisions.
	MaxComparedRevision int64 `json:"revision,omitempty"`
	// DurationSeconds is how long the command ran, in seconds.
	DurationSeconds float64 `json:"duration_seconds"`
}

// A Snapshot describes an etcd snapshot or database file.
type Snapshot struct {
	// Name is the path of the file.
	Name string `json:"name"`
	// Status is the result for this file.
	Status SnapshotCheckStatus `json:"status"`
	// SizeBytes is the size of the file in bytes, if it is known.
	SizeBytes int64 `json:"size_bytes,omitempty"`
	// Revision is the latest revision in the file, if it is known.
	Revision int64 `json:"revision,omitempty"`
	// NumKeys is the number of keys in the file, if they were counted.
	NumKeys int64 `json:"keys,omitempty"`
	// ChecksumVerified is true if the file ends with a checksum that matches its
	// content. Database files from a data directory have no checksum.
	ChecksumVerified bool `json:"checksum_verified"`
	// KeysCompared is the number of its keys that were compared with the cluster or
	// another file. The others were written again and compacted, or are newer.
	KeysCompared int64 `json:"keys_compared"`
	// MatchingMemberIDs lists the members whose data agrees with the file.
	MatchingMemberIDs List[string] `json:"matching_member_ids"`
}

// A SnapshotCheckStatus is the result for one snapshot file.
type SnapshotCheckStatus string

const (
	// SnapshotOK means that no problem was found in the file.
	SnapshotOK SnapshotCheckStatus = "ok"
	// SnapshotDivergent means that the file differs from other files or from the
	// cluster.
	SnapshotDivergent SnapshotCheckStatus = "divergent"
	// SnapshotDamaged means that the file is corrupt, truncated or empty, or that its
	// member list is wrong.
	SnapshotDamaged SnapshotCheckStatus = "damaged"
	// SnapshotUnverified means that the file could not be read or compared.
	SnapshotUnverified SnapshotCheckStatus = "unverified"
)
