package report

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/pkg/escape"
)

// Schema identifies the version of the report format.
const Schema = "parallax.report/v1"

// A Report describes whether the members of an etcd cluster, or a set of
// snapshot files, hold the same data.
type Report struct {
	// SchemaVersion is the version of the format: "parallax.report/v1".
	SchemaVersion string `json:"schema"`

	// CreatedAt is when the report was created.
	CreatedAt Time `json:"time"`
	// Cluster identifies the etcd cluster.
	Cluster Cluster `json:"cluster"`
	// Status is the overall result.
	Status Status `json:"status"`
	// Summary explains the status in one sentence, without a final period. Its
	// wording may change between releases.
	Summary string `json:"summary"`
	// Members lists every known member of the cluster, whether or not it has
	// diverged. It is empty if no member list could be obtained.
	Members List[Member] `json:"members"`
	// Differences lists confirmed differences. The list may be truncated; the
	// totals are in difference_counts.
	Differences List[Difference] `json:"differences"`
	// DifferenceCounts counts all confirmed differences, including those that
	// are not listed.
	DifferenceCounts DifferenceCounts `json:"difference_counts"`
	// OtherKeys summarizes the differing keys other than the first key, with a count for each of
	// the most common prefixes. Its wording may change between releases.
	OtherKeys string `json:"other_keys,omitempty"`
	// Damage lists defects in a file or a member list that are evident without comparing data.
	// Damage to a member's database or index is listed among the differences.
	Damage List[Notice] `json:"damage"`
	// InconclusiveReasons explains what could not be compared. An inconclusive
	// report has at least one reason, and a divergent or damaged one may have some.
	InconclusiveReasons List[Notice] `json:"inconclusive_reasons"`
	// Warnings lists conditions that need attention but do not affect the status.
	Warnings List[Notice] `json:"warnings"`
	// NextSteps lists what the operator should do, in order. In check and status reports, it is
	// empty only if nothing needs attention, or if the only problem is a file that cannot be read.
	NextSteps List[Step] `json:"next_steps"`

	// Incident describes the incident that "parallax serve" has open.
	Incident *Incident `json:"incident,omitempty"`
	// LastIncident describes the most recently closed incident. It is present until another
	// incident opens or "parallax serve" restarts.
	LastIncident *Incident `json:"last_incident,omitempty"`

	// Scan describes the key comparison made by a one-time command, such as "parallax check".
	Scan *ScanSummary `json:"scan,omitempty"`
	// MemberList describes the member lists in the members' databases. It is absent
	// unless they were read.
	MemberList *MemberList `json:"member_list,omitempty"`
	// Snapshots lists the snapshot files that were checked.
	Snapshots List[Snapshot] `json:"snapshots"`
	// SnapshotCheck holds further results of "parallax check-snapshot". Other
	// reports do not have it.
	SnapshotCheck *SnapshotCheckResult `json:"snapshot_check,omitempty"`
	// Monitoring describes the state of a running "parallax serve". Only status
	// reports have it.
	Monitoring *MonitoringStatus `json:"monitoring,omitempty"`
	// KnownBugs describes the known etcd bugs that affect the members' versions. It is present only
	// in the report of a one-time check of running members, such as "parallax check".
	KnownBugs *KnownBugs `json:"known_bugs,omitempty"`
	// Cause is the most likely kind of failure, and the topic of "parallax runbook" that describes
	// it. In a status report, the only possible cause is foreign-cluster.
	Cause FailureCause `json:"cause,omitempty"`

	// LostWrites is the result of "parallax repair lost-writes". It is absent if the
	// comparison failed.
	LostWrites *LostWritesResult `json:"lost_writes,omitempty"`
}

// New returns an empty report created at now. Its status is consistent until a difference, damage
// or an inconclusive reason is added.
func New(now time.Time) *Report {
	return &Report{
		SchemaVersion: Schema, CreatedAt: Time{now}, Status: StatusConsistent, DifferenceCounts: DifferenceCounts{},
	}
}

