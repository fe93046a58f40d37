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
	// SkippedRanges lists up to 100 key ranges that could not be compared.
	SkippedRanges List[SkippedRange] `json:"skipped_ranges"`
	// ResumeKey is the value of --from-key that continues an unfinished scan.
	ResumeKey string `json:"resume_key,omitempty"`
}

// A SkippedRange is a range of keys that could not be compared.
type SkippedRange struct {
	// FirstKey is the first key of the range.
	FirstKey string `json:"from"`
	// RangeEnd is the exclusive end of the range. It is absent if the range extends
	// to the end of the key space.
	RangeEnd string `json:"to,omitempty"`
	// Reason explains why the range was skipped.
	Reason string `json:"message"`
}

// A Snapshot describes an etcd snapshot or database file.
type Snapshot struct {
	// Name is the path of the file or, for a file in a diagnostic bundle, the
	// name of the member that it came from.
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
	// FileCollectedAt is when "parallax collect" saved the file, if it is known.
	FileCollectedAt Time `json:"collected_at,omitzero"`
	// Comparison is present if the file was compared with the live cluster, or with
	// a newer file that no longer has this file's revision.
	Comparison *SnapshotComparison `json:"comparison,omitempty"`
}

// A SnapshotCheckStatus is the result for one snapshot file.
type SnapshotCheckStatus string

const (
	// SnapshotOK means that no problem was found in the file.
	SnapshotOK SnapshotCheckStatus = "ok"
	// SnapshotDivergent means that the file differs from other files or from the
	// cluster.
	SnapshotDivergent SnapshotCheckStatus = "divergent"
	// SnapshotDamaged means that the file is corrupt, truncated or empty.
	SnapshotDamaged SnapshotCheckStatus = "damaged"
	// SnapshotUnverified means that the file could not be read or compared.
	SnapshotUnverified SnapshotCheckStatus = "unverified"
)
