package repair

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// selectReplacements decides which members to replace and records the decision,
// together with the current observations, in s.Progress. A member is replaced
// if it has diverged from an agreeing majority, has lost its data, or has
// received a raft snapshot from a member that is marked for replacement. If
// there is no majority, the operator decides with --keep. An error explains why
// --keep is not acceptable.
func (s *ClusterState) selectReplacements() error {
	// A tunnel, such as kubectl port-forward, accepts connections even for a
	// member that is stopped. The operator's --stopped flag therefore overrides a
	// successful connection attempt.
	s.Members = slices.Clone(s.Members)
	for i, m := range s.Members {
		if slices.Contains(s.StoppedMembers, m.ID) {
			s.Members[i].AwaitingLeader = false
		}
	}

	s.recordScanCoverage()
	s.recordMembers()
	s.recordStopped()
	s.unmarkIfAllAgree()
	s.restoreUnresolved()
	s.inferSnapshotTransfers()

	// This call can remove members from MembersToReplace, so it has to come first.
	minority := s.attributeDivergences()
	previouslyMarked := s.Progress.MembersToReplace
	s.Progress.MembersToReplace = unionIDs(s.Progress.MembersToReplace, minority...)
	s.markWiped()
	s.markSnapshotReceivers(previouslyMarked)
	if len(s.Keep) > 0 {
		if err := s.applyKeepFlag(minority); err != nil {
			return err
		}
	}

	s.recordUnresolved()
	// If the snapshot was saved from a member that is now marked for replacement,
	// forget it, so that the plan saves a new one with the data that is kept.
	if s.isMarkedForReplacement(s.Progress.SnapshotSource) && s.hasMember(s.isReplaced) {
		s.Progress.SnapshotDir = ""
		s.Progress.SnapshotSource = 0
	}
	return nil
}

// recordScanCoverage records which members have had all of their keys compared
// and which could not be read.
func (s *ClusterState) recordScanCoverage() {
	if s.ScanComplete {
		s.Progress.ScanMissedRecentWrites = s.ScanMissedRecentWrites
		var scanned []ID
		for _, m := range s.Members {
			if m.Reachable {
				scanned = append(scanned, m.ID)
			}
		}
		// If this scan covered a new member, drop the members that are now
		// unreachable, because they were never compared with the new one.
		if len(unionIDs(s.Progress.FullyScannedMembers, scanned...)) > len(s.Progress.FullyScannedMembers) {
			s.Progress.FullyScannedMembers = scanned
		}
	}

	pending := s.Progress.LastShownStep
	fullScanWasRequested := pending != nil && pending.Action == ActionFullScan
	if s.ScanComplete || fullScanWasRequested {
		s.Progress.MembersWithUnreadableKeys = s.MembersWithUnreadableKeys
	}
}

// recordMembers records in s.Progress the member list, and which members are
// missing writes because they are down. It preserves the order of KnownMembers,
// so that the first entry for a peer URL remains the member that was there
// before any replacement.
func (s *ClusterState) recordMembers() {
	mayAcceptWrites := s.hasLeader() || s.waitForLeader() != nil
	if mayAcceptWrites {
		s.Progress.MembersMissingWrites = nil
	}
	s.Progress.LastMemberList = nil
	for _, m := range s.Members {
		s.Progress.LastMemberList = append(s.Progress.LastMemberList, m.ID)
		if mayAcceptWrites && m.isDown() && !m.IsLeader {
			s.Progress.MembersMissingWrites = append(s.Progress.MembersMissingWrites, m.ID)
		}
	}

	for _, m := range slices.Concat(s.Members, s.Rebootstrapped) {
		i := slices.IndexFunc(s.Progress.KnownMembers, hasID(m.ID))
		if i < 0 {
			s.Progress.KnownMembers = append(s.Progress.KnownMembers, m)
		} else if m.Name != "" {
			s.Progress.KnownMembers[i] = m
		}
	}
}

// recordStopped adds the members given with --stopped to
// Progress.StoppedMembers, and removes members that are running again from it
// and from MembersAwaitingStart.
func (s *ClusterState) recordStopped() {
	s.Progress.StoppedMembers = filterOut(unionIDs(s.Progress.StoppedMembers, s.StoppedMembers...), func(id ID) bool {
		return s.hasMember(func(m Member) bool { return m.ID == id && !m.isDown() })
	})
	s.Progress.MembersAwaitingStart = filterOut(s.Progress.MembersAwaitingStart, func(id ID) bool {
		return s.hasMember(func(m Member) bool { return m.ID == id && m.Reachable })
	})
}

