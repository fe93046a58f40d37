package report

// A SnapshotCheckResult holds the results of "parallax check-snapshot" that do
// not belong to a single file.
type SnapshotCheckResult struct {

	// UnconfirmedDifferences lists differences between files that a restore or a
	// client's change between two snapshots could explain. They are not counted in
	// difference_counts, and make the report inconclusive.
	UnconfirmedDifferences List[Difference] `json:"unconfirmed_differences"`
	// RestoreCommands lists the shell commands that restore the cluster from the
	// snapshot. It is empty unless --restore-commands is set and the snapshot is
	// suitable for a restore.
	RestoreCommands List[string] `json:"restore_commands"`
}

// These codes describe snapshot files, and the clusters that they are compared
// with.
const (
	// CodeSnapshotDamaged means that a snapshot file is corrupt, truncated or empty.
	CodeSnapshotDamaged NoticeCode = "snapshot_damaged"
	// CodeSnapshotUnreadable means that a file cannot be read, is in use, or is not
	// an etcd snapshot.
	CodeSnapshotUnreadable NoticeCode = "snapshot_unreadable"
	// CodeSnapshotNoChecksum means that a file is a member's database, whose
	// integrity cannot be verified with a checksum.
	CodeSnapshotNoChecksum NoticeCode = "snapshot_no_checksum"
	// CodeSnapshotNotCompared means that some or all keys of a snapshot had nothing
	// to be compared with.
	CodeSnapshotNotCompared NoticeCode = "snapshot_not_compared"
	// CodeHistoryForked means that the same revisions were, or may have been, used
	// for different writes.
	CodeHistoryForked NoticeCode = "history_forked"
	// CodeDifferentClusters means that the members or files may belong to different
	// clusters.
	CodeDifferentClusters NoticeCode = "different_clusters"
	// CodeOrphanedLeaseKeys means that keys are attached to a lease that does not
	// exist, so they never expire.
	CodeOrphanedLeaseKeys NoticeCode = "orphaned_lease_keys"
)
