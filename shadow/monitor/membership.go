package monitor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A MembershipChecker finds members whose member lists differ, for example
// because one still lists a removed member or has lost a learner's promotion
// (etcd #13196, #19557, #20967). It uses serializable MemberList requests,
// which each member serves from its own state.
//
// Members A and B have diverged if their lists differ in the same way in three
// rounds, on the same connections. A round counts only if both commit indexes
// are trusted (see [RevisionChecker]) and both members have applied the highest
// commit index that was seen in the previous round. That excludes a member that
// is replaying a backlog, which may return an old list for many rounds.
//
// # Proof
//
// A member ID passes through its states in one direction: not yet added,
// learner, voter, removed. It is never reused, because etcd rejects removed IDs
// and includes the time in the hash for new ones. In each round, both lists
// reflect an index at least as high as any list of the previous round.
//
// Assume that both members are healthy. A lists an ID in the first round, so it
// was added before the second. B does not list it in the second round, so it
// had been removed by then. A therefore cannot list it in the third round,
// which is a contradiction. The same argument applies to a promotion.
//
// # Other fields
//
// Peer URLs can change back and forth through MemberUpdate. A difference in
// them counts only in rounds in which every log entry between the two samples
// incremented the revision. No such entry changes the membership, so both lists
// then reflect the same state.
//
// Names and client URLs are not compared. Each member republishes its own at
// every start. Depending on the version they are kept in the v2 store or in the
// backend, so an upgrade may start with stale values. They are used only for
// endpoint discovery, and a difference would not indicate damaged data.
//
// The zero value is ready to use. A MembershipChecker is not safe for
// concurrent use.
type MembershipChecker struct {
	previousRound map[quorum.MemberID]MemberListSample // by member ID
	mismatches    map[memberListMismatch]*memberListEvidence
}

// requiredMembershipRounds is the number of rounds in which two member lists
// must differ in the same way before a divergence is reported.
const requiredMembershipRounds = 3

// A MemberListSample holds a member's MemberList response, together with fields
// of the Status responses immediately before and after it.
type MemberListSample struct {
	MemberID quorum.MemberID
	Epoch    uint64 // identifies the TCP connection on which the responses arrived

	// CommitIndexTrusted is the result of [RevisionChecker.CommitIndexTrusted]
	// after the second Status response.
	CommitIndexTrusted bool

	AppliedBefore uint64 // applied index in the first Status response
	Members       []MemberInfo

	// Revision and CommittedAfter are the revision and the commit index in the
	// second Status response. Both are needed to compare peer URLs.
	Revision       int64
	CommittedAfter uint64
}

// MemberInfo is one entry of a MemberList response.
type MemberInfo struct {
	ID        quorum.MemberID `json:"id"`
	Name      string          `json:"name"`
	IsLearner bool            `json:"learner"`
	PeerURLs  []string        `json:"peer_urls"`
}

// A memberListMismatch identifies a member list entry on which two members
// disagree.
type memberListMismatch struct {
	listedID         quorum.MemberID // the member that the entry describes
	memberA, memberB quorum.MemberID // the members that disagree; memberA < memberB
}

// memberListEvidence counts the rounds in which two members have returned the
// same two conflicting states for a member list entry, on the same connections.
type memberListEvidence struct {
	epochA, epochB uint64
	stateA, stateB verify.MemberListEntry
	numRounds      int
}

// Observe records the samples of one round, at most one per member, and returns
// the confirmed divergences that are present in this round.
//
// Samples whose applied index is below minIndex are ignored. minIndex may be
// zero, because Observe raises it to the commit indexes of the previous round,
// which is all that the proof requires.
func (c *MembershipChecker) Observe(samples []MemberListSample, minIndex uint64) []verify.Finding {
	for _, s := range samples {
		if previous, ok := c.previousRound[s.MemberID]; ok && previous.Epoch == s.Epoch {
			minIndex = max(minIndex, previous.CommittedAfter)
		}
	}
	if c.mismatches == nil {
		c.mismatches = make(map[memberListMismatch]*memberListEvidence)
	}

	samples = slices.SortedFunc(slices.Values(samples), func(a, b MemberListSample) int {
		return cmp.Compare(a.MemberID, b.MemberID)
	})
	c.previousRound = make(map[quorum.MemberID]MemberListSample, len(samples))
	for _, s := range samples {
		c.previousRound[s.MemberID] = s
	}
	// Discard the evidence that involves a member that missed this round.
	maps.DeleteFunc(c.mismatches, func(mismatch memberListMismatch, _ *memberListEvidence) bool {
		return c.previousRound[mismatch.memberA].Epoch == 0 || c.previousRound[mismatch.memberB].Epoch == 0
	})

	confirmed := make(map[entryDifference]*groupList)
	for i, a := range samples {
		for _, b := range samples[i+1:] {
			if a.hasApplied(minIndex) && b.hasApplied(minIndex) {
				c.compareSamples(a, b, confirmed)
			}
		}
	}
	return buildMembershipDivergences(confirmed)
}

