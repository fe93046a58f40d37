package diagnosis

import (
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/describe"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Divergence is the form in which a [verify.Finding] appears in a report.
// Its key is redacted, and the states of its groups are described in words.
type Divergence struct {
	// DetectedBy is the check that found the divergence.
	DetectedBy verify.Rule

	// Subject identifies what the members disagree on: a key followed by the
	// fields that differ, or a lease ID or member ID in hexadecimal. It is empty
	// for the revision check.
	Subject string

	// DisplayKey is the etcd key on which the members disagree, formatted for
	// display. It is empty if the divergence is not about a key.
	DisplayKey string
	// KeyForReport is the same key as it is written in a [report.Difference], and
	// ComparedAtRevision is the revision at which it was compared.
	KeyForReport       string
	ComparedAtRevision int64
	// NumOmittedKeys counts the further keys that differ in the same way, but are
	// not listed.
	NumOmittedKeys int64

	// Groups has at least two elements. Except for the key check, the first
	// group has the highest revision, or has the lease or member that the
	// others are missing.
	Groups []AgreeingGroup

	// OnlyKeyRevisionsDiffer is set by the key check if the key differs only in its
	// revision numbers. That is true of every key that is written after a
	// member has skipped a log entry.
	OnlyKeyRevisionsDiffer bool

	// RevisionGapLowerBound is set by the revision check. It is a lower bound on
	// the difference between the groups' revisions.
	RevisionGapLowerBound int64
}

// An AgreeingGroup is a set of members that returned the same state.
type AgreeingGroup struct {
	// Members holds the member IDs in ascending order.
	Members []quorum.MemberID

	// DataDescription briefly describes what the members returned, such as "has
	// the lease".
	DataDescription string

	// StoreRevision is the members' store revision. It is set by the revision
	// check.
	StoreRevision int64

	// Record describes the key as the members store it. It is nil if they do not
	// have the key, and for the other checks.
	Record *report.KeyMetadata

	// HasLatestKeyWrite is set by the key check if these members store the latest
	// write to the key and other members are missing it.
	HasLatestKeyWrite bool
}

// newDivergence converts a divergence to its form in the report. For a key,
// [collector.newKeyDivergence] adds the subject and further details.
func newDivergence(d verify.Finding) Divergence {
	reported := Divergence{DetectedBy: d.Rule, Subject: d.Subject, RevisionGapLowerBound: d.RevisionGap}
	for _, g := range d.Groups {
		reported.Groups = append(reported.Groups, AgreeingGroup{
			Members:         g.Members,
			DataDescription: describe.State(d.Rule, g.State),
			StoreRevision:   g.Revision,
		})
	}
	return reported
}
