package inject

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
)

// These are the project's targets for how quickly Parallax reports a divergence
// once it is detectable.
const (
	// keyDetectionTarget applies to a key that clients read or write.
	keyDetectionTarget = time.Second

	// RevisionDetectionTarget applies to a revision offset while clients write.
	RevisionDetectionTarget = 5 * time.Second

	// IdleDetectionTarget applies to a revision offset in an idle cluster.
	IdleDetectionTarget = 20 * time.Second

	// leaseDetectionTarget applies to a missing or extra lease.
	leaseDetectionTarget = 20 * time.Second
)

// An ExpectedFinding describes a divergence that Parallax must report.
type ExpectedFinding struct {
	// Category is "keys", "revision_offset" or "leases".
	Category string

	// KeyPrefix is set if Category is "keys". Parallax must report every
	// divergent key that has this prefix.
	KeyPrefix string

	// MismatchKinds lists the acceptable classifications of each divergent key.
	// If it is empty, any is accepted.
	MismatchKinds []report.DifferenceType

	// DetectionTarget is how soon Parallax should report the divergence after
	// it becomes detectable.
	DetectionTarget time.Duration
}

// ExpectKeys returns the expectation that Parallax reports every divergent key
// under prefix, with one of the given mismatch kinds.
func ExpectKeys(prefix string, mismatchKinds ...report.DifferenceType) ExpectedFinding {
	return ExpectedFinding{
		Category:        "keys",
		KeyPrefix:       prefix,
		MismatchKinds:   mismatchKinds,
		DetectionTarget: keyDetectionTarget,
	}
}

// ExpectRevisionGap returns the expectation that Parallax reports a member
// whose revision differs from that of its peers at the same raft index.
func ExpectRevisionGap(detectionTarget time.Duration) ExpectedFinding {
	return ExpectedFinding{Category: "revision_offset", DetectionTarget: detectionTarget}
}

// ExpectLeases returns the expectation that Parallax reports a member with
// missing or extra leases.
func ExpectLeases() ExpectedFinding {
	return ExpectedFinding{Category: "leases", DetectionTarget: leaseDetectionTarget}
}

// matches reports whether event contains the expected finding for member. The
// key is ignored unless KeyPrefix is set. An event that does not attribute the
// divergence to any member also matches.
func (f ExpectedFinding) matches(event parallax.IncidentEvent, key, member string) bool {
	if !event.IsOpen() {
		return false
	}
	if f.KeyPrefix == "" {
		if event.DivergentMemberNames() == "" {
			return slices.Contains(reportedCategories(event), f.Category)
		}
		m := event.MemberNamed(member)
		return slices.Contains(nonzeroCategories(m.DifferenceCounts, m.RevisionOffset != 0), f.Category)
	}

	reported, found := event.FindKey(key)
	if !found {
		return false
	}
	unattributed := len(reported.DivergentMemberIDs) == 0 && event.DivergentMemberNames() == ""
	if !unattributed && !slices.Equal(event.MemberNames(reported.DivergentMemberIDs), []string{member}) {
		return false
	}
	return len(f.MismatchKinds) == 0 || slices.Contains(f.MismatchKinds, reported.Type)
}

// reportedCategories returns the categories of all differences in event, whether
// or not they are attributed to a member.
func reportedCategories(event parallax.IncidentEvent) []string {
	isOffset := func(d report.Difference) bool { return d.Type == report.RevisionOffset }
	return nonzeroCategories(event.DifferenceCounts, slices.ContainsFunc(event.Differences, isOffset))
}

// nonzeroCategories returns the categories in which there are differences.
func nonzeroCategories(counts report.DifferenceCounts, hasRevisionOffset bool) []string {
	var categories []string
	add := func(category string, isNonzero bool) {
		if isNonzero {
			categories = append(categories, category)
		}
	}
	add("keys", counts.MissingKeys+counts.ExtraKeys+counts.KeyContentMismatches != 0)
	add("revisions", counts.KeyRevisionMismatches != 0)
	add("revision_offset", hasRevisionOffset)
	add("leases", counts.LeaseSetMismatches != 0)
	add("member_list", counts.MemberListMismatches != 0)
	return categories
}

// describe formats the expected finding for an error message.
func (f ExpectedFinding) describe(key, member string) string {
	text := fmt.Sprintf("divergent %s on %s", f.Category, member)
	if key != "" {
		text += ", key " + key
	}
	return text
}

// Expectations describes what Parallax must report after a fault is injected,
// and what else it is allowed to report.
type Expectations struct {
	// Findings lists the divergences that Parallax must report.
	Findings []ExpectedFinding

	// RevisionsDiverge means that the fault leaves the member at a different
	// revision than its peers. Any key or lease may then appear divergent, so
	// Parallax is allowed to report those as well.
	RevisionsDiverge bool
}

// unexpectedReason explains why Parallax should not have logged event, or
// returns "" if the event is acceptable. An event is unacceptable if it reports
// a member, category or key that the fault did not affect, or if it closes the
// incident.
//
// member is the name of the divergent member, or "" if no fault has been
// injected yet.
func (e Expectations) unexpectedReason(event parallax.IncidentEvent, member string) string {
	if member == "" {
		return "no fault has been injected"
	}
	if !event.IsOpen() {
		return "the incident was closed, but the member is still divergent"
	}

	allowed := []string{"revisions"}
	if e.RevisionsDiverge {
		allowed = append(allowed, "keys", "revision_offset", "leases")
	}
	for _, f := range e.Findings {
		allowed = append(allowed, f.Category)
	}
	if names := event.DivergentMemberNames(); names != "" && names != member {
		return "the divergent member is " + member
	}
	for _, category := range reportedCategories(event) {
		if !slices.Contains(allowed, category) {
			return "the fault does not affect " + category
		}
	}

	for _, reported := range event.Differences {
		if reported.Type.IsKey() && !e.RevisionsDiverge && !e.expectsKey(reported.Key) {
			return "the fault does not affect a reported key"
		}
	}
	return ""
}

// expectsKey reports whether key has the prefix of one of the expected
// findings.
func (e Expectations) expectsKey(key string) bool {
	return slices.ContainsFunc(e.Findings, func(f ExpectedFinding) bool {
		return f.KeyPrefix != "" && strings.HasPrefix(key, f.KeyPrefix)
	})
}