// An entryDifference identifies a member list entry that differs between
// members, either in its presence or role, or only in its peer URLs.
type entryDifference struct {
	listedID     quorum.MemberID
	peerURLsOnly bool
}

// buildMembershipDivergences returns one divergence for each member list entry
// that differs, sorted by subject.
func buildMembershipDivergences(confirmed map[entryDifference]*groupList) []verify.Finding {
	var divergences []verify.Finding
	for diff, groups := range confirmed {
		// If the entry also differs in presence or role, report only that.
		// Merging both results would put a member into two groups.
		if diff.peerURLsOnly && confirmed[entryDifference{listedID: diff.listedID}] != nil {
			continue
		}
		slices.SortFunc(*groups, func(a, b verify.Group) int {
			return cmp.Or(
				cmp.Compare(b.Entry.Role, a.Entry.Role), // voter, then learner, then not listed
				cmp.Compare(a.Members[0], b.Members[0]),
			)
		})
		divergences = append(divergences, verify.Finding{
			Rule:    verify.RuleMembership,
			Subject: diff.listedID.String(),
			Groups:  *groups,
		})
	}
	slices.SortFunc(divergences, func(a, b verify.Finding) int { return cmp.Compare(a.Subject, b.Subject) })
	return divergences
}

// hasApplied reports whether the sample has a trusted commit index and reflects
// all log entries up to minIndex.
func (s MemberListSample) hasApplied(minIndex uint64) bool {
	return s.Epoch != 0 && s.CommitIndexTrusted && s.AppliedBefore >= minIndex
}

// compareSamples updates the evidence for each entry on which two samples of
// one round differ, and adds the confirmed differences to confirmed.
func (c *MembershipChecker) compareSamples(a, b MemberListSample, confirmed map[entryDifference]*groupList) {
	canComparePeerURLs := noMembershipChangeBetween(a, b)
	for _, id := range listedMemberIDs(a, b) {
		mismatch := memberListMismatch{id, a.MemberID, b.MemberID}
		diff := entryDifference{listedID: id}
		stateA, stateB := verify.MemberListEntry{Role: a.role(id)}, verify.MemberListEntry{Role: b.role(id)}
		if urlsA, urlsB := a.peerURLs(id), b.peerURLs(id); stateA == stateB && urlsA != urlsB {
			stateA.PeerURLsDiffer, stateA.PeerURLs = true, urlsA
			stateB.PeerURLsDiffer, stateB.PeerURLs = true, urlsB
			diff.peerURLsOnly = true
		}
		if stateA == stateB {
			delete(c.mismatches, mismatch)
			continue
		}
		if diff.peerURLsOnly && !canComparePeerURLs {
			continue
		}

		evidence := c.mismatches[mismatch]
		if evidence == nil || evidence.epochA != a.Epoch || evidence.epochB != b.Epoch ||
			evidence.stateA != stateA || evidence.stateB != stateB {
			evidence = &memberListEvidence{epochA: a.Epoch, epochB: b.Epoch, stateA: stateA, stateB: stateB}
			c.mismatches[mismatch] = evidence
		}
		evidence.numRounds++
		if evidence.numRounds < requiredMembershipRounds {
			continue
		}

		if confirmed[diff] == nil {
			confirmed[diff] = new(groupList)
		}
		confirmed[diff].add(a.MemberID, verify.State{Entry: stateA})
		confirmed[diff].add(b.MemberID, verify.State{Entry: stateB})
	}

	// Discard the evidence for entries that neither member lists any longer.
	maps.DeleteFunc(c.mismatches, func(mismatch memberListMismatch, _ *memberListEvidence) bool {
		return mismatch.memberA == a.MemberID && mismatch.memberB == b.MemberID &&
			a.findEntry(mismatch.listedID) == nil && b.findEntry(mismatch.listedID) == nil
	})
}

