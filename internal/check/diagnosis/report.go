package diagnosis

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Result is the complete outcome of one diagnosis.
type Result struct {
	StartedAt    time.Time
	Duration     time.Duration
	Conclusion   Conclusion
	Observations Observations
}

// NewResult analyzes obs, and returns the result of a diagnosis with the given
// start time and duration.
func NewResult(obs Observations, startedAt time.Time, duration time.Duration) Result {
	return Result{
		StartedAt:    startedAt.UTC(),
		Duration:     duration,
		Conclusion:   Analyze(obs),
		Observations: obs,
	}
}

// Observations holds everything that was observed about a cluster. It is the
// only input to [Analyze].
type Observations struct {
	ClusterID cluster.ID
	// Voters lists the voting members. It is empty if they cannot be determined
	// reliably, as with etcd before 3.5.
	Voters []quorum.MemberID
	// RaftSnapshotTransfers lists the raft snapshots that members have sent to each
	// other. etcd forgets them when it restarts, so the list may be incomplete.
	RaftSnapshotTransfers []quorum.SnapshotTransfer
	// Members lists the members of the cluster, sorted by name.
	Members []Member
	// UnusableEndpoints lists the URLs that could not be used for comparisons.
	UnusableEndpoints []UnusableEndpoint
	// UnidentifiedEndpointErrors has a message for each configured endpoint that is
	// unreachable and is not the URL of any listed member.
	UnidentifiedEndpointErrors []string
	// Interrupted is true if the diagnosis was canceled before it finished.
	Interrupted bool
	// MonitorDuration is how long [Collect] monitored revisions, leases and member
	// lists. It is 0 if that phase did not finish.
	MonitorDuration time.Duration

	// MembersWithUnverifiedRevision lists the members that neither applied a write
	// nor served a linearizable read. Their revisions cannot be tied to a raft
	// index.
	MembersWithUnverifiedRevision []quorum.MemberID
	// PairsWithInconclusiveRevisions lists the pairs of members that were never
	// seen at the same revision after the same raft log entry. This does not prove
	// a divergence.
	PairsWithInconclusiveRevisions []monitor.MemberPair
	// LeasesEqual reports whether the members were found to have the same
	// leases. See [monitor.Summary].
	LeasesEqual bool
	KeyScan     ScanSummary
	// Hashes is empty unless [Options.RequestHashes] was set.
	Hashes []MemberHash
	// Divergences lists the confirmed differences between members.
	Divergences []Divergence
	// CorruptAlarmMembers lists the members for which etcd has raised a CORRUPT
	// alarm. The alarm can blame a healthy member.
	CorruptAlarmMembers []quorum.MemberID
	// Alarms maps each type of active alarm, such as "NOSPACE", to the sorted IDs
	// of the members for which it was raised.
	Alarms map[string][]quorum.MemberID

	NextStepCommands SuggestedCommands

	// sourceMonitor is the monitor that gathered these observations. It is nil
	// if none ran.
	sourceMonitor *monitor.Monitor
}

// SuggestedCommands holds the command lines that a conclusion recommends,
// including the flags that are needed to reach the members.
type SuggestedCommands struct {
	// Check is the command line for "parallax check".
	Check string
	// CollectBundle is the command line for "parallax collect".
	CollectBundle string
	// RunbookVariables returns shell commands that set the variables used in the
	// runbook. keepURL is the URL of a member that agrees with the quorum, or ""
	// if there is none.
	RunbookVariables func(allURLs []string, keepURL string) string
}

// Member is the last observed state of an etcd member.
type Member struct {
	ID      quorum.MemberID
	Name    string
	URL     string
	Learner bool
	// SkipReason explains why the member's status is unavailable. It is empty if
	// the member responded.
	SkipReason string

	// The following fields are copied from the member's Status response.
	Version      string
	Leader       quorum.MemberID
	RaftTerm     uint64
	CommitIndex  uint64
	AppliedIndex uint64
	Revision     int64
	DBSize       int64
	DBSizeInUse  int64

	// ProcessStartedAt is when the etcd process started, or nil if the member's
	// metrics do not report it.
	ProcessStartedAt *time.Time

	// AppliedIndexAtDiagnosisStart is the applied index at the start of the
	// diagnosis.
	AppliedIndexAtDiagnosisStart uint64

	// NumLeases is nil if the member did not list its leases. Learners never do.
	NumLeases *int
	// MemberList is the cluster membership according to this member.
	MemberList []monitor.MemberInfo
	// SkippedChecks lists the checks that could not be run on this member.
	SkippedChecks []SkippedCheck
}

// A SkippedCheck is a check that could not be run on a member.
type SkippedCheck struct {
	Rule verify.Rule
	// Reason explains the failure to the operator.
	Reason string
	// Unsupported is true if the member's etcd version is too old for the check.
	Unsupported bool
}

// An UnusableEndpoint is a URL that cannot be used for comparisons, for example
// because it belongs to another cluster.
type UnusableEndpoint struct {
	URL string
	// Reason describes the problem, and includes the URL.
	Reason    string
	ErrorKind cluster.ProblemKind
}

// A ScanSummary describes how much of the key space was compared.
type ScanSummary struct {
	NumKeysCompared int64
	BytesRead       int64
	// Complete is true if the scan reached the last key without skipping a range.
	Complete bool
	// StoppedAtKey is the key at which an unfinished scan stopped.
	StoppedAtKey string
	// SkipReasons explains why members or key ranges were not compared.
	SkipReasons []report.Notice
	// InterruptedReadMessages describes each read during which a connection broke.
	InterruptedReadMessages []string
	// DisconnectedMembers lists the members whose connection broke during a read.
	DisconnectedMembers []quorum.MemberID

	// SkippedMembers lists the members that were excluded from the comparison of
	// at least some keys.
	SkippedMembers []quorum.MemberID
	// ComparedAtOldRevision is true if keys were compared at a past revision
	// because a member is behind the others.
	ComparedAtOldRevision bool
}

// MemberHash is one member's response to HashKV. Healthy members can return
// different hashes, so a mismatch alone never counts as a divergence.
type MemberHash struct {
	Member          quorum.MemberID
	Hash            uint32
	Revision        int64
	CompactRevision int64
	// FailureReason is the error message if the request failed.
	FailureReason string
}

// member returns the member with the given ID, or nil if it is not listed.
func (o *Observations) member(id quorum.MemberID) *Member {
	i := slices.IndexFunc(o.Members, func(m Member) bool { return m.ID == id })
	if i < 0 {
		return nil
	}
	return &o.Members[i]
}

// respondingMembers returns the members that reported their status.
func (o *Observations) respondingMembers() []Member {
	var responding []Member
	for _, m := range o.Members {
		if m.SkipReason == "" {
			responding = append(responding, m)
		}
	}
	return responding
}

// memberNames returns the names of the given members, sorted and joined as in
// a sentence. A member without a name is shown by its ID.
func (o *Observations) memberNames(ids ...quorum.MemberID) string {
	var names []string
	for _, id := range ids {
		name := id.String()
		if m := o.member(id); m != nil && m.Name != "" {
			name = m.Name
		}
		names = append(names, name)
	}
	slices.Sort(names)
	return report.JoinWords(names)
}
