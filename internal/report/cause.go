package report

// A FailureCause classifies the root cause of a divergence.
type FailureCause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply FailureCause = "apply"
	// CauseStorage means that a member's database file is damaged.
	CauseStorage FailureCause = "storage"
	// CauseMembership means that member lists differ or are wrong.
	CauseMembership FailureCause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease FailureCause = "lease"
	// CauseMemberLost means that a member disconnected while it was serving a read.
	CauseMemberLost FailureCause = "member-lost"
	// CauseIndex means that a member's in-memory index does not match its database.
	CauseIndex FailureCause = "index"
	// CauseAuth means that users, roles or the auth revision differ.
	CauseAuth FailureCause = "auth"
	// CauseReplication means that a member does not receive or apply the raft log.
	CauseReplication FailureCause = "replication"
	// CauseSplit means that the endpoints belong to more than one cluster.
	CauseSplit FailureCause = "foreign-cluster"
)
