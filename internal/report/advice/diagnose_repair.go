package advice

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// This file decides which members to replace, and whether that is safe. It produces no text.

// hasWrongData reports whether m needs a repair because of its data, and not merely because it
// lacks its vote. It is true for all sides of a tie.
func (a advisor) hasWrongData(m report.Member) bool {
	return m.NeedsRepair && (!a.lacksVote(m) || len(m.DifferenceCounts) > 0 || isConflicting(m))
}

// targets returns the members to replace, in order. Members that lack their vote come first,
// because "parallax repair" refuses to replace any other member while they are listed.
func (a advisor) targets() memberList {
	targets := a.members(a.lacksVote)
	for _, m := range a.members(hasStarted).except(a.lacksVote) {
		if m.NeedsRepair || a.awaitsRemoval(m) {
			targets = append(targets, m)
		}
	}
	return targets
}

// A replacement is a plan for a repair. It divides the members by the part that they play.
type replacement struct {
	advisor
	// targets are the members to replace.
	targets memberList
	// kept are the voters from which the new members get their data. A voter is kept unless it is a
	// target, is silent, is lagging or lacks its vote.
	kept memberList
	// awaited are the remaining voters. They are down or behind, and a rejoin has to wait for them,
	// because it compares all voters.
	awaited memberList
}

func (a advisor) planReplacement(targets memberList) replacement {
	others := a.members(isVoter).except(targets.has)
	kept := others.except(isSilent).except(a.isLagging).except(a.lacksVote)
	return replacement{advisor: a, targets: targets, kept: kept, awaited: others.except(kept.has)}
}

// A blocker is what has to be dealt with before the targets of a replacement can be removed. Some
// blockers derive from an [Obstacle], the result of a rule shared with "parallax repair".
type blocker int

const (
	notBlocked blocker = iota

	// The repair command cannot work.
	versionUnsupported   // a member is older than etcd 3.4
	rootUserNeeded       // the etcd user may lack the root role
	memberListWrong      // the member list has a fault that a repair does not cure
	onlyVoterHasBadIndex // there is no member to copy from, but a restart rebuilds the index
	onlyVoterIsDamaged   // there is no member to copy from
	keyReadsNeeded       // snapshots exceed a limit, but --read-keys would work
	snapshotsOverLimit   // snapshots exceed a limit, and --read-keys is no alternative

	// The kept members are not a majority that agrees.
	voterUnverified  // a running voter could not be compared, and may complete the majority
	tieBreakerDown   // a voter is down, and may complete the majority
	onlyMinorityLeft // the right data is known, but too few members have it
	noMajority       // nothing shows which data is right

	// The check has not read all that a repair relies on.
	keysNotAllCompared       // it used --prefix
	storedListsNotCompared   // it used --read-keys, and the served member lists differ
	raftConfigurationMissing // the databases do not show which members have a vote
)

// blocker returns the first thing that keeps the targets from being removed. There must be at least
// one target.
//
// The order matters. An unsupported version, a missing permission, a wrong member list or an
// oversized snapshot can all make a sound majority look incomplete, so they are ruled out before
// the majority is counted. A sole voter precedes the snapshot limits, because raising them would
// not provide a member to copy from. Missing evidence comes last, because it is worth collecting
// only if a repair can follow.
func (r replacement) blocker() blocker {
	isOnlyVoter := r.quorumObstacle() == OnlyVoter
	switch {
	case r.report.HasNotice(report.CodeUnsupportedVersion):
		return versionUnsupported
	case r.install.MayLackRoot || r.report.HasNotice(report.CodePermissionDenied):
		// Every repair saves a snapshot, which requires the root role even with --read-keys. The
		// repair command would carry the same --user, so print it only once that user is known to
		// work.
		return rootUserNeeded
	case r.isBlockedByList():
		return memberListWrong
	case isOnlyVoter && r.report.Cause == report.CauseIndex:
		return onlyVoterHasBadIndex
	case isOnlyVoter:
		return onlyVoterIsDamaged
	case r.report.HasNotice(report.CodeSnapshotTooLarge) && r.canReadKeys():
		return keyReadsNeeded
	case r.report.HasNotice(report.CodeSnapshotTooLarge):
		return snapshotsOverLimit
	case !r.keepsMajority():
		return r.majorityBlocker()
	case r.report.Scan != nil && r.report.Scan.KeySelectionDescription != "":
		return keysNotAllCompared
	case r.report.MemberList == nil && r.report.DifferenceCounts[divergence.MemberListMismatch] > 0:
		// Only the databases can show whether the majority's list is the wrong one.
		return storedListsNotCompared
	case r.voteObstacle() == VotesNotStored && len(r.targets.except(isSilent)) > 0:
		// The votes matter only if the repair has to stop a running member. Removing a member that
		// is already down cannot cost the quorum.
		return raftConfigurationMissing
	}
	return notBlocked
}

// majorityBlocker determines why the kept members are not a majority that agrees. The cases go from
// the least disruptive cure to the most: comparing a running voter, bringing back a stopped voter,
// recovering the cluster from a minority, and restoring it.
func (r replacement) majorityBlocker() blocker {
	down := r.awaited.filter(isSilent).filter(hasStarted)
	switch {
	case len(r.unverifiedVoters()) > 0:
		return voterUnverified
	case len(down) > 0:
		return tieBreakerDown
	case r.keepsRightMinority():
		return onlyMinorityLeft
	}
	return noMajority
}

