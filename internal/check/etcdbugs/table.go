package etcdbugs

import "github.com/etcd-parallax/parallax/internal/report"

// newestBranch is the newest release branch of etcd that the table covers.
const newestBranch = "3.7.0"

// All returns the known bugs, ordered by issue number. The versions come from
// etcd's changelogs, unless the comment on a bug names another source.
//
// After changing the table, run "make generate", which also updates the counts
// in the README.
func All() []Bug {
	return []Bug{{
		Description: "A get whose range_end is explicitly encoded as empty, instead of being omitted, also returns " +
			"all later keys.",
		FixedIn:       []string{"3.5.37", "3.6.18"},
		Detectability: report.DetectionUndetected,
		// The versions come from the change to mkGteRange in etcd's source, which names no issue. 3.7.5 has the
		// same change, but no client can trigger the bug in 3.7, whose protobuf decoder turns an empty field
		// into nil.
	}, {
		Issue: 11613,
		Description: "If a member is killed during defragmentation, deleted users, leases and members can reappear" +
			" on it.",
		FixedIn:        []string{"3.2.29", "3.3.19", "3.4.4"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleLease, ruleMembership},
		Causes:         []report.FailureCause{report.CauseLease, report.CauseMembership},
	}, {
		Issue: 11651,
		Description: "After a restart, a member's auth revision can be ahead of the others, so it rejects writes " +
			"that they apply.",
		FixedIn:        []string{"3.3.21", "3.4.8"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleAuth, ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseAuth, report.CauseApply},
	}, {
		Issue: 11689,
		Description: "During an upgrade to 3.3 with authentication enabled, the keys of an expired lease can " +
			"remain on the upgraded members.",
		IntroducedIn:   []string{"3.2.0"},
		FixedIn:        []string{"3.2.31"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseLease, report.CauseApply},
	}, {
		Issue:          12535,
		Description:    "A member loses leases with negative IDs when it restarts, so it never deletes their keys.",
		FixedIn:        []string{"3.4.20", "3.5.3"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleLease, ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseLease, report.CauseApply},
		// The changelog does not list the fix in 3.5.3, but that release contains the commit.
	}, {
		Issue:          13196,
		Description:    "Removed members can reappear in the member list, and then cannot be removed again.",
		IntroducedIn:   []string{"3.5.0"},
		FixedIn:        []string{"3.5.1"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleMembership},
		Causes:         []report.FailureCause{report.CauseMembership},
	}, {
		Issue: 13508,
		Description: "A leader change resets the remaining time of a lease even if lease checkpoints are enabled. " +
			"The fix takes effect only if checkpoints are also persisted.",
		FixedIn:       []string{"3.4.20", "3.5.2"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue: 13514,
		Description: "After a 3.5 snapshot is restored with etcdctl 3.4, as in a downgrade, a 3.5 member can apply " +
			"raft log entries twice when it restarts.",
		IntroducedIn:   []string{"3.5.0"},
		FixedIn:        []string{"3.5.3"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
		// The changelog does not list the fix in 3.5.3, but that release contains the commit.
	}, {
		Issue: 13766,
		Description: "If a member is killed under load, it can skip raft log entries, which leaves its revision " +
			"lower than the others.",
		IntroducedIn:   []string{"3.5.0"},
		FixedIn:        []string{"3.5.3"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
	}, {
		Issue: 13932,
		Description: "A renewal that arrives while a lease is still being granted can report that the lease does " +
			"not exist.",
		FixedIn:       []string{"3.4.20", "3.5.3"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue: 14009,
		Description: "After a crash, --force-new-cluster can discard log entries that the member has already " +
			"applied, so members that join later have different data.",
		FixedIn:        []string{"3.5.22", "3.6.1"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
		// The fix is attributed from its commit, because the changelog does not name this issue. The bug was
		// reported for 3.5; 3.4 discards entries in the same way.
	}, {
		Issue: 14355,
		Description: "A member does not load its users' permissions when it restarts, and then rejects writes from" +
			" every user except root.",
		IntroducedIn:  []string{"3.4.20"},
		FixedIn:       []string{"3.4.21"},
		Detectability: report.DetectionUndetected,
		DetectionNote: "not tested, because the tests cannot obtain 3.4.20; the effect is that of 14571",
		Causes:        []report.FailureCause{report.CauseApply},
		// No 3.5 release is affected, because 3.5.5 contains both the faulty change and its fix.
	}, {
		Issue: 14370,
		Description: "A cluster with one member can acknowledge a write before it is on disk, and lose it in a " +
			"crash.",
		FixedIn:        []string{"3.4.21", "3.5.5"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleDurability},
	}, {
		Issue: 14571,
		Description: "A member does not reload its users' permissions after it installs a raft snapshot, so it can" +
			" reject writes that the others apply.",
		IntroducedIn:   []string{"3.4.20", "3.5.5"},
		FixedIn:        []string{"3.4.22", "3.5.6"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
	}, {
		Issue: 14685,
		Description: "If a member is killed during defragmentation, it can apply raft log entries twice, which " +
			"leaves its revision higher than the others.",
		IntroducedIn:   []string{"3.5.0"},
		FixedIn:        []string{"3.5.6"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
	}, {
		Issue:          15220,
		Description:    "A requested progress notification can overtake events that the watch has not received yet.",
		IntroducedIn:   []string{"3.3.14"},
		FixedIn:        []string{"3.4.25", "3.5.8"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchOrder},
		// Progress requests were added in 3.3.14.
	}, {
		Issue: 15247,
		Description: "A former leader that was blocked on its disk can revoke leases that clients are still " +
			"renewing.",
		FixedIn:       []string{"3.4.31", "3.5.13"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue:          15271,
		Description:    "After a member installs a raft snapshot, its watches can deliver old events again.",
		FixedIn:        []string{"3.4.25", "3.5.8"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchOrder},
	}, {
		Issue: 17158,
		Description: "Deleted metadata, such as a user or a role, can remain readable until the next database " +
			"commit.",
		FixedIn:       []string{"3.4.30", "3.5.12"},
		Detectability: report.DetectionUndetected,
		// The changelog does not list the fix in 3.4.30, but that release contains the commit.
	}, {
		Issue:         17507,
		Description:   "A progress request can remain unanswered until the watch receives an event.",
		IntroducedIn:  []string{"3.4.25", "3.5.8"},
		FixedIn:       []string{"3.4.31", "3.5.13"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue:          17529,
		Description:    "A slow watch that falls behind a compaction can skip events instead of being canceled.",
		FixedIn:        []string{"3.4.31", "3.5.13"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchCompleteness},
	}, {
		Issue:          17780,
		Description:    "If a member is killed during compaction, it can restart with a lower revision.",
		FixedIn:        []string{"3.4.32", "3.5.14"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
	}, {
		Issue: 18089,
		Description: "If the store is compacted at the revision of a deletion, a watch from that revision misses " +
			"the delete event.",
		FixedIn:        []string{"3.4.34", "3.5.16"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchCompleteness},
	}, {
		Issue: 18667,
		Description: "If a write transaction also reads at a compacted or future revision, or reads a key that the " +
			"client may not read, the member that serves it rejects the transaction, but the other members apply it.",
		FixedIn:        []string{"3.7.0"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
	}, {
		Issue: 18799,
		Description: "If an operation in a write transaction fails, a member can persist the earlier operations " +
			"before it exits.",
		IntroducedIn:  []string{"3.5.5"},
		FixedIn:       []string{"3.5.17"},
		Detectability: report.DetectionUndetected,
		DetectionNote: "all members keep the same part of the transaction",
		// The code that ends the transaction before the exit was added in 3.5.5, and is not in 3.4.
	}, {
		Issue: 19179,
		Description: "If a member is killed while it compacts at the revision of a deletion, a watch from that " +
			"revision can miss the delete event.",
		FixedIn:        []string{"3.4.36", "3.5.18"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchCompleteness},
		DetectionNote:  "only if a majority of the members keeps running",
	}, {
		Issue: 19557,
		Description: "Promoted members can turn back into learners during the upgrade to 3.6. Upgrade to 3.5.32 or" +
			" later first.",
		IntroducedIn:   []string{"3.5.1"},
		FixedIn:        []string{"3.5.20"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleMembership},
		DetectionNote:  "a warning before the upgrade",
		Causes:         []report.FailureCause{report.CauseMembership},
	}, {
		Issue: 20221,
		Description: "A watch that starts at a future revision can receive a progress notification for an earlier " +
			"revision.",
		FixedIn:        []string{"3.4.38", "3.5.22", "3.6.2"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchOrder},
	}, {
		Issue: 20221,
		Description: "After a member installs a raft snapshot, a watch that starts at a future revision can " +
			"receive earlier events.",
		FixedIn:        []string{"3.4.38", "3.5.22", "3.6.2"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchOrder},
	}, {
		Issue: 20271,
		Description: "Defragmenting a member while it installs a raft snapshot can replace its database file with " +
			"the old one. The member then sends corrupt raft snapshots, and loses writes when it restarts.",
		FixedIn:        []string{"3.4.38", "3.5.23", "3.6.5"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleIntegrity, ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseStorage, report.CauseApply},
	}, {
		Issue:          20418,
		Description:    "A leader whose process was paused can serve a stale value to a linearizable read.",
		IntroducedIn:   []string{"3.4.20", "3.5.0"},
		FixedIn:        []string{"3.4.42", "3.5.28", "3.6.9"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleLinearizableRead},
		// The fix consists of pull requests 21375 and 21399.
	}, {
		Issue:         20590,
		Description:   "A renewal can succeed for a lease that has just been revoked.",
		FixedIn:       []string{"3.4.38", "3.5.23", "3.6.5"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue:          20693,
		Description:    "A watch from revision -1 can make the watches of other clients miss events.",
		FixedIn:        []string{"3.4.38", "3.5.24", "3.6.6"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleWatchCompleteness},
		// The changelogs do not list the fix, but these releases contain the commit.
	}, {
		Issue: 20793,
		Description: "The loss of a learner's promotion can spread to new members through raft " +
			"snapshots, and make the upgrade to 3.6 fail.",
		IntroducedIn:   []string{"3.5.1"},
		FixedIn:        []string{"3.5.24"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleMembership},
		DetectionNote:  "a warning before the upgrade",
		Causes:         []report.FailureCause{report.CauseMembership},
		// The incorrect member list comes from #19557, so the origin is the same.
	}, {
		Issue:          20967,
		Description:    "Removed members can reappear during the upgrade to 3.6. Upgrade to 3.5.32 or later first.",
		IntroducedIn:   []string{"3.4.0"},
		FixedIn:        []string{"3.5.26"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleMembership},
		Causes:         []report.FailureCause{report.CauseMembership},
	}, {
		Issue: 21694,
		Description: "After the peer URLs of a learner are updated, it is listed as a voter but has no vote, so the " +
			"cluster can tolerate fewer failures than it seems to.",
		IntroducedIn:   []string{"3.4.0"},
		FixedIn:        []string{"3.5.31", "3.6.12"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleMembership},
		Causes:         []report.FailureCause{report.CauseMembership},
		// The changelog lists no fix for 3.4, and 3.4.45 has the faulty code.
	}, {
		Issue: 22134,
		Description: "During a NOSPACE alarm, a member applies a put that is inside a nested transaction. Members " +
			"that have the fix reject the transaction, so a partly upgraded cluster diverges.",
		IntroducedIn:   []string{"3.3.0"},
		FixedIn:        []string{"3.5.33", "3.6.14", "3.7.1"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleKey, ruleRevision},
		Causes:         []report.FailureCause{report.CauseApply},
		// The fixed versions come from the change to costTxnReq in etcd's source. Nested transactions were added
		// in 3.3.0.
	}, {
		Issue:         22209,
		Description:   "A range request with keys_only omits the lease of each key.",
		IntroducedIn:  []string{"3.7.0"},
		Detectability: report.DetectionUndetected,
	}, {
		Issue: 22376,
		Description: "If a transaction deletes and recreates a key and the store is compacted at that revision, " +
			"the value is lost, and any member that reads the key exits.",
		IntroducedIn:   []string{"3.4.34", "3.5.16", "3.6.0"},
		Detectability:  report.DetectionShown,
		DetectingRules: []string{ruleIntegrity},
		Causes:         []report.FailureCause{report.CauseIndex, report.CauseMemberLost},
		// The fix for #18089 introduced this bug. It was backported to 3.4.34, where the bug has not been
		// reproduced.
	}}
}