// recordUnresolved records in s.Progress the divergences on which the voters
// that are not marked for replacement still disagree. When it records the first
// one, it also records the process start times, which inferSnapshotTransfers
// uses to detect later restarts.
func (s *ClusterState) recordUnresolved() {
	s.Progress.UnresolvedDivergences = filterOut(s.Divergences, func(d Divergence) bool { return !s.isUnresolved(d) })
	if len(s.Progress.UnresolvedDivergences) == 0 {
		s.Progress.ProcessStartTimes = nil
		return
	}
	if s.Progress.ProcessStartTimes != nil {
		return
	}
	s.Progress.ProcessStartTimes = map[ID]time.Time{}
	for _, m := range s.Members {
		if m.Reachable && !m.StartTime.IsZero() {
			s.Progress.ProcessStartTimes[m.ID] = m.StartTime
		}
	}
}

// unmarkIfAllAgree cancels the replacement of all current members once they are
// all reachable and consistent. This happens if the divergent keys have been
// rewritten, or if the cluster has been rebuilt with the same member IDs.
func (s *ClusterState) unmarkIfAllAgree() {
	if !s.allMembersAgree() || !s.MonitorComplete {
		return
	}
	s.Progress.MembersToReplace = filterOut(s.Progress.MembersToReplace, func(id ID) bool {
		return s.hasMember(hasID(id))
	})
}

// restoreUnresolved adds the divergences that earlier runs left undecided to
// s.Divergences, unless the current run could have found them again. A partial
// scan may not reach the affected keys, and no scan covers a member that is
// down. If the remaining members have exchanged raft snapshots in the meantime,
// they agree without necessarily being correct.
func (s *ClusterState) restoreUnresolved() {
	s.Divergences = slices.Clone(s.Divergences)
	isUnreachableVoter := func(m Member) bool { return m.isVoter() && !m.Reachable }
	if s.ScanComplete && !s.hasMember(isUnreachableVoter) {
		return
	}

	for _, d := range s.Progress.UnresolvedDivergences {
		keepsUnreachableParticipant := s.hasMember(func(m Member) bool {
			return isUnreachableVoter(m) && slices.Contains(s.Keep, m.ID) && d.involves(m.ID)
		})
		if s.ScanComplete && len(s.Keep) > 0 && !keepsUnreachableParticipant {
			// Do not restore this divergence. The operator has chosen a side with
			// --keep, and this run has compared all keys of the chosen members that
			// were involved, so its result supersedes the earlier one.
			continue
		}
		d.Subject = ""
		d.isRestored = true
		if !slices.ContainsFunc(s.Divergences, d.hasSameGroups) {
			s.Divergences = append(s.Divergences, d)
		}
	}
}

// inferSnapshotTransfers records the raft snapshots that members may have sent
// to each other unnoticed, so that a copy of another member's data does not
// complete a majority without --keep.
//
// Suppose that a member was unreachable when a divergence was left undecided,
// and now agrees with one side. It may have received a snapshot from that side,
// and etcd forgets snapshot transfers when it restarts. A transfer can be ruled
// out only if the member itself, or every other voter, has been running
// continuously since then and would therefore still report it.
func (s *ClusterState) inferSnapshotTransfers() {
	s.Progress.RaftSnapshotTransfers = slices.Clone(s.Progress.RaftSnapshotTransfers)
	if len(s.Progress.UnresolvedDivergences) == 0 {
		return
	}
	for _, m := range s.Members {
		if m.IsLearner || !m.Reachable || s.hasRunContinuously(m) {
			continue
		}
		otherMayHaveRestarted := s.hasMember(func(other Member) bool {
			return other.ID != m.ID && other.isVoter() && !s.hasRunContinuously(other)
		})
		if otherMayHaveRestarted {
			s.assumeTransfersTo(m.ID)
		}
	}
}

// hasRunContinuously reports whether m is reachable and has not restarted since
// the first of [Progress.UnresolvedDivergences] was recorded.
func (s *ClusterState) hasRunContinuously(m Member) bool {
	// The reported start time shifts slightly when the clock is adjusted.
	const startTimeTolerance = 2 * time.Second
	recorded, ok := s.Progress.ProcessStartTimes[m.ID]
	return ok && m.Reachable && m.StartTime.Sub(recorded).Abs() < startTimeTolerance
}

// assumeTransfersTo records a suspected raft snapshot to receiver from every
// member that agrees with it now, but did not agree with it on any of
// [Progress.UnresolvedDivergences]. Members that are marked for replacement are
// not recorded as senders.
func (s *ClusterState) assumeTransfersTo(receiver ID) {
	for _, d := range s.Divergences {
		for _, group := range d.AgreeingGroups {
			if !slices.Contains(group, receiver) {
				continue
			}
			for _, sender := range group {
				if sender == receiver || s.isMarkedForReplacement(sender) || s.agreedEarlier(sender, receiver) {
					continue
				}
				transfer := SnapshotTransfer{From: sender, To: receiver}
				if !slices.Contains(s.Progress.RaftSnapshotTransfers, transfer) {
					s.Progress.RaftSnapshotTransfers = append(s.Progress.RaftSnapshotTransfers, transfer)
				}
			}
		}
	}
}

