package report

// A SnapshotCheckResult holds the results of "parallax check-snapshot" that do
// not belong to a single file.
type SnapshotCheckResult struct {
	// UnconfirmedDifferences lists differences between files that a restore or a
	// client's change between two snapshots could explain. They are not counted in
	// difference_counts, and make the report inconclusive.
	UnconfirmedDifferences List[Difference] `json:"unconfirmed_differences"`
	// Restore describes the restore that next_steps carries out. It is absent unless
	// --restore-commands is set and the file could be read.
	Restore *Restore `json:"restore,omitempty"`
}

// A Restore describes the cluster that is to be created from a snapshot.
type Restore struct {
	// Path is the absolute path of the snapshot.
	Path string `json:"path"`
	// IsCompressed is true for a compressed file or an archive.
	IsCompressed bool `json:"compressed"`
	// IsSingleFileZip is true for a zip archive with no other file and no directory, which is
	// the only kind of archive that k3s and RKE2 can restore.
	IsSingleFileZip bool `json:"single_file_zip,omitempty"`
	// Members lists the voters of the new cluster.
	Members List[RestoredMember] `json:"members"`
	// OmittedMembers names the learners, and the members that may never start.
	OmittedMembers List[string] `json:"omitted_members"`
	// MaxRevision is the highest revision of the file and of the members that responded.
	MaxRevision int64 `json:"max_revision"`
	// RevisionBump is the value for etcdutl's --bump-revision. It is 0 if revisions
	// could overflow.
	RevisionBump int64 `json:"revision_bump"`
	// Revision is the revision at which the restored cluster starts.
	Revision int64 `json:"revision"`
}

// A RestoredMember is a member of a cluster that is to be restored.
type RestoredMember struct {
	// Name is the member's name.
	Name string `json:"name"`
	// PeerURLs lists the URLs at which the other members reach it.
	PeerURLs List[string] `json:"peer_urls"`
}

// These codes describe snapshot files, and the clusters that they are compared
// with.
const (
	// CodeSnapshotDamaged means that a snapshot file is corrupt, truncated or empty.
	CodeSnapshotDamaged NoticeCode = "snapshot_damaged"
	// CodeSnapshotUnreadable means that a file cannot be read, is in use, or is not
	// an etcd snapshot.
	CodeSnapshotUnreadable NoticeCode = "snapshot_unreadable"
	// CodeSnapshotEmpty means that a snapshot has no keys.
	CodeSnapshotEmpty NoticeCode = "snapshot_empty"
	// CodeSnapshotNoChecksum means that a file is a member's database, whose
	// integrity cannot be verified with a checksum.
	CodeSnapshotNoChecksum NoticeCode = "snapshot_no_checksum"
	// CodeSnapshotNotCompared means that some or all keys of a snapshot had nothing
	// to be compared with.
	CodeSnapshotNotCompared NoticeCode = "snapshot_not_compared"
	// CodeSnapshotsUnconfirmed means that files differ in a way that a restore between
	// them could explain.
	CodeSnapshotsUnconfirmed NoticeCode = "snapshots_unconfirmed"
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
