package diagnosis

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A KnownIssue is an etcd bug that can make members diverge.
type KnownIssue struct {
	// Number is the issue number in github.com/etcd-io/etcd.
	Number      int
	Description string
	// UpgradeTo names the etcd versions that fix the bug.
	UpgradeTo string
	// AffectedMembers lists the members that run a version with the bug.
	AffectedMembers []quorum.MemberID
	// MatchesSymptoms is true if the bug can explain the divergence that was
	// found.
	MatchesSymptoms bool
	// Causes lists the kinds of failure that the bug can produce.
	Causes []Cause

	affectedVersions []versionRange
}

// issueDivergentTxn is the bug in which only the member that serves a
// transaction rejects it.
const issueDivergentTxn = 18667

// A versionRange is an inclusive range of etcd versions.
type versionRange struct{ first, last string }

// allKnownIssues returns the bugs in docs/design/detection.md whose presence
// can be determined from a member's version.
func allKnownIssues() []KnownIssue {
	return []KnownIssue{{
		Number: 11613,
		Description: "If a member is killed during defragmentation, deleted users, leases and members can " +
			"reappear on it.",
		UpgradeTo:        "3.4.4",
		Causes:           []Cause{CauseLease, CauseMembership},
		affectedVersions: []versionRange{{"3.3.0", "3.4.3"}},
	}, {
		Number: 11651,
		Description: "After a restart, a member's auth revision can be ahead of the others, so it rejects " +
			"writes that they apply.",
		UpgradeTo:        "3.3.21 or 3.4.8",
		Causes:           []Cause{CauseAuth, CauseApply},
		affectedVersions: []versionRange{{"3.0.0", "3.3.20"}, {"3.4.0", "3.4.7"}},
	}, {
		Number: 12535,
		Description: "A member loses leases with negative IDs when it restarts, so it never deletes their " +
			"keys.",
		UpgradeTo:        "3.4.20 or 3.5.3",
		Causes:           []Cause{CauseLease, CauseApply, CauseStorage},
		affectedVersions: []versionRange{{"3.0.0", "3.4.19"}, {"3.5.0", "3.5.2"}},
	}, {
		Number:           13196,
		Description:      "Removed members may reappear in the member list, and then cannot be removed again.",
		UpgradeTo:        "3.5.1",
		Causes:           []Cause{CauseMembership},
		affectedVersions: []versionRange{{"3.5.0", "3.5.0"}},
	}, {
		Number: 13766,
		Description: "If a member is killed under load, it can skip raft log entries, which leaves its " +
			"revision lower than the others.",
		UpgradeTo:        "3.5.3",
		Causes:           []Cause{CauseApply},
		affectedVersions: []versionRange{{"3.5.0", "3.5.2"}},
	}, {
		Number: 14571,
		Description: "A member may fail to load its users' permissions, and then rejects writes from every " +
			"user except root.",
		UpgradeTo:        "3.4.22 or 3.5.6",
		Causes:           []Cause{CauseAuth, CauseApply},
		affectedVersions: []versionRange{{"3.4.20", "3.4.21"}, {"3.5.5", "3.5.5"}},
	}, {
		Number: 14685,
		Description: "If a member is killed during defragmentation, it can apply raft log entries twice, which " +
			"leaves its revision higher than the others.",
		UpgradeTo:        "3.5.6",
		Causes:           []Cause{CauseApply},
		affectedVersions: []versionRange{{"3.5.0", "3.5.5"}},
	}, {
		Number:           17780,
		Description:      "If a member is killed during compaction, it can restart with a lower revision.",
		UpgradeTo:        "3.4.32 or 3.5.14",
		Causes:           []Cause{CauseApply},
		affectedVersions: []versionRange{{"3.0.0", "3.4.31"}, {"3.5.0", "3.5.13"}},
	}, {
		Number: issueDivergentTxn,
		Description: "If a write transaction also reads at a compacted or future revision, the member that " +
			"serves it rejects the transaction, but the other members apply it.",
		UpgradeTo:        "3.7.0",
		Causes:           []Cause{CauseApply},
		affectedVersions: []versionRange{{"3.0.0", "3.6.9999"}},
	}, {
		Number:           18799,
		Description:      "A member may apply some operations of a transaction and skip the rest.",
		UpgradeTo:        "the latest 3.5 release",
		Causes:           []Cause{CauseApply},
		affectedVersions: []versionRange{{"3.5.0", "3.5.16"}},
	}, {
		Number:           19557,
		Description:      "Voting members may turn back into learners during the upgrade to 3.6.",
		UpgradeTo:        "3.5.26 before you upgrade to 3.6",
		Causes:           []Cause{CauseMembership},
		affectedVersions: []versionRange{{"3.5.1", "3.5.19"}},
	}, {
		Number:           20967,
		Description:      "Removed members may reappear during the upgrade to 3.6.",
		UpgradeTo:        "3.5.26 before you upgrade to 3.6",
		Causes:           []Cause{CauseMembership},
		affectedVersions: []versionRange{{"3.4.0", "3.5.25"}},
	}}
}

// findKnownIssues returns the bugs that affect the version of any member, and
// marks each bug that can explain the conclusion.
func findKnownIssues(members []Member, c Conclusion) []KnownIssue {
	var issues []KnownIssue
	for _, issue := range allKnownIssues() {
		for _, m := range members {
			if issue.affectsVersion(m.Version) {
				issue.AffectedMembers = append(issue.AffectedMembers, m.ID)
			}
		}
		if len(issue.AffectedMembers) > 0 {
			issue.MatchesSymptoms = c.Verdict == verify.Divergent && issue.canProduce(c.Cause)
			issues = append(issues, issue)
		}
	}
	return issues
}

// isAffectedBy reports whether any member runs a version with the given issue.
func (o *Observations) isAffectedBy(number int) bool {
	return slices.ContainsFunc(findKnownIssues(o.Members, Conclusion{}), func(k KnownIssue) bool {
		return k.Number == number
	})
}

// canProduce reports whether the bug can lead to a diagnosis with this cause.
// Incorrectly applied entries look like storage corruption once the members'
// revisions are equal again, which can happen with etcd #11651.
func (k *KnownIssue) canProduce(cause Cause) bool {
	return slices.Contains(k.Causes, cause) || (cause == CauseStorage && slices.Contains(k.Causes, CauseApply))
}

func (k *KnownIssue) affectsVersion(version string) bool {
	v := parseVersion(version)
	return v != nil && slices.ContainsFunc(k.affectedVersions, func(r versionRange) bool {
		return slices.Compare(parseVersion(r.first), v) <= 0 && slices.Compare(v, parseVersion(r.last)) <= 0
	})
}

// parseVersion parses MAJOR.MINOR.PATCH, and returns nil if that fails. Any
// suffix is ignored, so a release candidate counts as its release.
func parseVersion(version string) []int {
	v := make([]int, 3)
	if _, err := fmt.Sscanf(version, "%d.%d.%d", &v[0], &v[1], &v[2]); err != nil {
		return nil
	}
	return v
}