// agreedEarlier reports whether members a and b agreed with each other on any
// divergence that an earlier run recorded in [Progress.UnresolvedDivergences].
func (s *ClusterState) agreedEarlier(a, b ID) bool {
	for _, d := range s.Progress.UnresolvedDivergences {
		for _, group := range d.AgreeingGroups {
			if slices.Contains(group, a) && slices.Contains(group, b) {
				return true
			}
		}
	}
	return false
}

// attributeDivergences returns the members that have diverged from an agreeing
// majority. A majority that includes a member marked for replacement does not
// count, because that member has been wrong before.
//
// The result is nil if no quorum would be left without those members. In that
// case, members are right about some keys and wrong about others, and only the
// operator can decide which keys matter. If a complete scan shows this, the
// method also unmarks the reachable members that a partial scan had marked.
func (s *ClusterState) attributeDivergences() []ID {
	voterIDs, transfers := s.knownVoterIDs(), s.knownTransfers()
	var (
		outvoted []ID // by any majority
		minority []ID // outvoted by a majority without replaced members
	)
	for _, d := range s.Divergences {
		attribution := verify.Attribute(verify.Partition(d.AgreeingGroups...), voterIDs)
		if _, found := quorum.TransferWithin(attribution.Majority(), transfers); found {
			// Only the operator can accept this majority, with --keep.
			continue
		}
		winner, _ := attribution.MajorityIndex()
		for _, id := range attribution.Minority() {
			outvoted = unionIDs(outvoted, id)
			if !slices.ContainsFunc(d.AgreeingGroups[winner], s.isMarkedForReplacement) {
				minority = unionIDs(minority, id)
			}
		}
	}

	if !s.hasQuorumWithout(outvoted) {
		if s.ScanComplete && s.keptHaveQuorum() {
			s.Progress.MembersToReplace = filterOut(s.Progress.MembersToReplace, func(id ID) bool {
				return s.hasMember(func(m Member) bool { return m.ID == id && m.Reachable })
			})
		}
		return nil
	}
	if !s.hasQuorumWithout(unionIDs(s.Progress.MembersToReplace, minority...)) {
		return nil
	}
	return minority
}

