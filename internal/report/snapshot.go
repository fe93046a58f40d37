package report

// A SnapshotCheckResult holds the results of "parallax check-snapshot" that do
// not belong to a single file.
type SnapshotCheckResult struct {
	// ComparedValuesOnly is true if the files come from different clusters, so
	// that their current values were compared and their revisions were ignored.
	ComparedValuesOnly bool `json:"compared_values_only"`
	// UnconfirmedDifferences lists differences between files that a restore or a
	// client's change between two snapshots could explain. They are not counted in
	// difference_counts, and make the report inconclusive.
	UnconfirmedDifferences List[Difference] `json:"unconfirmed_differences"`
	// RestoreCommands lists the shell commands that restore the cluster from the
	// snapshot. It is empty unless --restore-commands is set and the snapshot is
	// suitable for a restore.
	RestoreCommands List[string] `json:"restore_commands"`
}

// A SnapshotComparison describes how a snapshot relates to the live cluster, or
// to a newer file in which the snapshot's revision has been compacted.
type SnapshotComparison struct {
	// Result classifies the outcome.
	Result SnapshotComparisonResult `json:"result"`
	// MatchingMemberIDs lists the members whose data agrees with the snapshot.
	MatchingMemberIDs List[string] `json:"matching_member_ids"`
	// NumUnchangedKeys counts the keys in the snapshot that are still identical.
	NumUnchangedKeys int64 `json:"unchanged_keys"`
	// NumKeysModifiedSince counts the keys in the snapshot that have since been
	// updated or deleted.
	NumKeysModifiedSince int64 `json:"modified_keys"`
	// NumKeysEqualAtSnapshotRevision counts the modified keys that were found to be
	// identical at the snapshot's revision.
	NumKeysEqualAtSnapshotRevision int64 `json:"modified_keys_verified"`
	// KeysAffectedByRestore counts the compared keys that restoring the snapshot
	// would create, update or delete.
	KeysAffectedByRestore int64 `json:"keys_affected_by_restore"`
	// LastRevisionBeforeFork is the last revision that both sides have in common.
	// It is present only if their histories have forked.
	LastRevisionBeforeFork int64 `json:"fork_revision,omitempty"`
	// ChangesSinceSnapshot lists the keys that have changed since the snapshot was
	// taken, up to
	// --limit. It is empty unless --changes is set.
	ChangesSinceSnapshot List[KeyChange] `json:"changes"`
}

// A SnapshotComparisonResult classifies how a snapshot relates to the cluster.
type SnapshotComparisonResult string

const (
	// ComparisonMatches means that the snapshot agrees with all compared members.
	ComparisonMatches SnapshotComparisonResult = "matches"
	// ComparisonMatchesSomeMembers means that the snapshot agrees with some members
	// and conflicts with others.
	ComparisonMatchesSomeMembers SnapshotComparisonResult = "matches_some_members"
	// ComparisonMatchesDivergentMember means that the snapshot has the data of a
	// member that differs from the majority, and should not be restored.
	ComparisonMatchesDivergentMember SnapshotComparisonResult = "matches_divergent_member"
	// ComparisonConflicts means that the snapshot conflicts with all members.
	ComparisonConflicts SnapshotComparisonResult = "conflicts"
	// ComparisonForked means that both sides have used the same revisions for
	// different writes, as happens after a restore from an older snapshot.
	ComparisonForked SnapshotComparisonResult = "forked"
	// ComparisonOtherCluster means that the snapshot appears to come from another
	// cluster, or that the cluster has been recreated since.
	ComparisonOtherCluster SnapshotComparisonResult = "other_cluster"
	// ComparisonIncomplete means that the snapshot's keys could not be verified.
	ComparisonIncomplete SnapshotComparisonResult = "incomplete"
)

// A KeyChange is a key that has changed since a snapshot was taken.
type KeyChange struct {
	// Key is the key, encoded and redacted as in a difference.
	Key string `json:"key"`
	// Type describes how the key has changed.
	Type KeyChangeType `json:"type"`
}

// A KeyChangeType describes how a key has changed since a snapshot was taken.
type KeyChangeType string

const (
	// KeyCreated means that the key is not in the snapshot.
	KeyCreated KeyChangeType = "created"
	// KeyUpdated means that the key has been written again.
	KeyUpdated KeyChangeType = "updated"
	// KeyDeleted means that the key no longer exists.
	KeyDeleted KeyChangeType = "deleted"
)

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
	// CodeStaleMemberList means that the member list in a snapshot contradicts its
	// raft configuration.
	CodeStaleMemberList NoticeCode = "stale_member_list"
	// CodeOrphanedLeaseKeys means that keys are attached to a lease that does not
	// exist, so they never expire.
	CodeOrphanedLeaseKeys NoticeCode = "orphaned_lease_keys"
	// CodeBundleMismatch means that a file of a diagnostic bundle is missing, or has
	// been modified since it was collected.
	CodeBundleMismatch NoticeCode = "bundle_mismatch"
	// CodeDivergentWhenCollected means that the live members were divergent when a
	// diagnostic bundle was collected.
	CodeDivergentWhenCollected NoticeCode = "divergent_when_collected"
)