// noMembershipChangeBetween reports whether the log is known to contain no
// membership change between the states that two samples reflect.
func noMembershipChangeBetween(a, b MemberListSample) bool {
	if a.CommittedAfter < a.AppliedBefore || b.CommittedAfter < b.AppliedBefore {
		return false
	}

	oldest, newest := a, a
	if b.AppliedBefore < a.AppliedBefore {
		oldest = b
	}
	if b.CommittedAfter > a.CommittedAfter {
		newest = b
	}
	return allEntriesAreWrites(oldest.AppliedBefore, oldest.Revision, newest.CommittedAfter, newest.Revision)
}

// listedMemberIDs returns the sorted IDs of all members that either sample
// lists.
func listedMemberIDs(a, b MemberListSample) []quorum.MemberID {
	var ids []quorum.MemberID
	for _, entry := range slices.Concat(a.Members, b.Members) {
		ids = append(ids, entry.ID)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// findEntry returns the member list entry with the given ID, or nil.
func (s MemberListSample) findEntry(id quorum.MemberID) *MemberInfo {
	i := slices.IndexFunc(s.Members, func(entry MemberInfo) bool { return entry.ID == id })
	if i < 0 {
		return nil
	}
	return &s.Members[i]
}

// role returns the role that the sample lists for the member with the given ID.
func (s MemberListSample) role(id quorum.MemberID) verify.Role {
	switch entry := s.findEntry(id); {
	case entry == nil:
		return verify.NotListed
	case entry.IsLearner:
		return verify.Learner
	}
	return verify.Voter
}

// peerURLs returns the sorted, comma-separated peer URLs of the member with the
// given ID, or "" if the sample does not list it.
func (s MemberListSample) peerURLs(id quorum.MemberID) string {
	entry := s.findEntry(id)
	if entry == nil {
		return ""
	}
	return strings.Join(slices.Sorted(slices.Values(entry.PeerURLs)), ",")
}

// checkMemberLists runs one round of the membership check.
func (m *Monitor) checkMemberLists(ctx context.Context, view *cluster.View) {
	var maxCommitIndex uint64 // as seen by the revision check in this poll
	for _, s := range m.latestStatuses(view, time.Time{}) {
		maxCommitIndex = max(maxCommitIndex, s.RaftIndex)
	}

	members := m.eligibleVoters(view, verify.RuleMembership)
	fetch := func(member *cluster.Member) (MemberListSample, bool) { return m.fetchMemberListSample(ctx, member) }
	samples := queryMembers(ctx, m, members, verify.RuleMembership, fetch)

	// A member that did not respond keeps its previous list for as long as its
	// connection lasts.
	m.mu.Lock()
	maps.DeleteFunc(m.memberLists, func(id quorum.MemberID, list memberList) bool {
		return !view.HasEpoch(id, list.epoch)
	})
	listsDiffer := m.memberListsDiffer()
	m.mu.Unlock()

	// While the lists differ, the round is either divergent or inconclusive.
	numComparable := 0
	for _, s := range samples {
		if !listsDiffer && s.CommitIndexTrusted && s.AppliedBefore >= maxCommitIndex {
			numComparable++
		}
	}
	if listsDiffer || len(samples) < len(members) {
		m.nextRoundAt[verify.RuleMembership] = time.Now().Add(min(mismatchInterval, m.cfg.MembershipInterval))
	}

	// Do not require the members to have applied maxCommitIndex. Under load,
	// some member is always behind what another reported a moment ago.
	m.concludeRound(verify.RuleMembership, m.membershipChecker.Observe(samples, 0), numComparable)
	m.reportMatches(verify.RuleMembership, func(subject string, memberIDs []quorum.MemberID) bool {
		return membersAgreeOnEntry(subject, memberIDs, samples, maxCommitIndex)
	})
}

// A memberList is a MemberList response and the epoch in which it arrived.
type memberList struct {
	epoch   uint64
	members []MemberInfo
}

// recordMemberList stores a member's latest list, and notifies the sink if it
// differs from another member's. It is called as soon as the list arrives, so
// it neither waits for slower members nor depends on the Status RPC that
// follows the list.
func (m *Monitor) recordMemberList(memberID quorum.MemberID, list memberList) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.memberLists[memberID] = list
	if m.memberListsDiffer() {
		m.cfg.Sink.SetUnconfirmed(true) // reevaluated at the end of the poll
	}
}

// fetchMemberListSample reads and records one member's member list.
func (m *Monitor) fetchMemberListSample(ctx context.Context, member *cluster.Member) (MemberListSample, bool) {
	var list []MemberInfo
	onResponse := func(resp cluster.Response[*pb.MemberListResponse]) {
		for _, entry := range resp.Body.GetMembers() {
			list = append(list, MemberInfo{
				ID:        quorum.MemberID(entry.GetID()),
				Name:      entry.GetName(),
				IsLearner: entry.GetIsLearner(),
				PeerURLs:  slices.Sorted(slices.Values(entry.GetPeerURLs())),
			})
		}
		slices.SortFunc(list, func(a, b MemberInfo) int { return cmp.Compare(a.ID, b.ID) })
		m.recordMemberList(member.ID, memberList{resp.Epoch, list})
	}
	before, after, ok := sendBetweenStatuses(
		ctx, m, member, verify.RuleMembership, (*cluster.Member).MemberList, onResponse)
	if !ok {
		return MemberListSample{}, false
	}

	return MemberListSample{
		MemberID:           member.ID,
		Epoch:              after.Epoch,
		CommitIndexTrusted: m.commitIndexTrusted(member.ID, after.Epoch),
		AppliedBefore:      before.AppliedIndex,
		Members:            list,
		Revision:           after.Revision,
		CommittedAfter:     after.RaftIndex,
	}, true
}

// isMemberListPending reports whether a reachable voter has not yet returned
// its member list on its current connection. Unreachable members are ignored,
// so that they cannot keep an incident open, and recordStatus notifies the sink
// when they respond again. The caller must hold m.mu.
func (m *Monitor) isMemberListPending(view *cluster.View) bool {
	return slices.ContainsFunc(view.Members, func(member *cluster.Member) bool {
		epoch := member.Epoch()
		return !member.IsLearner && epoch != 0 && member.LastProbe().Reachable && m.needsMemberList(member.ID, epoch)
	})
}

// needsMemberList reports whether a voter has yet to return its member list in
// the given epoch. It may have restarted with a different list. The result is
// false if the member rejects the request. The caller must hold m.mu.
func (m *Monitor) needsMemberList(memberID quorum.MemberID, epoch uint64) bool {
	rejectsRequest := m.ruleStatuses[ruleMemberKey{verify.RuleMembership, memberID}].loggedError != ""
	return !rejectsRequest && m.memberLists[memberID].epoch != epoch
}

// memberListsDiffer reports whether the latest lists of any two members differ.
// The caller must hold m.mu.
func (m *Monitor) memberListsDiffer() bool {
	lists := slices.Collect(maps.Values(m.memberLists))
	return slices.ContainsFunc(lists, func(list memberList) bool {
		return !slices.EqualFunc(list.members, lists[0].members, equalMemberInfo)
	})
}

// equalMemberInfo reports whether two member list entries have the same ID,
// role and peer URLs. Names are ignored.
func equalMemberInfo(a, b MemberInfo) bool {
	return a.ID == b.ID && a.IsLearner == b.IsLearner && slices.Equal(a.PeerURLs, b.PeerURLs)
}

// membersAgreeOnEntry reports whether all of the given members have applied
// minIndex and return the same member list entry, or none, for the hexadecimal
// ID in subject. If subject is empty, it compares their entire lists.
func membersAgreeOnEntry(
	subject string, memberIDs []quorum.MemberID, samples []MemberListSample, minIndex uint64,
) bool {
	relevantEntries := func(s MemberListSample) []MemberInfo {
		return slices.DeleteFunc(slices.Clone(s.Members), func(entry MemberInfo) bool {
			return subject != "" && entry.ID.String() != subject
		})
	}

	var first []MemberInfo
	for n, id := range memberIDs {
		i := slices.IndexFunc(samples, func(s MemberListSample) bool { return s.MemberID == id })
		if i < 0 || !samples[i].CommitIndexTrusted || samples[i].AppliedBefore < minIndex {
			return false
		}
		if n == 0 {
			first = relevantEntries(samples[i])
		} else if !slices.EqualFunc(first, relevantEntries(samples[i]), equalMemberInfo) {
			return false
		}
	}
	return true
}