// knownVoterIDs returns the IDs of the voters, or nil if they are unknown.
func (s *ClusterState) knownVoterIDs() []ID {
	var ids []ID
	for _, m := range s.Members {
		if m.isVoter() && !s.VotersUnknown {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// knownTransfers returns the raft snapshots that members have sent to each
// other, including those that earlier runs recorded and etcd may have forgotten.
func (s *ClusterState) knownTransfers() []quorum.SnapshotTransfer {
	transfers := slices.Clone(s.RaftSnapshotTransfers)
	for _, t := range s.Progress.RaftSnapshotTransfers {
		transfers = append(transfers, quorum.SnapshotTransfer{From: t.From, To: t.To})
	}
	return transfers
}

// markWiped marks each member that has lost its data and bootstrapped a new
// cluster for replacement, and records it in [Progress.Wiped]. Such a member
// usually has a new ID, so the unreachable voter at its peer URL is marked too.
func (s *ClusterState) markWiped() {
	for _, rebootstrapped := range s.Rebootstrapped {
		for _, m := range append(slices.Clone(s.Members), rebootstrapped) {
			if m.PeerURL == rebootstrapped.PeerURL && !m.Reachable && m.isVoter() {
				s.Progress.MembersToReplace = unionIDs(s.Progress.MembersToReplace, m.ID)
				s.Progress.Wiped = unionIDs(s.Progress.Wiped, m.ID)
			}
		}
	}
}

// markSnapshotReceivers records newly observed raft snapshots in s.Progress.
// previouslyMarked lists the members that earlier runs marked for replacement.
// A member that received a snapshot from one of those now has the same
// corruption, and is marked too, as long as another reachable voter with its
// own data remains unmarked. Transfers that were recorded earlier mark no
// member, because they may predate the corruption.
func (s *ClusterState) markSnapshotReceivers(previouslyMarked []ID) {
	recorded := s.Progress.RaftSnapshotTransfers
	s.Progress.RaftSnapshotTransfers = slices.Clone(recorded)
	for _, observed := range s.RaftSnapshotTransfers {
		transfer := SnapshotTransfer{From: observed.From, To: observed.To}
		if slices.Contains(recorded, transfer) {
			continue
		}

		if slices.Contains(previouslyMarked, transfer.From) {
			// Look for another reachable member that has the data to keep. Members that
			// were added during the repair do not count, because their data came from a
			// raft snapshot too.
			hasOtherOriginal := s.hasMember(func(m Member) bool {
				return s.isKeptAndReachable(m) && m.ID != transfer.To && s.originalMemberAt(m.PeerURL).ID == m.ID
			})
			if !hasOtherOriginal {
				if s.hasMember(func(m Member) bool { return m.ID == transfer.To && s.isKept(m) }) {
					s.Progress.OverwrittenByRaftSnapshot = unionIDs(s.Progress.OverwrittenByRaftSnapshot, transfer.To)
				}
				// Leave the transfer unrecorded, so that a later run considers it again
				// when another member with the data to keep is reachable.
				continue
			}
			s.Progress.MembersToReplace = unionIDs(s.Progress.MembersToReplace, transfer.To)
		}
		s.Progress.RaftSnapshotTransfers = append(s.Progress.RaftSnapshotTransfers, transfer)
	}
}

// applyKeepFlag cancels any replacement of the members given with --keep. Of
// the other voters, it marks for replacement only the ones that are unreachable
// or disagree with the given ones. minority lists the members that disagree
// with a majority. The flag cannot overrule a majority, so it is an error to
// keep one of them.
func (s *ClusterState) applyKeepFlag(minority []ID) error {
	if err := s.validateKeepFlag(minority); err != nil {
		return err
	}
	disagreesWithKept, err := s.membersDisagreeingWithKeepFlag()
	if err != nil {
		return err
	}

	s.Progress.MembersToReplace = slices.DeleteFunc(s.Progress.MembersToReplace, s.isInKeepFlag)

	// If the operator was instructed to start a member and now omits it from
	// --keep, conclude that the member could not be started.
	pending := s.Progress.LastShownStep
	if pending != nil && pending.Action == ActionStart && !s.isInKeepFlag(pending.Member) {
		s.Progress.StoppedMembers = filterOut(s.Progress.StoppedMembers, func(id ID) bool {
			return id == pending.Member
		})
		s.Progress.StoppedMembers = append(s.Progress.StoppedMembers, pending.Member)
	}

	for _, m := range s.Members {
		if s.isInKeepFlag(m.ID) || !s.isKept(m) {
			continue
		}
		if !m.Reachable || disagreesWithKept[m.ID] {
			s.Progress.MembersToReplace = unionIDs(s.Progress.MembersToReplace, m.ID)
		}
	}
	return nil
}

func (s *ClusterState) isInKeepFlag(id ID) bool { return slices.Contains(s.Keep, id) }

// validateKeepFlag returns an error if --keep names an unknown member or one in
// minority (the members that disagree with a majority), or if a raft snapshot
// could overwrite the data of all named members.
func (s *ClusterState) validateKeepFlag(minority []ID) error {
	// The data survives if the named members can form a quorum by themselves,
	// or if one of them is running or needs no snapshot when it starts.
	dataSurvives := s.isQuorum(func(m Member) bool { return m.isVoter() && s.isInKeepFlag(m.ID) })
	for _, id := range s.Keep {
		m := s.findMember(hasID(id))
		if m == nil {
			return &InvalidKeepFlagError{Problem: KeepUnknownMember, RejectedMember: id}
		}
		if slices.Contains(minority, id) {
			return &InvalidKeepFlagError{Problem: KeepOverrulesMajority, RejectedMember: id}
		}
		if !m.isDown() || s.isComparedAndCurrent(id) {
			dataSurvives = true
		}
	}
	if !dataSurvives {
		return &InvalidKeepFlagError{Problem: KeepAllDown}
	}
	return nil
}

// membersDisagreeingWithKeepFlag returns the set of members that disagree with
// those given with --keep. It returns an error if the given members disagree
// with each other.
func (s *ClusterState) membersDisagreeingWithKeepFlag() (map[ID]bool, error) {
	disagreeing := map[ID]bool{}
	for _, d := range s.Divergences {
		otherGroups := filterOut(d.AgreeingGroups, func(group []ID) bool {
			return slices.ContainsFunc(group, s.isInKeepFlag)
		})
		numKeptGroups := len(d.AgreeingGroups) - len(otherGroups)
		if numKeptGroups > 1 {
			return nil, &InvalidKeepFlagError{Problem: KeepMembersDisagree, DivergenceSubject: d.Subject}
		}
		if numKeptGroups == 0 {
			continue
		}
		for _, id := range slices.Concat(otherGroups...) {
			disagreeing[id] = true
		}
	}
	return disagreeing, nil
}
