package diagnosis

import (
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Schema identifies the version of the JSON encoding of a [Report].
const Schema = "parallax.diagnose/v1"

// A Report is the complete result of one diagnosis.
type Report struct {
	Schema          string     `json:"schema"`
	StartedAt       time.Time  `json:"began"`
	DurationSeconds float64    `json:"seconds"`
	Conclusion      Conclusion `json:"conclusion"`
	// KnownIssues lists the etcd bugs that affect the members' versions.
	KnownIssues  []KnownIssue `json:"bugs"`
	Observations Observations `json:"facts"`
}

// NewReport analyzes obs, and returns the report of a diagnosis with the given
// start time and duration.
func NewReport(obs Observations, startedAt time.Time, duration time.Duration) Report {
	conclusion := Analyze(obs)
	return Report{
		Schema:          Schema,
		StartedAt:       startedAt.UTC(),
		DurationSeconds: duration.Seconds(),
		Conclusion:      conclusion,
		KnownIssues:     findKnownIssues(obs.Members, conclusion),
		Observations:    obs,
	}
}

// Observations holds everything that was observed about a cluster. It is the
// only input to [Analyze].
type Observations struct {
	ClusterID cluster.ID `json:"cluster_id"`
	// Voters lists the voting members. It is empty if they cannot be determined
	// reliably, as with etcd before 3.5.
	Voters []quorum.MemberID `json:"voters,omitempty"`
	// SnapshotTransfers lists the raft snapshots that members have sent to each
	// other. etcd forgets them when it restarts, so the list may be incomplete.
	SnapshotTransfers []SnapshotTransfer `json:"copies,omitempty"`
	// Members lists the members of the cluster, sorted by name.
	Members []Member `json:"members"`
	// UnusableEndpoints lists the URLs that could not be used for comparisons.
	UnusableEndpoints []UnusableEndpoint `json:"apart,omitempty"`
	// UnlistedEndpoints has a message for each configured endpoint that is
	// unreachable and is not the URL of any listed member.
	UnlistedEndpoints []string `json:"unlisted,omitempty"`
	// Interrupted is true if the diagnosis was canceled before it finished.
	Interrupted bool `json:"interrupted"`
	// MonitorDuration is how long [Collect] monitored revisions, leases and member
	// lists. It is 0 if that phase did not finish.
	MonitorDuration time.Duration `json:"-"`

	// UnverifiedMembers lists the members that neither applied a write nor served
	// a linearizable read. Their revisions cannot be tied to a raft index.
	UnverifiedMembers []quorum.MemberID `json:"unsure,omitempty"`
	// UnverifiedPairs lists the pairs of members that were never seen at the same
	// revision after the same raft log entry. This does not prove a divergence.
	UnverifiedPairs []monitor.MemberPair `json:"unequal,omitempty"`
	// LeasesEqual reports whether the members were found to have the same
	// leases. See [monitor.Summary].
	LeasesEqual bool        `json:"leases_equal"`
	KeyScan     ScanSummary `json:"keys"`
	// Hashes is empty unless [Options.RequestHashes] was set.
	Hashes []MemberHash `json:"hashes,omitempty"`
	// Divergences lists the confirmed differences between members.
	Divergences []Divergence `json:"found,omitempty"`
	// CorruptAlarmMembers lists the members for which etcd has raised a CORRUPT
	// alarm. The alarm can blame a healthy member.
	CorruptAlarmMembers []quorum.MemberID `json:"corrupt,omitempty"`

	Commands SuggestedCommands `json:"-"`

	// sourceMonitor is the monitor that gathered these observations. It is nil
	// if none ran.
	sourceMonitor *monitor.Monitor
}

// SuggestedCommands holds the command lines that a conclusion recommends,
// including the flags that are needed to reach the members.
type SuggestedCommands struct {
	// Check is the command line for "parallax check".
	Check string
	// Evidence is the command line for "parallax collect".
	Evidence string
	// RunbookVariables returns shell commands that set the variables used in the
	// runbook. keepURL is the URL of a member that agrees with the quorum, or ""
	// if there is none.
	RunbookVariables func(allURLs []string, keepURL string) string
}

// Member is the last observed state of an etcd member.
type Member struct {
	ID      quorum.MemberID `json:"id"`
	Name    string          `json:"name"`
	URL     string          `json:"url"`
	Learner bool            `json:"learner"`
	// SkipReason explains why the member's status is unavailable. It is empty if
	// the member responded.
	SkipReason string `json:"not_asked,omitempty"`

	// The following fields are copied from the member's Status response.
	Version      string          `json:"version"`
	Leader       quorum.MemberID `json:"leader"`
	RaftTerm     uint64          `json:"raft_term"`
	CommitIndex  uint64          `json:"raft_index"`
	AppliedIndex uint64          `json:"raft_applied_index"`
	Revision     int64           `json:"revision"`
	DBSize       int64           `json:"db_size"`
	DBSizeInUse  int64           `json:"db_size_in_use"`
	Alarms       []string        `json:"errors,omitempty"`

	// ProcessStartedAt is when the etcd process started, or nil if the member's
	// metrics do not report it.
	ProcessStartedAt *time.Time `json:"started,omitempty"`

	// InitialAppliedIndex is the applied index at the start of the diagnosis.
	InitialAppliedIndex uint64 `json:"raft_applied_index_before"`

	// NumLeases is nil if the member did not list its leases. Learners never do.
	NumLeases *int `json:"leases,omitempty"`
	// MemberList is the cluster membership according to this member.
	MemberList []monitor.MemberInfo `json:"lists,omitempty"`
	// FailedChecks lists the checks that could not be run on this member.
	FailedChecks []FailedCheck `json:"refused,omitempty"`
}

// A FailedCheck is a check that could not be run on a member.
type FailedCheck struct {
	Rule verify.Rule
	// Reason explains the failure to the operator.
	Reason string
	// Unsupported is true if the member's etcd version is too old for the check.
	Unsupported bool
}

// String returns the failure in the form "RULE: reason".
func (f FailedCheck) String() string { return string(f.Rule) + ": " + f.Reason }

// MarshalText encodes the failure as the result of [FailedCheck.String].
func (f FailedCheck) MarshalText() ([]byte, error) { return []byte(f.String()), nil }

// An UnusableEndpoint is a URL that cannot be used for comparisons, for example
// because it belongs to another cluster.
type UnusableEndpoint struct {
	URL       string              `json:"url"`
	Reason    string              `json:"why"`
	ErrorKind cluster.ProblemKind `json:"trouble"`
}

// A SnapshotTransfer records that a member's database was replaced with a raft
// snapshot from another. The snapshot includes any corruption, so the two
// members count as a single vote when they agree.
type SnapshotTransfer struct {
	From quorum.MemberID `json:"from"`
	To   quorum.MemberID `json:"to"`
}

// A ScanSummary describes how much of the key space was compared.
type ScanSummary struct {
	NumCompared int64 `json:"compared"`
	// Complete is true if the scan reached the last key without skipping a range.
	Complete bool `json:"all"`
	// StoppedAtKey is the key at which an unfinished scan stopped.
	StoppedAtKey string `json:"up_to,omitempty"`
	// SkipReasons explains why members or key ranges were not compared.
	SkipReasons []string `json:"not_compared,omitempty"`
	// Interruptions describes each read during which a connection broke.
	Interruptions []string `json:"interruptions,omitempty"`
	// DisconnectedMembers lists the members whose connection broke during a read.
	DisconnectedMembers []quorum.MemberID `json:"disconnected_members,omitempty"`

	// SkippedMembers lists the members that were excluded from the comparison of
	// at least some keys.
	SkippedMembers []quorum.MemberID `json:"-"`
	// ComparedAtOldRevision is true if keys were compared at a past revision
	// because a member is behind the others.
	ComparedAtOldRevision bool `json:"-"`
}

// MemberHash is one member's response to HashKV. Healthy members can return
// different hashes, so a mismatch alone never counts as a divergence.
type MemberHash struct {
	Member          quorum.MemberID `json:"member"`
	Hash            uint32          `json:"hash"`
	Revision        int64           `json:"hash_revision"`
	CompactRevision int64           `json:"compact_revision"`
	// FailureReason is the error message if the request failed.
	FailureReason string `json:"not_given,omitempty"`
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

// memberNames returns the names of the given members, sorted and separated by
// commas. A member without a name is shown by its ID.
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
	return strings.Join(names, ", ")
}