// MarkInconclusive records why something could not be compared. The report becomes inconclusive
// unless it is already damaged or divergent.
func (r *Report) MarkInconclusive(reason Notice) {
	r.InconclusiveReasons = append(r.InconclusiveReasons, reason)
	r.worsen(StatusInconclusive)
}

// MarkDamaged records a defect in a file or a member list. The report becomes damaged unless it is
// already divergent.
func (r *Report) MarkDamaged(damage Notice) {
	r.Damage = append(r.Damage, damage)
	r.worsen(StatusDamaged)
}

// worsen sets r.Status to status unless the current status is more serious.
func (r *Report) worsen(status Status) {
	// StatusIntact is not listed, so its index is -1 and any listed status replaces it.
	order := []Status{StatusConsistent, StatusInconclusive, StatusDamaged, StatusDivergent}
	if slices.Index(order, status) > slices.Index(order, r.Status) {
		r.Status = status
	}
}

// Warn adds a warning, which does not affect the status.
func (r *Report) Warn(warning Notice) {
	r.Warnings = append(r.Warnings, warning)
}

// HasNotice reports whether any of the codes appears in r.Damage, r.InconclusiveReasons or
// r.Warnings.
func (r *Report) HasNotice(codes ...NoticeCode) bool {
	hasCode := func(n Notice) bool { return slices.Contains(codes, n.Code) }
	return slices.ContainsFunc(r.Notices(), hasCode)
}

// Notices returns r.Damage, r.InconclusiveReasons and r.Warnings in one new list.
func (r *Report) Notices() []Notice {
	return slices.Concat(r.Damage, r.InconclusiveReasons, r.Warnings)
}

// IsMajorityInDoubt reports whether the majority may agree only because one of its members sent
// another a raft snapshot. A snapshot copies the sender's damage, so the two could outvote the only
// correct member. See "Raft snapshot transfers" in docs/design/detection.md.
func (r *Report) IsMajorityInDoubt() bool {
	return r.HasNotice(CodeRaftSnapshotTransfer, CodeRaftSnapshotTransferUnknown)
}

// Member returns the member with the given hexadecimal ID, or nil if there is none. The result
// points into r.Members, so the caller can update the member in place.
func (r *Report) Member(id string) *Member {
	for i := range r.Members {
		if r.Members[i].ID == id {
			return &r.Members[i]
		}
	}
	return nil
}

// MemberNames returns the [DisplayName] of each member in ids, in the same order. The ID of an
// unknown member is returned unchanged.
func (r *Report) MemberNames(ids []string) []string {
	names := slices.Clone(ids)
	for i, id := range ids {
		if m := r.Member(id); m != nil {
			names[i] = m.DisplayName()
		}
	}
	return names
}

// WriteJSON writes r as indented JSON that is safe to print on a terminal.
func (r *Report) WriteJSON(w io.Writer) error { return escape.WriteJSON(w, r) }

// JSONLine encodes a report or a divergence log event as one newline-terminated line that is safe
// to print on a terminal. It panics if v can't be encoded.
func JSONLine(v any) []byte {
	encoded, err := marshal(v)
	if err != nil {
		// Only a floating-point NaN or infinity can cause this.
		panic(fmt.Sprintf("report: failed to encode %T: %v", v, err))
	}
	return escape.JSON(encoded)
}

// marshal is like [json.Marshal], but appends a newline and does not escape the
// characters <, > and &, which occur in redacted key names.
func marshal(v any) ([]byte, error) {
	var buf bytes.Buffer
	encoder := json.NewEncoder(&buf)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(v)
	return buf.Bytes(), err
}

// A List is a slice that is encoded as [] rather than null when it is nil, so
// that consumers can always iterate over it.
type List[T any] []T

// MarshalJSON implements [json.Marshaler].
func (l List[T]) MarshalJSON() ([]byte, error) {
	if l == nil {
		return []byte("[]"), nil
	}
	return marshal([]T(l))
}

// A Time is encoded in RFC 3339 format, in UTC and with three decimals, so that
// timestamps sort correctly as text.
type Time struct{ time.Time }

