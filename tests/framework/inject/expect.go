package inject

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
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
	MismatchKinds []divergence.Kind

	// DetectionTarget is how soon Parallax should report the divergence after
	// it becomes detectable.
	DetectionTarget time.Duration
}

// ExpectKeys returns the expectation that Parallax reports every divergent key
// under prefix, with one of the given mismatch kinds.
func ExpectKeys(prefix string, mismatchKinds ...divergence.Kind) ExpectedFinding {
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

// matches reports whether event is the expected finding for member. The
// key is ignored unless KeyPrefix is set. An event that does not attribute the
// divergence to any member also matches.
func (f ExpectedFinding) matches(event parallax.IncidentEvent, key, member string) bool {
	if names := event.DivergentMemberNames(); !event.IsFinding() || (names != "" && names != member) {
		return false
	}
	if f.KeyPrefix == "" {
		return categoryOf(event.Kind) == f.Category
	}
	return event.Key == key && (len(f.MismatchKinds) == 0 || slices.Contains(f.MismatchKinds, event.Kind))
}

// mayChangeKeyCount reports whether the expected keys may be missing or extra.
func (f ExpectedFinding) mayChangeKeyCount() bool {
	return f.KeyPrefix != "" && !slices.Equal(f.MismatchKinds, []divergence.Kind{divergence.ChangedKey})
}

// categoryOf returns the category to which findings of the given kind belong.
func categoryOf(kind divergence.Kind) string {
	switch {
	case kind.IsSingleKey() || kind == divergence.MoreKeys:
		return "keys"
	case kind == divergence.LeaseMismatch:
		return "leases"
	}
	return string(kind)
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
	switch event.Type {
	case divergencelog.Opened:
		return ""
	case divergencelog.Resolved:
		return "the incident was closed, but the member is still divergent"
	case divergencelog.Dropped:
		return "events were dropped, so they cannot be verified"
	case divergencelog.Drained, divergencelog.WatchesReset:
		if event.Member != member {
			return "the divergent member is " + member
		}
		return ""
	}

	allowed := []string{string(divergence.KeyRevisionMismatch)}
	if e.RevisionsDiverge {
		allowed = append(allowed, "keys", "revision_offset", "leases", string(divergence.KeyCountMismatch))
	}
	for _, f := range e.Findings {
		allowed = append(allowed, f.Category)
		if f.mayChangeKeyCount() {
			allowed = append(allowed, string(divergence.KeyCountMismatch))
		}
	}

	if names := event.DivergentMemberNames(); names != "" && names != member {
		return "the divergent member is " + member
	}
	category := categoryOf(event.Kind)
	if !slices.Contains(allowed, category) {
		return "the fault does not affect " + category
	}

	// A finding that summarizes many keys has no Key, but names an example in Subject.
	concernsKey := category == "keys" || event.Kind == divergence.KeyRevisionMismatch
	if concernsKey && !e.RevisionsDiverge && !e.expectsKey(cmp.Or(event.Key, event.Subject)) {
		return "the fault does not affect a reported key"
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
