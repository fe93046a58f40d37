package diagnosis

import (
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report/describe"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A Divergence is the form in which a [verify.Divergence] appears in a report.
// Its key is redacted, and the states of its groups are described in words.
type Divergence struct {
	// Rule is the check that found the divergence.
	Rule verify.Rule `json:"rule"`

	// Subject identifies what the members disagree on: a key followed by the
	// fields that differ, or a lease ID or member ID in hexadecimal. It is empty
	// for the revision check.
	Subject string `json:"subject,omitempty"`

	// Key is the formatted key that Subject starts with. It is set by the key
	// check.
	Key string `json:"-"`

	// Groups has at least two elements. Except for the key check, the first
	// group has the highest revision, or has the lease or member that the
	// others are missing.
	Groups []Group `json:"groups"`

	// RevisionsOnly is set by the key check if the key differs only in its
	// revision numbers. That is true of every key that is written after a
	// member has skipped a log entry.
	RevisionsOnly bool `json:"shifted,omitempty"`

	// RevisionGap is set by the revision check. It is a lower bound on the
	// difference between the groups' revisions.
	RevisionGap int64 `json:"gap,omitempty"`
}

// A Group is a set of members that returned the same state.
type Group struct {
	// Members holds the member IDs in ascending order.
	Members []quorum.MemberID `json:"members"`

	// State briefly describes what the members returned, such as "has the
	// lease".
	State string `json:"shows"`

	// Revision is the members' store revision. It is set by the revision check.
	Revision int64 `json:"revision,omitempty"`

	// HasNewerWrite is set by the key check if these members store the latest
	// write to the key and other members are missing it.
	HasNewerWrite bool `json:"-"`
}

// newDivergence converts a divergence to its form in the report. For a key,
// [collector.newKeyDivergence] adds the subject and further details.
func newDivergence(d verify.Divergence) Divergence {
	reported := Divergence{Rule: d.Rule, Subject: d.Subject, RevisionGap: d.RevisionGap}
	for _, g := range d.Groups {
		reported.Groups = append(reported.Groups, Group{
			Members:  g.Members,
			State:    describe.State(d.Rule, g.State),
			Revision: g.Revision,
		})
	}
	return reported
}
