package report

// A FailureCause classifies the root cause of a divergence.
type FailureCause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply FailureCause = "apply"
	// CauseStorage means that a member's index or database is corrupt.
	CauseStorage FailureCause = "storage"
	// CauseMembership means that member lists differ.
	CauseMembership FailureCause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease FailureCause = "lease"
	// CauseMemberLost means that a member disconnected while it was serving a read.
	CauseMemberLost FailureCause = "member-lost"
)
