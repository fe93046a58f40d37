package divergencelog

import (
	"encoding/hex"
	"fmt"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// An Event is one line of the divergence log. It never contains a value.
type Event struct {
	// Time is when the event occurred.
	Time report.Time `json:"time"`
	// Seq increases by one with each event. Its initial value is the process's start time in
	// microseconds, so it also increases across restarts.
	Seq int64 `json:"seq"`
	// Type says what has happened.
	Type EventType `json:"event"`
	// Cluster is the value of --cluster-name, or else the cluster ID in hexadecimal.
	Cluster string `json:"cluster,omitempty"`
	// Incident identifies the incident that the event belongs to, if any.
	Incident string `json:"incident,omitempty"`
	// Kind says how the members differ, in a divergence event.
	Kind divergence.Kind `json:"kind,omitempty"`
	// Guarantee is the API guarantee that was violated, in a violation event.
	Guarantee guarantee.APIGuarantee `json:"guarantee,omitempty"`
	// Reason says how the guarantee was violated, as in the reason label of
	// parallax_guarantee_violations_total.
	Reason string `json:"reason,omitempty"`
	// Key is the key that differs, or that a violation concerns. A key that is not
	// printable, or that starts with "base64:", is written as "base64:" followed by
	// its encoding. Sensitive parts are replaced by a placeholder.
	Key string `json:"key,omitempty"`
	// KeyTruncated is true if only the first 768 bytes of the key are shown.
	KeyTruncated bool `json:"key_truncated,omitempty"`
	// KeyHidden is true if a placeholder stands for the whole key, because the log was not requested by
	// root or by the instance's own user. To see the key, repeat the request with sudo.
	KeyHidden bool `json:"key_hidden,omitempty"`
	// Subject is the ID of the lease or listed member that differs. For the kinds
	// key_revision_mismatch and more_keys, it is an example of the affected keys.
	Subject string `json:"subject,omitempty"`
	// Revision is the revision at which the key was compared or, in a violation event, the revision
	// that the violation concerns.
	Revision int64 `json:"revision,omitempty"`
	// ExpectedRevision is the lowest revision that a violated guarantee allowed.
	ExpectedRevision int64 `json:"expected_revision,omitempty"`
	// Divergent names the members that differ from the majority, in a divergence
	// event. It is empty if there is no majority.
	Divergent []string `json:"divergent,omitzero"`
	// Member names the member that was drained, caused a watch reset or violated a guarantee, if
	// the member is known.
	Member string `json:"member,omitempty"`
	// Verified names the members that were found to have the same data, in a resolved or verified
	// event. It is empty if an incident was closed without verifying a repair.
	Verified []string `json:"verified,omitzero"`
	// Count depends on the event type. It is the number of missed events (dropped), closed
	// connections (drained), or violations with this reason since the process started (violation).
	Count int64 `json:"count,omitempty"`
	// Clients lists up to 20 of the clients whose connections were drained.
	Clients []report.Client `json:"clients,omitempty"`
	// Summary describes the event in words. Its wording may change between releases.
	Summary string `json:"summary"`
	// Groups divides the members that responded by what they store.
	Groups []Group `json:"groups,omitempty"`
	// WriteRevision estimates when the key began to differ, in a divergence event. It is the revision of
	// the oldest known write to the key that only some members have.
	WriteRevision int64 `json:"write_revision,omitempty"`

	// withoutKeys is the event for readers who may not see key names. It is nil if the event names no key.
	withoutKeys *Event
}

// An EventType says what an event reports.
type EventType string

const (
	// Opened means that a divergence was confirmed while no incident was open, or that Parallax has
	// restarted and resumed an open incident.
	Opened EventType = "opened"
	// Divergence reports one finding. It is repeated only if its kind or its
	// divergent members change, or Parallax restarts.
	Divergence EventType = "divergence"
	// Drained means that the proxy has closed the connections to a divergent member.
	Drained EventType = "drained"
	// WatchesReset means that the proxy has begun to end its clients' watches, so that
	// they discard what they may have cached from a divergent member, or before a rollback.
	WatchesReset EventType = "watches_reset"
	// Resolved means that the incident was closed.
	Resolved EventType = "resolved"
	// Violation means that a response violated one of etcd's API guarantees.
	Violation EventType = "violation"
	// Verified means that the first scan after startup found the same data on all members.
	Verified EventType = "verified"
	// Dropped means that this reader has missed events. Its seq is the sequence number of the last
	// missed event. After a restart, Parallax cannot tell how many events were missed, if any, so
	// count is absent.
	Dropped EventType = "dropped"
)

// A Group is a set of members that agree on the subject of a finding.
type Group struct {
	// Members names the members in the group.
	Members []string `json:"members"`
	// Absent is true if the group's members do not have the key, lease or member list entry.
	Absent bool `json:"absent,omitempty"`
	// CreateRevision is the revision at which the key was created.
	CreateRevision int64 `json:"create_revision,omitempty"`
	// ModRevision is the revision at which the key was last modified.
	ModRevision int64 `json:"mod_revision,omitempty"`
	// Version is the number of writes to the key since it was created.
	Version int64 `json:"version,omitempty"`
	// Lease is the ID of the key's lease in hexadecimal, if it has one.
	Lease string `json:"lease,omitempty"`
	// ValueHash is a keyed hash of the value. Hashes are comparable only within one
	// process, or among processes that use the same state directory.
	ValueHash string `json:"value_hash,omitempty"`
	// Revision is the store revision, for the kind revision_offset. It is absent if
	// writes were too frequent to determine it. The first group is then ahead of the second.
	Revision int64 `json:"revision,omitempty"`
	// Keys is the number of keys, for the kind key_count_mismatch.
	Keys *int64 `json:"keys,omitempty"`
	// Entry describes the member list entry in words, for the kind member_list_mismatch.
	Entry string `json:"entry,omitempty"`
}

// buildBothForms returns build(names). If that event names a key, it also gets a second form, which is
// built with every key hidden.
func buildBothForms(names status.Namer, build func(status.Namer) Event) Event {
	e := build(names)
	names.Redactor = redact.All()
	if hidden := build(names); names.Redactor.HasRedacted() {
		hidden.KeyHidden = true
		e.withoutKeys = &hidden
	}
	return e
}

// FromIncident converts an event from the incident tracker to a log event, using names to name
// members and redact keys. It leaves Seq for [Log.Append] to set.
func FromIncident(e incident.Event, names status.Namer) Event {
	return buildBothForms(names, func(names status.Namer) Event { return fromIncident(e, names) })
}

func fromIncident(e incident.Event, names status.Namer) Event {
	out := Event{Time: report.Time{Time: e.Time}, Cluster: names.Cluster(e.ClusterID), Incident: e.IncidentID}
	switch e.Type {
	case incident.Opened:
		out.Type = Opened
		out.Summary = "the members have different data"
	case incident.Found:
		out.setFinding(e.Finding, names)
	case incident.Resolved:
		out.Type = Resolved
		out.Verified = names.Members(e.Scanned)
		out.Summary = report.JoinWords(out.Verified) + " have the same data again"
		if e.MayShareDamage {
			out.Summary += status.SharedDamageWarning
		}
	case incident.Abandoned:
		// The log has no separate type for an abandoned incident. Readers recognize it by
		// "verified": [], so the slice must not be nil, which would be omitted.
		out.Type = Resolved
		out.Verified = []string{}
		out.Summary = "no repair was verified, because the cluster was replaced or only one member remains"
	case incident.Verified:
		out.Type = Verified
		out.Verified = names.Members(e.Scanned)
		out.Summary = fmt.Sprintf("a full scan found the same data on all %d members", len(e.Scanned))
	}
	return out
}

// setFinding makes e a [Divergence] event that describes f.
func (e *Event) setFinding(f *divergence.Finding, names status.Namer) {
	const hashBytes = 4
	e.Type = Divergence
	e.Kind = f.Kind
	e.Revision = f.Revision
	e.Divergent = names.Members(f.Divergent)
	e.Summary = names.Describe(f)
	if f.Kind.IsSingleKey() {
		e.Key, e.KeyTruncated = names.Key(f.Key, f.MaxCreateRevision())
		e.WriteRevision = f.WriteRevision
	} else {
		e.Subject = names.Subject(f)
	}

	for _, g := range f.Groups {
		group := Group{Members: names.Members(g.Members), Absent: g.IsAbsent()}
		switch {
		case g.KV != nil:
			group.CreateRevision = g.KV.CreateRevision
			group.ModRevision = g.KV.ModRevision
			group.Version = g.KV.Version
			group.ValueHash = hex.EncodeToString(g.Digest.Hash[:hashBytes])
			if g.KV.Lease != 0 {
				group.Lease = cluster.FormatID(uint64(g.KV.Lease))
			}
		case f.Kind == divergence.RevisionOffset:
			group.Revision = g.Revision
		case f.Kind == divergence.KeyCountMismatch:
			group.Keys = new(g.KeyCount) // a pointer, so that a count of zero is not omitted
		case f.Kind == divergence.MemberListMismatch:
			group.Entry = report.DescribeState(f.Rule, g.State)
		}
		e.Groups = append(e.Groups, group)
	}
}

// FromViolation converts a violation of an API guarantee to a log event, using names to name the
// member and redact the key. It leaves Seq for [Log.Append] to set.
func FromViolation(v guarantee.ViolationEvent, clusterID uint64, names status.Namer) Event {
	return buildBothForms(names, func(names status.Namer) Event { return fromViolation(v, clusterID, names) })
}

func fromViolation(v guarantee.ViolationEvent, clusterID uint64, names status.Namer) Event {
	out := Event{
		Time:             report.Time{Time: v.DetectedAt},
		Type:             Violation,
		Cluster:          names.Cluster(clusterID),
		Guarantee:        v.Guarantee,
		Reason:           string(v.Reason),
		Revision:         v.Revision,
		ExpectedRevision: v.MinAllowedRevision,
		Count:            v.TotalViolations,
		Summary:          names.Violation(v),
	}
	out.Key, out.KeyTruncated = names.Key(v.Key, 0) // the key's create revision is unknown
	if v.MemberID != 0 {
		out.Member = names.Member(v.MemberID)
	}
	return out
}

// String returns e as one line of text that is safe to print on a terminal.
func (e Event) String() string {
	text := e.Summary
	switch {
	case e.Type == Opened || e.Type == Resolved:
		text = "incident " + e.Incident + ": " + text
	case e.Type == Divergence && e.Key != "":
		ellipsis := ""
		if e.KeyTruncated {
			ellipsis = "…"
		}
		text = fmt.Sprintf("%s%s: %s at revision %d", report.KeyText(e.Key), ellipsis, text, e.Revision)
	}
	return escape.Text(fmt.Sprintf("%s  %-13s  %s", e.Time.UTC().Format(time.RFC3339), e.Type, text))
}
