// Package etcdbugs holds the table of known correctness bugs in released
// versions of etcd, and reports which of them affect the members of a cluster.
//
// The page docs/reference/etcd-bugs.md is generated from the table.
package etcdbugs

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// These are the names of Parallax's rules, for Bug.DetectingRules. The rules up to
// ruleIntegrity examine the members' data. The rest verify one of etcd's API guarantees.
const (
	ruleKey               = "key"
	ruleRevision          = "revision"
	ruleLease             = "lease"
	ruleMembership        = "membership"
	ruleAuth              = "auth"
	ruleIntegrity         = "integrity"
	ruleDurability        = "durability"
	ruleWatchOrder        = "watch_order"
	ruleWatchCompleteness = "watch_completeness"
	ruleLinearizableRead  = "linearizable_read"
)

// A Bug is a defect of the etcd server that leaves incorrect state or returns an
// incorrect response.
type Bug struct {
	// Issue is the number of an issue or pull request in
	// github.com/etcd-io/etcd, or 0 if the number is unknown. One issue can
	// describe several bugs. A bug with Causes must have a number, because
	// [Summarize] and the runbook refer to it by that number.
	Issue int

	// Description explains what triggers the bug and what it does.
	Description string

	// IntroducedIn lists the first affected release of each release branch, in
	// ascending order. A branch that is not listed is affected from its start,
	// unless it is older than all listed ones. If the list is empty, the origin
	// is unknown and every release before the fix is assumed to be affected.
	IntroducedIn []string

	// FixedIn lists the first fixed release of each release branch, in ascending order, and is
	// empty if there is no fix. Branches newer than the last entry have inherited the fix, and
	// other unlisted branches never received it. For example, {"3.5.22", "3.6.1"} means that all of
	// 3.7 has the fix and that no 3.4 release does.
	FixedIn []string

	// Detectability says whether Parallax detects the bug. It is "shown" if and only if a test in
	// tests/robustness/trackrecord or tests/e2e/membership reproduces the issue.
	Detectability report.BugDetectability

	// DetectingRules names Parallax's rules that detect the bug, such
	// as "key". Each either examines the data of the members or verifies one
	// of etcd's API guarantees.
	DetectingRules []string

	// DetectionNote optionally says why Parallax misses the bug, or under which conditions it
	// detects the bug.
	DetectionNote string

	// Causes lists the kinds of failure that the bug can lead to.
	Causes []report.FailureCause
}

// Affects reports whether the given etcd version has the bug. It returns false
// if the version cannot be parsed. A pre-release is assumed to have the bugs
// that its release introduced, but not the fixes.
func (b *Bug) Affects(etcdVersion string) bool {
	v := cluster.ParseVersion(etcdVersion)
	return v.IsKnown() && b.isIntroducedAtOrBefore(v) && !b.isFixedAtOrBefore(v)
}

func (b *Bug) isIntroducedAtOrBefore(v cluster.Version) bool {
	if first, ok := releaseOnBranch(b.IntroducedIn, v); ok {
		return v.AtLeast(first)
	}
	return len(b.IntroducedIn) == 0 || v.IsOnBranchAfter(b.IntroducedIn[0])
}

func (b *Bug) isFixedAtOrBefore(v cluster.Version) bool {
	if fix, ok := releaseOnBranch(b.FixedIn, v); ok {
		// AtLeast ignores the pre-release suffix, but 3.7.0-rc.0 may predate a fix in 3.7.0.
		isPrereleaseOfFix := v.IsPrerelease && v.String() == fix
		return v.AtLeast(fix) && !isPrereleaseOfFix
	}
	return len(b.FixedIn) > 0 && v.IsOnBranchAfter(b.FixedIn[len(b.FixedIn)-1])
}

// firstFixFor returns the oldest fixed release that an affected version can be
// upgraded to, or "" if there is none. The release is on a newer branch if the
// branch of the version never received the fix.
func (b *Bug) firstFixFor(etcdVersion string) string {
	v := cluster.ParseVersion(etcdVersion)
	for _, fix := range b.FixedIn {
		if !v.IsOnBranchAfter(fix) {
			return fix
		}
	}
	return ""
}

// matchesSymptoms reports whether the bug can lead to the failure in r.
func (b *Bug) matchesSymptoms(r *report.Report) bool {
	cause := r.Cause

	// A failure that was classified as storage corruption may really come from a bug that applies
	// raft entries incorrectly. The two look alike once the members' revisions are equal again,
	// which can happen with etcd #11651. Such a bug cannot damage a bbolt page, however, so a
	// damaged database rules it out.
	resemblesApply := cause == report.CauseStorage && r.DifferenceCounts[divergence.DamagedDatabase] == 0
	return slices.Contains(b.Causes, cause) || (resemblesApply && slices.Contains(b.Causes, report.CauseApply))
}

// releaseOnBranch returns the release that is on the same branch as v.
func releaseOnBranch(releases []string, v cluster.Version) (string, bool) {
	if i := slices.IndexFunc(releases, v.IsOnBranchOf); i >= 0 {
		return releases[i], true
	}
	return "", false
}