// MarshalJSON implements [json.Marshaler].
func (t Time) MarshalJSON() ([]byte, error) {
	return []byte(t.UTC().Format(`"2006-01-02T15:04:05.000Z"`)), nil
}

// A Status is the overall result of a report.
type Status string

const (
	// StatusConsistent means that everything was compared and no difference was
	// found.
	StatusConsistent Status = "consistent"
	// StatusIntact means that a single file or member shows no damage, and that there
	// was nothing to compare it with.
	StatusIntact Status = "intact"
	// StatusDivergent means that a difference between members or files was confirmed.
	StatusDivergent Status = "divergent"
	// StatusDamaged means that a file, a member or the member list has a defect, such as a
	// malformed page, but no comparison has shown a difference.
	StatusDamaged Status = "damaged"
	// StatusInconclusive means that no difference was confirmed, but something
	// could not be compared.
	StatusInconclusive Status = "inconclusive"
)

// IsPass reports whether s is consistent or intact.
func (s Status) IsPass() bool { return s == StatusConsistent || s == StatusIntact }

// A MemberList describes the member lists that the members store. Notices describe their faults.
type MemberList struct {
	// ClusterVersion is the highest cluster version in any database, such as "3.5.0".
	ClusterVersion string `json:"cluster_version,omitempty"`
	// HasRaftConfiguration is false if no database shows which members have a vote.
	HasRaftConfiguration bool `json:"has_raft_configuration"`
	// HasFaults is true if an entry is wrong or in doubt.
	HasFaults bool `json:"has_faults"`
	// BlocksRepair is true if a fault must be corrected before a member is replaced.
	BlocksRepair bool `json:"blocks_repair"`
}

// A Cluster identifies an etcd cluster.
type Cluster struct {
	// ID is the cluster ID in hexadecimal. It is empty if no member responded.
	ID string `json:"id"`
	// Name is the value of --cluster-name, if it is set.
	Name string `json:"name,omitempty"`
}

// A Member describes one member of the cluster.
type Member struct {
	// ID is the member ID in hexadecimal, as etcdctl prints it.
	ID string `json:"id"`
	// Name is the member's name. It is empty if the member has never started.
	Name string `json:"name"`
	// IsNameShared is true if another member has the same name. Messages then add the ID to the name.
	IsNameShared bool `json:"name_shared,omitempty"`
	// Endpoint is the client URL at which Parallax reads the member, if it has
	// one.
	Endpoint string `json:"endpoint,omitempty"`
	// PeerURLs lists the URLs at which the other members reach this member.
	PeerURLs List[string] `json:"peer_urls"`
	// Role is the member's raft role, if it is known.
	Role RaftRole `json:"role,omitempty"`
	// Status is the result for this member.
	Status MemberStatus `json:"status"`
	// StatusLabel is the status in words, such as "divergent, drained". It is present only in a
	// status report, and its wording may change between releases.
	StatusLabel string `json:"status_label,omitempty"`
	// NeedsRepair is true if a check has found a fault that only a repair or a restore can fix. If
	// there is no majority, it is true for every member that differs.
	NeedsRepair bool `json:"needs_repair,omitempty"`
	// IsSuspect is true if the member has diverged or has been part of a tie in the open incident. Such a member
	// must not be started if it is down.
	IsSuspect bool `json:"suspect,omitempty"`
	// Version is the member's etcd version, if it is known.
	Version string `json:"version,omitempty"`
	// Revision is the revision that the member last reported, if any. Members are
	// queried at slightly different times, so their revisions may differ on a
	// healthy cluster.
	Revision int64 `json:"revision,omitempty"`
	// RevisionOffset is the member's revision minus the majority's after both have applied the same
	// raft log entries. It is 0 unless such a difference was confirmed. Unlike replication lag, an
	// offset does not go away by itself. If writes were too frequent to determine the exact
	// revisions, the true offset may be further from 0.
	RevisionOffset int64 `json:"revision_offset"`
	// DifferenceCounts counts the differences between this member and the
	// majority. It is absent if there are none.
	DifferenceCounts DifferenceCounts `json:"difference_counts,omitempty"`
	// ClientConnections is the number of client connections that this instance relays to the
	// member. It is present only in a proxy's status report.
	ClientConnections *int `json:"client_connections,omitempty"`
	// Routing says whether this instance sends clients to the member. It is absent unless
	// the instance is a proxy that can use the member or has drained it.
	Routing MemberRouting `json:"routing,omitempty"`
	// DatabaseBytes is the size of the member's database file in bytes, as last reported. It is
	// present only in a status report.
	DatabaseBytes int64 `json:"database_bytes,omitempty"`
	// ProbeSeconds is the median duration of the last 15 linearizable reads with which
	// a proxy has probed the member. A read is abandoned after one second.
	ProbeSeconds float64 `json:"probe_seconds,omitempty"`
	// CertificateExpiresAt is when the member's server certificate expires. It is present only in a
	// status report, and only if the instance connects to the member over TLS.
	CertificateExpiresAt Time `json:"certificate_expires_at,omitzero"`
	// LastVerifiedAt is when "parallax serve" last found that a response from this member matched
	// the responses of other members. It is absent if that has not happened since the member last
	// became reachable.
	LastVerifiedAt Time `json:"last_verified_at,omitzero"`
}