func (a advisor) unverifiedVoters() memberList { return a.members(isVoter).filter(isUnverified) }

// quorumObstacle applies the quorum rule of "parallax repair" to the first target. Only the kept
// members count as usable, because the other targets are about to be removed too.
func (r replacement) quorumObstacle() Obstacle {
	voters := r.members(isVoter)
	others := voters.except(r.targets[:1].has)
	return QuorumObstacle(len(voters), len(others), len(r.kept))
}

// learnersInTheWay returns the learners that would block a rejoin, because etcd admits only one.
func (a advisor) learnersInTheWay(targets memberList) memberList {
	return a.members(isLearner).except(targets.has).except(a.isInRepair)
}

// keepsMajority reports whether the kept members are a quorum, and have outvoted the targets.
func (r replacement) keepsMajority() bool {
	return r.quorumObstacle() == NoObstacle && !r.targets.any(isConflicting)
}

// keepsRightMinority reports whether the kept members are known to have the right data, and are
// merely too few. An example is a cluster of two in which one database is damaged. If several
// members have wrong data, the choice of the right data is left to the operator.
func (r replacement) keepsRightMinority() bool {
	return len(r.kept) > 0 && !r.targets.any(isConflicting) && len(r.targets.filter(r.hasWrongData)) <= 1
}

// isOnlyFault reports whether the targets are the cluster's only problem, so that they can be
// removed and rejoin without any other step.
func (r replacement) isOnlyFault() bool {
	return r.blocker() == notBlocked && len(r.awaited) == 0 && len(r.learnersInTheWay(r.targets)) == 0 &&
		r.install.Repair == nil
}

// isBlockedByList reports whether the member list must be corrected before the repair. Missing
// votes alone do not count, because the members that lack them are replaced first.
func (r replacement) isBlockedByList() bool {
	return r.report.MemberList != nil && r.report.MemberList.BlocksRepair && r.hasFaultyEntry()
}

// voteObstacle is like [VoteObstacle], but also handles a check that has not read the stored member
// lists, as with --read-keys.
func (r replacement) voteObstacle() Obstacle {
	if r.report.MemberList != nil {
		return VoteObstacle(*r.report.MemberList)
	}

	// etcd 3.4 never stores raft's configuration. For later versions, assume that it is stored. The
	// repair reads the databases itself, and refuses to run if it needs a missing configuration.
	if r.kept.any(runsEtcd34) {
		return VotesUnknown
	}
	return NoObstacle
}

func runsEtcd34(m report.Member) bool { return cluster.ParseVersion(m.Version).IsOnBranchOf("3.4.0") }

// mustConfirmVotes reports whether the operator has to vouch for the voters with --keep.
func (r replacement) mustConfirmVotes() bool { return r.voteObstacle() == VotesUnknown }

// canReadKeys reports whether --read-keys can stand in for snapshots. Reading a damaged record
// crashes etcd, so no such record may be known, and the quorum must survive the loss of a voter.
// Differences in auth data or member lists can be judged only from snapshots.
func (a advisor) canReadKeys() bool {
	voters := a.members(isVoter)
	counts := a.report.DifferenceCounts
	canSpareVoter := quorum.IsMajority(len(voters.except(isSilent))-1, len(voters))
	mayCrash := counts[divergence.DamagedDatabase]+counts[divergence.MissingRecord] > 0
	needsSnapshot := counts[divergence.AuthMismatch]+counts[divergence.MemberListMismatch] > 0
	return canSpareVoter && !mayCrash && !needsSnapshot
}

// isVerified reports whether all of m's records were read, and none is damaged. m may still differ
// from the other members.
func (a advisor) isVerified(m report.Member) bool {
	// Be conservative: a notice that names no member applies to all of them, and any code that is
	// not known to be harmless may mean that records went unread.
	for _, n := range a.report.InconclusiveReasons {
		concernsMember := len(n.MemberIDs) == 0 || slices.Contains(n.MemberIDs, m.ID)
		isAboutFile := n.Code == report.CodeSnapshotNotCompared || n.Code == report.CodeSnapshotNoChecksum ||
			n.Code == report.CodeHistoryForked || n.Code == report.CodeDifferentClusters
		leavesRecordsUnread := n.Code != report.CodeAlarmActive && !isAboutFile
		if concernsMember && leavesRecordsUnread {
			return false
		}
	}

	counts := m.DifferenceCounts
	return counts[divergence.DamagedDatabase]+counts[divergence.MissingRecord]+counts[divergence.MissingIndexEntry] == 0
}

// canProceedWithout reports whether a repair can go ahead although the given members were not
// saved. They must all be silent, and none may be a target. Insisting on such a member's data could
// block the repair forever. The member must not be started for a snapshot while the others differ,
// and its data directory may be lost.
func (r replacement) canProceedWithout(unsaved memberList) bool {
	// A failure that names no member means that the report, or everything, went unsaved.
	isGeneralFailure := func(n report.Notice) bool { return n.Code == report.CodeSaveFailed && len(n.MemberIDs) == 0 }
	if slices.ContainsFunc(r.report.InconclusiveReasons, isGeneralFailure) {
		return false
	}
	if len(unsaved.except(isSilent)) > 0 || unsaved.any(r.targets.has) {
		return false
	}

	// The first condition also ensures that there is a target, which blocker requires.
	return r.targets.any(r.hasWrongData) && r.blocker() == notBlocked
}