// DisplayName returns the [DisplayName] of m.
func (m Member) DisplayName() string { return DisplayName(m.Name, m.ID, m.IsNameShared) }

// DisplayName returns the name that messages use for a member, or its ID if it has no name. If
// several members share the name, as they do when etcd runs without --name, the ID is appended:
// "default (8e9e05c52164694d)". That form is for display only, and is not a valid command argument.
func DisplayName(name, id string, isNameShared bool) string {
	switch {
	case name == "":
		return id
	case isNameShared:
		return name + " (" + id + ")"
	}
	return name
}

// unsafeInFileName matches the characters of a member name that must not end up in a file name. A
// leading dot would hide the file, and a leading dash would look like a flag.
var unsafeInFileName = regexp.MustCompile(`^[.-]|[^A-Za-z0-9._-]`)

// SnapshotFileName returns the file name under which "parallax check --save" stores a member's
// snapshot, such as "m1-8e9e05c52164694d.db". The member name is untrusted, so it is sanitized and
// cut to 64 characters. The ID keeps the result unique.
func SnapshotFileName(memberName, memberID string) string {
	return fmt.Sprintf("%.64s-%s.db", unsafeInFileName.ReplaceAllString(memberName, "_"), memberID)
}

// IsFaulty reports whether the member is divergent or damaged.
func (m Member) IsFaulty() bool { return m.Status == MemberDivergent || m.Status == MemberDamaged }

// A RaftRole is the raft role of a member.
type RaftRole string

const (
	// RoleLeader is the voting member that leads the cluster.
	RoleLeader RaftRole = "leader"
	// RoleFollower is any other voting member.
	RoleFollower RaftRole = "follower"
	// RoleLearner is a member that does not vote.
	RoleLearner RaftRole = "learner"
)

// A MemberStatus is the result for one member.
type MemberStatus string

const (
	// MemberOK means that the member was compared, and is not known to differ
	// from the majority.
	MemberOK MemberStatus = "ok"
	// MemberDivergent means that the member differs from a majority that agrees.
	// That does not prove that the majority has the correct data.
	MemberDivergent MemberStatus = "divergent"
	// MemberDamaged means that the member's database or index is damaged, or that it is listed as a
	// voter although raft treats it as a learner. Its data was not found to differ from the other
	// members' data.
	MemberDamaged MemberStatus = "damaged"
	// MemberConflicting means that the member differs from others, and there is
	// no majority to compare it with.
	MemberConflicting MemberStatus = "conflicting"
	// MemberUnreachable means that the member did not respond.
	MemberUnreachable MemberStatus = "unreachable"
	// MemberNoLeader means that the member responds, but has no leader.
	MemberNoLeader MemberStatus = "no_leader"
	// MemberStalled means that the member is alive, but does not serve reads in time.
	MemberStalled MemberStatus = "stalled"
	// MemberUnverified means that the member has not been fully compared for
	// another reason.
	MemberUnverified MemberStatus = "unverified"
)
